"""A real cluster in plain Python, as it runs where the native core could not be built."""

import asyncio
import os
import sys

import pytest
import stele

from kvnode.native import core
from scripts.package import run
from scripts.programs.setting import REDIS_ENABLED, redis_port_of
from scripts.stage.cluster import call
from tests.redis.support import each_step_on_another_node
from tests.support.clusters import QUICK

pytestmark = [pytest.mark.cluster, pytest.mark.real_starts]

#: A busy machine must not cause timeouts.
CONFIG = f"{QUICK}{REDIS_ENABLED}[http]\nrequest_timeout_ms = 30000\n"


def uses_core(cluster):
    return [call("GET", f"{cluster.ops_url(n)}/version").json["compiled"] for n in cluster.nodes]


def test_cluster_without_the_core_serves_documents_and_shares_its_format(make_cluster, core_hider):
    """At the end, a killed node restarts with the core and joins the two that have none."""
    cluster = make_cluster(config=CONFIG)
    assert "0 of 3 nodes run the native core" in cluster.up().stdout
    assert uses_core(cluster) == [False] * 3
    urls = [cluster.http_url(node) for node in cluster.nodes]

    def statuses(document_id, level):
        return [call("GET", f"{url}/documents/{document_id}?r={level}").status for url in urls]

    def create(url, content):
        created = call("POST", f"{url}/documents?w=all", {"content": content})
        assert created.status == 201, created.body
        return created.json["id"]

    kept, deleted = create(urls[0], "kept"), create(urls[1], "deleted")
    assert call("DELETE", f"{urls[2]}/documents/{deleted}?w=all").status == 204
    for level in ("one", "quorum", "all"):
        assert (statuses(kept, level), statuses(deleted, level)) == ([200] * 3, [410] * 3)
    with stele.Client(urls, deadline_s=60) as client:
        client.create(b"\xff binary", key="once", ttl_seconds=3600)
        assert client.take(key="once").content == b"\xff binary"
    asyncio.run(each_step_on_another_node([redis_port_of(cluster, n) for n in cluster.nodes]))

    core_hider.unlink()
    cluster.kill("a3")
    cluster.start("a3")
    cluster.wait_connected()
    assert uses_core(cluster) == [False, False, core is not None]
    assert call("GET", f"{urls[2]}/documents/{kept}?r=one").json["content"] == "kept"
    assert statuses(deleted, "one") == [410] * 3
    assert statuses(create(urls[2], "mixed"), "one") == [200] * 3


def test_node_without_any_binding_names_the_remedy_and_keeps_its_data(
    make_cluster, monkeypatch, tmp_path
):
    """This is Python 3.15 without the core."""
    cluster = make_cluster(nodes=1, config=QUICK)
    cluster.up()
    created = call("POST", f"{cluster.http_url('a1')}/documents", {"content": "kept"})
    cluster.stele("down")
    hider = tmp_path / "sitecustomize.py"
    hider.write_text(
        "import sys\nsys.modules['kvnode.native.core'] = sys.modules['plyvel_next'] = None\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    assert "restore" in run([sys.executable, "-m", "cluster", "--help"], tmp_path)
    message = " ".join(cluster.stele("up", exit_code=1).stderr.split())
    assert "run `make fast`" in message
    assert "Traceback" not in message
    hider.unlink()
    cluster.up()
    assert "kept" in cluster.stele("get", created.json["id"]).stdout
