"""``stele up --secure``: a local cluster with TLS and tokens, which works like any other."""

import json
import re
import subprocess

import pytest

from cluster.local.balancer import find_envoy
from tests.support.clusters import QUICK

pytestmark = pytest.mark.cluster


def paste(cluster, printed, document_id=None):
    """Run the printed token line, and the example that creates or reads a document."""
    token, create, read = re.findall(r"(?m)^  ((?:TOKEN=|curl ).*)$", printed)
    command = read.replace("/ID", f"/{document_id}") if document_id else create
    done = subprocess.run(
        ["sh", "-ec", f"{token}\n{command} -sS"],
        cwd=cluster.directory,
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    return json.loads(done.stdout.splitlines()[-1])


def test_new_secure_cluster_serves_the_printed_examples_and_follows_its_cluster_file(make_cluster):
    cluster = make_cluster(nodes=1, config=QUICK, edge=find_envoy() is not None)
    printed = cluster.stele("up", "--secure", *cluster.up_options).stdout
    assert "http://" not in printed
    document_id = paste(cluster, printed)["id"]
    assert paste(cluster, printed, document_id)["content"] == "Hello, Stele"
    assert "token" in paste(cluster, printed.replace("TOKEN=", "TOKEN=x"), document_id)["detail"]
    assert json.loads(cluster.stele("status", "-o", "json").stdout)["state"] == "ok"

    cluster.stele("put", content=b"x" * 3000, exit_code=2)
    file = cluster.var.cluster_file
    text = file.read_text()
    assert "PRIVATE KEY" not in text
    file.write_text(text.replace("content_bytes_max = 2048", "content_bytes_max = 4096"))
    cluster.stele("renew")
    cluster.stele("restart", "--all")
    cluster.stele("put", content=b"x" * 3000)

    cluster.stele("down")
    later = cluster.stele("up").stdout
    assert "TOKEN=$(" in later
    for examples in (printed, later):
        assert paste(cluster, examples, document_id)["content"] == "Hello, Stele"
    assert "is secure, so nothing was removed" in cluster.stele("clean", exit_code=2).stderr
    assert cluster.running()
    cluster.stele("clean", "--yes")
    assert not cluster.var.root.exists()


def test_running_cluster_is_secured_with_its_documents_and_can_add_and_forget_a_node(make_cluster):
    cluster = make_cluster(nodes=1, config=QUICK)
    cluster.up()
    cluster.stele("put", "--key", "greeting", content=b"from before")
    file = cluster.var.cluster_file
    file.write_text(f"# The operator's remark.\n{file.read_text()}")
    assert "https://" in cluster.stele("up", "--secure").stdout
    assert file.read_text().startswith("# The operator's remark.")
    assert "from before" in cluster.stele("get", "--key", "greeting").stdout

    cluster.stele("layout", "stage", "--add", "a2")
    assert cluster.var.node_file("a2").exists()
    cluster.stele("stop", "a2")
    cluster.stele("forget", "a2")
    assert not cluster.var.node_file("a2").exists()
    assert "from before" in cluster.stele("get", "--key", "greeting").stdout
