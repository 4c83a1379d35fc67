"""What an application has erased over HTTP stays erased after a restore."""

import json

import msgspec
import pytest
import stele

from scripts.stage.cluster import call
from scripts.stage.search import search, traces_of
from tests.cluster.erasing import erase
from tests.support.clusters import QUICK

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def connect(cluster, tenant):
    token = cluster.stele("token", "new", tenant, "--tenant", tenant).stdout.strip()
    url, ca = f"https://127.0.0.1:{cluster.port_base + 101}", cluster.var.credentials.root
    return stele.Client(url, token=token, ca=ca / "ca.crt", deadline_s=60)


def test_receipts_are_replayed_in_a_restored_cluster_and_its_backup(make_cluster, tmp_path):
    old, new = (make_cluster(nodes=1, config=QUICK) for _ in range(2))
    backup, file, traces = tmp_path / "backup", tmp_path / "receipts", traces_of(b"to be erased")
    old.stele("up", "--secure", *old.up_options)
    with connect(old, "shop") as shop, connect(old, "bank") as bank:
        bank.create("of the bank", key="ann", subjects=["ann"])
        for name in ("ann", "bob"):
            shop.create("to be erased", key=name, subjects=[name])
        single, receipts = shop.create("to be erased"), []
        old.stele("backup", str(backup), "--plaintext", "--allow-same-disk")
        assert search(old.var.root, traces)
        assert search(backup, traces)
        ann, bob = (msgspec.to_builtins(shop.erase_subject(name)) for name in ("ann", "bob"))
        shop.delete(single.id, erase=True, receipts=receipts)
    deleted = {"receipt": receipts[0]}
    old.stele("down")
    new.stele("up", "--secure", "--like", str(old.var.root), *new.up_options)

    def restore(*receipts, exit_code=0):
        file.write_text("".join(map(json.dumps, receipts)))
        words = "restore", str(backup), "--replay", str(file), "-o", "json"
        return new.stele(*words, exit_code=exit_code)

    unsigned = {"cluster": new.var.settings().cluster_id[:12], "secret_id": "", "requested_by": ""}
    everyone = {"tenant": "bank", "created_until_ms": 1 << 46}
    for *receipts, reason in (
        (ann, bob | {"receipt": bob["receipt"][:-1]}, "truncated"),
        (ann | {"id": bob["id"]}, "another id"),
        (ann | {"receipt": None}, "has no receipt"),
        (ann | {"tenants": [everyone]}, "edited"),
        (unsigned | {"tenants": [everyone]}, "another secret"),
        (ann, unsigned | {"subjects": [everyone | {"tenant": "", "subject": "s"}]}, "secret_id"),
    ):
        done = restore(*receipts, exit_code=2)
        assert reason in " ".join((done.stdout + done.stderr).split())
    assert search(new.var.root, traces) == []

    with connect(new, "shop") as shop, connect(new, "bank") as bank:
        shop.create("later", key="later", subjects=["ann"])
        replayed = json.loads(restore(ann, bob, deleted, ann).stdout)["replay"]
        found = [(item["erasure"], item["document_count"]) for item in replayed["subjects"]]
        assert found == [(ann["id"], 1), (bob["id"], 1)]
        assert search(new.var.root, traces) == []
        assert shop.get(key="later").content == "later"
        assert bank.get(key="ann").content == "of the bank"
        assert search(new.var.root, traces_of(b"of the bank"))
    assert search(backup, traces)
    strings = [ann["receipt"], bob["receipt"], deleted["receipt"]]
    for text in ("\r\n".join(strings), json.dumps(strings), json.dumps(replayed)):
        file.write_text(text)
        again = erase(new, "--receipt", file, "--backup", backup)
        assert (len(again["subjects"]), again["backup_state"]) == (2, "clean")
        assert search(backup, traces) == []


def test_erasing_deletes_are_replayed_in_a_cluster_that_has_only_the_backup(make_cluster, tmp_path):
    config = QUICK + "[documents]\nreuse_deleted_keys = true\n"
    old, new = (make_cluster(nodes=1, config=config) for _ in range(2))
    backup, file, traces = tmp_path / "backup", tmp_path / "receipts", traces_of(b"to be erased")
    old.stele("up", *old.up_options)
    url, receipts = f"http://127.0.0.1:{old.port_base + 101}", []
    with stele.Client(url, deadline_s=60) as client:
        client.create("first", key="reused")
        client.delete(key="reused", erase=True, receipts=receipts)
        assert call("PUT", f"{url}/objects/reused", "later").status == 201
        # A retry gets a receipt too, although it has nothing left to erase.
        client.delete(key="reused", erase=True, generation=0, receipts=receipts)
        for key in ("single", "bulk", "object", "taken", "subject"):
            client.create("to be erased", key=key, subjects=[key])
        old.stele("backup", str(backup))
        assert search(old.var.root, traces)
        assert search(backup, traces)
        client.delete(key="single", erase=True, receipts=receipts)
        assert client.delete_many(keys=["bulk"], erase=True, receipts=receipts) == [None]
        taken = client.take(key="taken")
        client.delete(taken.id, erase=True, generation=taken.generation, receipts=receipts)
        receipts.append(call("DELETE", f"{url}/objects/object?erase=true").headers["Stele-Receipt"])
        receipts.append(client.erase_subject("subject").receipt)
        assert "Stele-Receipt" not in call("DELETE", f"{url}/objects/reused").headers
    assert len(receipts) == 7
    file.write_text("\n".join(receipts))
    new.stele("up", "--like", str(backup), *new.up_options)
    new.stele("restore", str(backup), "--replay", str(file))
    assert search(new.var.root, traces) == []
    assert search(new.var.root, traces_of(b"later"))
    assert new.stele("get", "--key", "reused").stdout.strip() == '"later"'
    # Only a cluster with the same secret can update the backup.
    erase(old, "--receipt", file, "--backup", backup)
    assert search(backup, traces) == []
    assert search(backup, traces_of(b"later"))
