"""A load of an export into the cluster that wrote it undoes no delete, and duplicates nothing."""

import json
from contextlib import ExitStack, closing

import pytest
import stele

from cluster.local.credentials import authority_file
from docservice.client.sync import BlockingCore
from docservice.client.wire import Request
from tests.support.clusters import QUICK

pytestmark = pytest.mark.cluster

FATES = ("live", "deleted", "taken", "erased by id", "erased by subject")


@pytest.fixture
def secure(make_cluster):
    cluster = make_cluster(nodes=1, config=QUICK)
    cluster.stele("up", "--secure", *cluster.up_options)
    return cluster


def connect(cluster, tenant, client_type):
    scopes = "create,read,delete,take,read-subjects"
    token = cluster.stele("token", "new", "app", "--allow", scopes, "--tenant", tenant).stdout
    url = cluster.http_url("a1").replace("http:", "https:")
    return closing(client_type(url, token=token.strip(), ca=authority_file(cluster.var)))


def create_without_key(core, text, ttl_seconds):
    """The client's own creates always have a key."""
    body = json.dumps({"content": text, "ttl_seconds": ttl_seconds, "subjects": [text]}).encode()
    headers = {"Content-Type": "application/json"}
    request = Request(method="POST", target="/documents", body=body, headers=headers)
    return json.loads(core.send(request).body)["id"]


def load(cluster, *arguments):
    return json.loads(cluster.stele("load", *arguments, "-o", "json", exit_code=1).stdout)


def test_load_honours_the_tombstones_and_erasures_of_each_tenant(secure):
    with ExitStack() as opened:
        clients, cores = (
            {name: opened.enter_context(connect(secure, name, kind)) for name in ("", "shop")}
            for kind in (stele.Client, BlockingCore)
        )
        ids = {
            (tenant, fate): [
                client.create(fate, key=key, ttl_seconds=ttl, subjects=[fate]).id
                for key, ttl in ((fate, None), (f"{fate} with a TTL", 3600))
            ]
            + [create_without_key(cores[tenant], fate, ttl) for ttl in (None, 3600)]
            for tenant, client in clients.items()
            for fate in FATES
        }
        for file in "all.jsonl", "all.csv":
            secure.stele("export", file)
        for tenant, client in clients.items():
            for deleted, taken in zip(ids[tenant, "deleted"], ids[tenant, "taken"], strict=True):
                client.delete(deleted)
                client.take(taken)
            secure.stele("erase", *ids[tenant, "erased by id"], "--tenant", tenant, "--yes")
            secure.stele("erase", "--subject", "erased by subject", "--tenant", tenant, "--yes")

        for file in "all.jsonl", "all.csv":
            loaded = load(secure, file)
            assert (loaded["created"], loaded["already_there"]) == (0, 8)
            assert loaded["refused_by_cluster"]["count"] == 32
            assert {row["id"] for row in loaded["stored"]} == {
                *ids["", "live"],
                *ids["shop", "live"],
            }
        for client in clients.values():
            counts = [len(client.get_subject_documents(fate).documents) for fate in FATES]
            assert counts == [4, 0, 0, 0, 0]

    # The erasure of a document without a key also holds if another tenant is to get the copy.
    exported = (secure.directory / "all.jsonl").read_text().splitlines()
    keyless = [line for line in exported if '"export-' in line and '"erased by' in line]
    (secure.directory / "gone.jsonl").write_text("\n".join(keyless))
    options = "--ignore", "tenant", "--ignore", "subjects", "--tenant", "bank"
    loaded = load(secure, "gone.jsonl", *options)
    assert (loaded["created"], loaded["refused_by_cluster"]["count"]) == (0, 8)
