"""``stele erase`` with lists, subjects, backups and earlier receipts, on a real node."""

import json
from uuid import uuid4

import pytest

from scripts.stage.cluster import call, wait_until
from scripts.stage.search import search, traces_of
from tests.cluster.erasing import erase

pytestmark = pytest.mark.cluster


def put(cluster, *options):
    """Store a unique document, and return its id and the traces that it leaves in files."""
    content = f"secret {uuid4()}".encode()
    document = cluster.stele("put", *options, content=content).stdout.strip()
    traces = traces_of(content)
    assert {"content", "SHA-256"} <= {name for _, name in search(cluster.var.root, traces)}
    return document, traces


def test_list_of_keys_is_erased_from_the_nodes_and_then_from_the_backup(single, tmp_path):
    keys, backup, listed = [f"{uuid4()}, ö" for _ in range(2)], tmp_path / "b", tmp_path / "k.csv"
    documents = dict(put(single, "--key", key) for key in keys)
    listed.write_text("Key;note\r\n" + "".join(f"{key};\r\n" for key in keys * 2), "utf-16")
    single.stele("backup", str(backup))
    single.stele("erase", "--keys-from", str(listed), "--backup", f"{backup}-typo", exit_code=2)
    receipt = erase(single, "--keys-from", listed)
    assert [(item["id"], item["result"]) for item in receipt["documents"]] == [
        (document, "erased") for document in documents
    ]
    assert (receipt["complete"], receipt["backup_state"]) == (True, "pending")
    assert all(search(backup, traces) for traces in documents.values())
    (tmp_path / "receipt.json").write_text(json.dumps(receipt))
    again = erase(single, "--receipt", tmp_path / "receipt.json", "--backup", backup)
    # The nodes' caveats depend on this machine's file system.
    pending = [step for step in again["pending"] if not step.startswith("The device of")]
    assert (again["complete"], again["backup_state"], pending) == (True, "clean", [])
    for traces in documents.values():
        assert search(backup, traces) == search(single.var.root, traces) == []


def test_subject_is_erased_and_its_receipt_spares_a_later_document(single, tmp_path):
    subject = ["--subject", f"user:{uuid4()}"]
    for _ in range(2):
        assert erase(single, *subject, exit_code=1)["subjects"][0]["result"] == "not_found"
    document, traces = put(single, *subject)
    assert document in single.stele("erase", *subject, "--dry-run").stdout
    receipt = erase(single, *subject)
    assert (receipt["subjects"][0]["document_count"], receipt["subjects"][0]["ids"]) == (1, [])
    assert search(single.var.root, traces) == []
    later, _ = put(single, *subject)
    (tmp_path / "receipt.json").write_text(json.dumps(receipt))
    assert erase(single, "--receipt", tmp_path)["subjects"][0]["result"] == "already_erased"
    single.stele("get", later)


def test_every_node_knows_of_a_backup_in_a_cluster_without_tls(cluster, tmp_path):
    cluster.stele("backup", str(tmp_path))
    request = {"subject": "user:42", "dry_run": True}
    for node in cluster.nodes:
        url = f"{cluster.ops_url(node)}/admin/erasures/subject"
        wait_until(lambda url=url: call("POST", url, request).json["last_backup_at"])
