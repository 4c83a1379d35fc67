"""``stele erase`` in a secure cluster, where a key names one document for each tenant."""

import json
from contextlib import closing

import pytest

from kvnode.model.attributes import StoredAttributes, encode_attributes
from scripts.stage.search import search, traces_of
from tests.cluster.hosts import PLACES, Hosts

pytestmark = [pytest.mark.cluster, pytest.mark.long]

KEY = "a-revealing-key"
KEY_TRACE = {"key": KEY.encode()}


def test_erase_command_removes_only_the_given_tenants_document(tmp_path):
    with closing(Hosts(tmp_path)) as hosts:
        for name in PLACES:
            hosts.start(name)
        hosts.wait_ready()
        contents = {tenant: f"a secret of the {tenant}".encode() for tenant in ("shop", "bank")}
        ids = {
            tenant: hosts.stele("put", "--key", KEY, "--tenant", tenant, content=content).strip()
            for tenant, content in contents.items()
        }
        for tenant, name in (("shop", ["--key", KEY]), ("bank", [ids["bank"]])):
            # Logs and the list of tokens name tenants too, but not in this form.
            recorded = encode_attributes(StoredAttributes(tenant=tenant))[1:]
            traces = traces_of(contents[tenant]) | {"tenant": recorded}
            found = search(tmp_path / "disks", traces | KEY_TRACE, [hosts.prod])
            assert {"content", "key", "tenant"} <= {name for _, name in found}
            receipt = json.loads(hosts.stele("erase", *name, "--tenant", tenant, "-o", "json"))
            assert (receipt["id"], receipt["tenant"]) == (ids[tenant], tenant)
            assert receipt["requested_by"]
            assert search(tmp_path, traces) == []
        assert search(tmp_path, KEY_TRACE) == []
