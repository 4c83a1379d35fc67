"""``stele erase`` in a secure cluster, where a key names one document for each tenant."""

import json
from contextlib import closing

import pytest

from scripts.stage.search import search, traces_of
from tests.cluster.test_hosts import PLACES, Hosts

pytestmark = [pytest.mark.cluster, pytest.mark.long]


def test_erase_command_removes_only_the_given_tenants_document(tmp_path):
    with closing(Hosts(tmp_path)) as hosts:
        for name in PLACES:
            hosts.start(name)
        hosts.wait_ready()
        contents = {tenant: f"a secret of the {tenant}".encode() for tenant in ("shop", "bank")}
        ids = {
            tenant: hosts.stele("put", "--key", "k", "--tenant", tenant, content=content).strip()
            for tenant, content in contents.items()
        }
        for tenant, name in (("shop", ["--key", "k"]), ("bank", [ids["bank"]])):
            traces = traces_of(contents[tenant])
            assert search(tmp_path / "disks", traces)
            receipt = json.loads(hosts.stele("erase", *name, "--tenant", tenant, "-o", "json"))
            assert (receipt["id"], receipt["tenant"]) == (ids[tenant], tenant)
            assert receipt["requested_by"]
            assert search(tmp_path, traces) == []
