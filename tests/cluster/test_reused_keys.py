"""A key that one put has reused, with tenants, erasures and a backup."""

import pytest
import stele

from cluster.local.credentials import authority_file
from tests.support.clusters import QUICK

pytestmark = pytest.mark.cluster


def connect(cluster, token):
    url = f"https://127.0.0.1:{cluster.var.settings().node[0].http_port}"
    return stele.Client(url, token=token, ca=authority_file(cluster.var))


def test_restore_keeps_the_new_document_of_an_erased_persons_key(make_cluster, tmp_path):
    cluster = make_cluster(nodes=1, config=QUICK)
    cluster.stele("up", "--secure", *cluster.up_options)
    shop_token, bank_token = (
        cluster.stele("token", "new", name, "--tenant", name).stdout.strip()
        for name in ("shop", "bank")
    )
    back_up = "backup", str(tmp_path / "backup"), "--plaintext", "--allow-same-disk"
    with connect(cluster, shop_token) as shop, connect(cluster, bank_token) as bank:
        for store in (shop, bank):
            store.put("first account", key="ann", subjects=["ann"])
        cluster.stele(*back_up)
        bank.delete(key="ann")
        cluster.stele("erase", "--subject", "ann", "--tenant", "shop")
        shop.put("second account", key="ann", subjects=["ann"], reuse_deleted=True)
    cluster.stele(*back_up)
    cluster.stele("down")

    heir = make_cluster(nodes=1, config=QUICK)
    heir.stele("up", "--secure", "--like", str(cluster.var.root), *heir.up_options)
    heir.stele("restore", back_up[1])
    with connect(heir, shop_token) as shop, connect(heir, bank_token) as bank:
        assert shop.get(key="ann").content == "second account"
        with pytest.raises(stele.ObjectConflict):
            bank.put("second account", key="ann")
        bank.put("third account", key="ann", reuse_deleted=True)
        assert bank.get(key="ann").content == "third account"
