"""Loads, exports and restores keep subjects, or stop and count the documents that lose them."""

import json

import pytest
from msgspec.structs import replace

from cluster.admin.cluster import Cluster
from cluster.backup.format.manifest import read_manifest
from cluster.backup.restore import driver
from cluster.directory import ClusterDirectory
from cluster.loading.documents import RejectedInput
from cluster.loading.files import InputFile, parse_input_files
from cluster.loading.formats import InputOptions
from docservice.client import Client, NotFound
from kvnode.model.attributes import StoredAttributes, encode_attributes
from kvnode.model.subjects import SubjectHasher
from kvnode.topology.formats import NEWEST_FORMAT
from kvnode.topology.ids import fingerprint_secret
from kvnode.views.backup import BackupClusterInfo, RestoreResult
from tests.support.backups import write_backup
from tests.support.commands import SETTINGS, stele
from tests.support.exports import CLUSTER_ID, line, write_lines

_SECRET = b"s" * 32


def line_with_subject(content, tenant=""):
    hashes = SubjectHasher(_SECRET, bytes.fromhex(CLUSTER_ID), tenant).hash_all(["ann", "bob"])
    attributes = encode_attributes(StoredAttributes(tenant=tenant, subjects=hashes))
    return replace(line(content, tenant=tenant), attributes=attributes)


def erased_count(cluster, subject):
    with Client(cluster.urls[""], session=False) as client:
        try:
            return client.erase_subject(subject, record_missing=False).documents
        except NotFound:
            return 0


def parse(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    return [*parse_input_files([InputFile(tmp_path / name)], InputOptions())]


@pytest.mark.parametrize(
    ("cell", "subjects"),
    [
        ("", ()),
        ("[]", ()),
        ("user:1", ("user:1",)),
        ('"[""a,b"", 7]"', ("a,b", "7")),
        ("\"['a', 'b']\"", ("a", "b")),
        *((cell, None) for cell in ('"a,b"', "a;b", "{a}", "[a]", "[null]", "['']", "x" * 256)),
        (f'"{[*range(17)]}"', None),
    ],
)
def test_cell_with_subjects_is_parsed_or_rejected(tmp_path, cell, subjects):
    (item,) = parse(tmp_path, "a.csv", f"content,Subjects\ntext,{cell}\n")
    assert (None if isinstance(item, RejectedInput) else item.subjects) == subjects


def test_loaded_documents_are_erased_by_subject(target, tmp_path):
    records = [{"content": "yes", "subjects": [name]} for name in ("ann", "bob", "ann")]
    file = write_lines(tmp_path / "a.jsonl", *records, {"content": "no", "key": "k"})
    for created in (3, 0):
        result = target.load(file, "--subject", "all")
        assert (result["created"], result["duplicates"]) == (created, 1)
    assert [erased_count(target, name) for name in ("ann", "all")] == [1, 2]


@pytest.mark.parametrize("name", ["all.jsonl", "all.csv"])
def test_exported_hashes_are_kept_only_where_they_match(export, target, monkeypatch, name):
    manifest = {"secret_id": fingerprint_secret(_SECRET)}
    file, _, _ = export(line_with_subject("ann's"), line("nobody's"), name=name, **manifest)
    assert "subjects of 1 document were hashed for another" in target.load(file, exit_code=2)
    result = target.load(file, "--new-identity")
    assert (result["created"], result["subjects_lost"], erased_count(target, "ann")) == (2, 1, 0)

    target.urls.clear()
    hasher = SubjectHasher(b"another secret", bytes.fromhex(CLUSTER_ID), "")
    monkeypatch.setattr("docservice.service.SubjectHasher", lambda *_: hasher)
    assert (target.load(file)["subjects_lost"], erased_count(target, "bob")) == (0, 1)


def test_export_has_the_key_id_of_a_named_tenant(export):
    document = line_with_subject("ann's", "shop")
    file, _, _ = export(document, secret_id=fingerprint_secret(_SECRET))
    key_ids = [
        SubjectHasher(secret, bytes.fromhex(CLUSTER_ID), tenant).key_id
        for secret, tenant in ((_SECRET, "shop"), (b"other", "shop"), (_SECRET, "clinic"))
    ]
    assert [json.loads(file.read_text())["subject_key_id"] == key for key in key_ids] == [1, 0, 0]


def test_text_export_leaves_out_documents_with_subjects(export):
    options = "--format", "text"
    assert export(line_with_subject("a"), name="texts", options=options, exit_code=1)[1]["left_out"]


@pytest.mark.parametrize("command", ["restore", "load"])
@pytest.mark.parametrize(
    ("changes", "lost"),
    [
        ({}, 0),
        ({"cluster_id": "07" * 16}, 2),
        ({"secret_id": "new"}, 1),
        ({"record_version": 2}, 0),
    ],
)
def test_copy_with_ids_stops_if_subjects_would_not_match(
    tmp_path, capsys, monkeypatch, command, changes, lost
):
    lines = [line_with_subject("default"), line_with_subject("shop's", "shop"), line("nobody's")]
    source = write_backup(tmp_path / "backup", lines, cluster_id=CLUSTER_ID, secret_id="old")
    assert read_manifest(source).version == 3, "release 0.2 must reject this backup"
    arguments = ["restore", str(source)]
    if command == "load":
        stele(capsys, "export", str(tmp_path / "a.jsonl"), "--with-ids", "--from", str(source))
        arguments = ["load", str(tmp_path / "a.jsonl"), "--with-ids", "--max-bytes", "2048"]
    info = replace(
        BackupClusterInfo(
            "a1", "a", CLUSTER_ID, 1, 1, 1, 0, {}, "old", 9, [], 3, cluster_format=NEWEST_FORMAT
        ),
        **changes,
    )
    monkeypatch.setattr(ClusterDirectory, "settings", lambda _: SETTINGS)
    monkeypatch.setattr(Cluster, "send_to_any", lambda *_: info)
    monkeypatch.setattr(driver, "trust_empty_founders", lambda _: None)
    monkeypatch.setattr(driver, "send_documents", lambda *_, **__: RestoreResult())
    if "record_version" in changes:
        error = " ".join(stele(capsys, *arguments, "--new-identity", exit_code=1)[1].split())
        assert "need record version 3" in error
        return
    error = stele(capsys, *arguments, exit_code=2 if lost else 0)[1]
    assert (f"{lost}  documents cannot be erased by subject" in error) == bool(lost)
    out, _ = stele(capsys, *arguments, "--new-identity", "-o", "json")
    assert json.loads(out)["subjects_lost"] == lost
