"""The clients of earlier releases, from the git history, work with a cluster of this one."""

import os
import signal
import subprocess
import sys

import pytest

from cluster.local import processes
from scripts.corebuild.options import ROOT
from scripts.stage.cluster import REUSE_CONFIG, call, wait_until
from scripts.stage.releases import OLDEST_PEER
from tests.support.released_tree import released_tree

pytestmark = [
    pytest.mark.long,
    pytest.mark.needs("node"),
]
RELEASES = {
    "0.2": "823ab657",
    "0.3": "398e5d28",
    "0.4": "f115b4ac",
    "0.5": "9f7d4212",
    "0.6": "7647c1ab",
    "0.7": "89b40ba6",
    "0.8": "4734d9cc",
}

PYTHON = """
import asyncio, inspect, os, sys
import docservice.client as stele

assert stele.__file__.startswith(os.getcwd())
url, token, ca = sys.argv[1:]

async def use(client):
    async def call(name, *arguments, **options):
        result = getattr(client, name)(*arguments, **options)
        return await result if inspect.isawaitable(result) else result

    key, how = type(client).__name__, stele.How("quorum")
    keyed = await call("create", b"\\xff", key=key, ttl_seconds=600, media_type="a/b", how=how)
    assert keyed.delete_at and (await call("get", key=key)).data == b"\\xff"
    await call("delete", key=key, if_match=keyed.checksum, erase=True, how=how)
    once = await call("create", "once", key=key + "-once", how=how)
    assert (await call("take", key=key + "-once")).content == "once"
    ids = [created.id for created in await call("create_many", ["a", "b", "c"], how=how)]
    assert (await call("take", ids[0])).content == "a"
    await call("delete", ids[1])
    assert await call("delete_many", ids[2:]) == [None]
    results = await call("get_many", [keyed.id, once.id, *ids])
    assert [type(result) for result in results] == [stele.Deleted] * 5
    if hasattr(client, "erase_subject"):
        await call("create", "x", subjects=[key], how=how)
        erasure = await call("erase_subject", key)
        assert (await call("get_erasure", erasure.id)).documents == 1
    await call("close")

for kind in (stele.Client, stele.AsyncClient):
    asyncio.run(use(kind({"a": [url]}, region="a", token=token, ca=ca, deadline_s=60)))
"""
JAVASCRIPT = """
import assert from "node:assert/strict";
import { Stele } from "./deploy/javascript/stele.mjs";

const [url, token] = process.argv.slice(1);
const client = new Stele(url, { token, deadlineMs: 60000 });
const keyed = await client.create("x", { key: "k", ttlSeconds: 600, consistency: "quorum" });
assert.ok(keyed.delete_at);
assert.equal((await client.get({ key: "k" })).content, "x");
await client.delete({ key: "k" }, { ifMatch: keyed.checksum, erase: true });
const [a, b] = await client.bulk(["a", "b"].map((content) => ({ op: "create", content })));
assert.equal((await client.take({ id: a.id })).content, "a");
await client.bulk([{ op: "delete", id: b.id }]);
const results = await client.bulk([keyed, a, b].map(({ id }) => ({ op: "get", id })));
assert.deepEqual(results.map(({ status }) => status), [410, 410, 410]);
if (client.eraseSubject) {
  await client.create("x", { subjects: ["ann"] });
  assert.equal((await client.eraseSubject("ann")).documents, 1);
}
"""
#: Each call goes to the next node, with the session token of the previous one.
PYTHON_ACROSS_NODES = """
import itertools, os, sys
import docservice.client as stele

assert stele.__file__.startswith(os.getcwd())
name, *urls = sys.argv[1:]
clients = itertools.cycle([stele.Client(url, deadline_s=60) for url in urls])
token = ""

def call(method, *arguments, **options):
    global token
    client = next(clients)
    with client.session(token) as session:
        try:
            return getattr(client, method)(*arguments, **options)
        except stele.Deleted:
            return None
        finally:
            # The newest token includes the one that was sent.
            token = session.token.split(",")[-1]

for number in range(24):
    key, code = f"{name}/{number % 4}", f"{number:06}"
    call("put", code, key=key, ttl_seconds=600)
    assert [call("get", key=key).content for _ in urls] == [code] * len(urls)
    assert call("take", key=key).content == code
    assert [call("get", key=key) for _ in urls] == [None] * len(urls)
    assert call("get", call("create", code).id).content == code
assert not any(next(clients).retry_count for _ in urls)
"""
JAVASCRIPT_ACROSS_NODES = """
import assert from "node:assert/strict";
import { Stele } from "./deploy/javascript/stele.mjs";

const [name, ...urls] = process.argv.slice(1);
// One client keeps its session, while its requests go to the nodes in turn.
const send = fetch;
let turn = 0;
globalThis.fetch = (url, init) => send(url.replace(urls[0], urls[(turn += 1) % urls.length]), init);
const client = new Stele(urls[0], { deadlineMs: 60000, tryTimeoutMs: 60000 });
for (let number = 0; number < 24; number++) {
  const key = `${name}/js/${number % 4}`;
  await client.put(`${number}`, { key });
  for (const _ of urls) assert.equal((await client.get({ key })).content, `${number}`);
  assert.equal((await client.take({ key })).content, `${number}`);
  await assert.rejects(client.get({ key }), { code: "deleted" });
}
"""


