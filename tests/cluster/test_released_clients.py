"""The clients of earlier releases, from the git history, work with a secure cluster of this one."""

import os
import shutil
import subprocess
import sys

import pytest

from scripts.corebuild.options import ROOT

pytestmark = [
    pytest.mark.long,
    pytest.mark.needs("node"),
]
RELEASES = {"0.2": "823ab657", "0.3": "398e5d28"}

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


@pytest.mark.parametrize("commit", RELEASES.values())
def test_released_clients_work(make_cluster, tmp_path, commit):
    archive, tree = tmp_path / "release.tar", tmp_path / "release"
    paths = "docservice", "deploy/javascript"
    subprocess.run(["git", "archive", "--output", archive, commit, *paths], cwd=ROOT, check=True)
    shutil.unpack_archive(archive, tree, filter="data")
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