def test_clients_and_session_tokens_of_both_releases_work_in_a_half_upgraded_cluster(
    make_cluster, tmp_path
):
    paths = "kvnode", "docservice", "cluster", "deploy/javascript"
    tree = released_tree(OLDEST_PEER.commit, tmp_path, *paths)
    cluster = make_cluster(config=REUSE_CONFIG)
    released = [sys.executable, "-m", "cluster", "up", *cluster.up_options]
    environment = os.environ | {"PYTHONPATH": str(tree)}
    subprocess.run(
        [*released, "--var", cluster.var.root], cwd=tree, env=environment, timeout=120, check=True
    )
    cluster.stop("a1")
    # The supervisor would start the node from its own release.
    os.kill(processes.supervisor_pid(cluster.var), signal.SIGKILL)
    wait_until(lambda: processes.supervisor_pid(cluster.var) is None)
    cluster.start("a1")
    cluster.wait_settled()
    urls = [cluster.http_url(node) for node in cluster.nodes]
    # Only this release knows repeatable takes.
    specifications = [call("GET", f"{url}/openapi.json").json for url in urls]
    assert ["repeatable" in str(each) for each in specifications] == [True, False, False]
    for directory in (tree, ROOT):
        for program in (
            [sys.executable, "-c", PYTHON_ACROSS_NODES],
            ["node", "--input-type=module", "-e", JAVASCRIPT_ACROSS_NODES],
        ):
            subprocess.run(
                [*program, directory.name, *urls], cwd=directory, timeout=300, check=True
            )


@pytest.mark.parametrize("commit", RELEASES.values())
def test_released_clients_work(make_cluster, tmp_path, commit):
    tree = released_tree(commit, tmp_path, "docservice", "deploy/javascript")
    cluster = make_cluster(nodes=1)
    cluster.stele("up", "--secure", *cluster.up_options)
    token = cluster.stele("token", "new", "shop", "--tenant", "shop").stdout.strip()
    url, ca = (
        f"https://127.0.0.1:{cluster.port_base + 101}",
        cluster.var.credentials.root / "ca.crt",
    )
    environment = os.environ | {"NODE_EXTRA_CA_CERTS": str(ca)}
    for program in (
        [sys.executable, "-c", PYTHON],
        ["node", "--input-type=module", "-e", JAVASCRIPT],
    ):
        subprocess.run(
            [*program, url, token, ca], cwd=tree, env=environment, timeout=300, check=True
        )
