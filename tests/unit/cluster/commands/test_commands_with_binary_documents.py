"""Binary content, attributes and large documents in put, get, take, load, export and backups."""

import json
import sys
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.backup.locations import storage_at
from cluster.backup.restore.exporting import ExportFormat as Written
from cluster.backup.restore.exporting import open_export, read_exported_lines
from cluster.backup.restore.restoring import RecordToRestore, batch_by_replicas
from cluster.backup.storage.backends import BackupError
from cluster.commands.documents import _print_document
from cluster.loading.documents import Document, RejectedInput
from cluster.loading.files import InputFile, parse_input_files
from cluster.loading.formats import InputFormat, InputOptions
from kvnode.errors import AdminRequestRefused
from kvnode.model.attributes import StoredAttributes, encode_attributes
from kvnode.model.codec import encode
from kvnode.model.record import CONTENT_BYTES_MAX, Create, Record, Tombstone
from kvnode.services.backup import reading
from kvnode.services.backup.lines import line_to_record, record_to_line
from kvnode.views.backup import REQUEST_BYTES_MAX, BackupPage, RecordsByIdRequest
from tests.support.backup_reading import A2, ALIVE, DOCUMENTS, Cluster
from tests.support.owners import virtually

ID = bytes(16)
LARGE = InputOptions(content_bytes_max=CONTENT_BYTES_MAX)


def line_with(content, **attributes):
    stored = encode_attributes(StoredAttributes(**attributes))
    return record_to_line(
        ID, encode(ID, Record(Create(content, 1, 0, bytes(32), attributes=stored)))
    )


@settings(max_examples=25, deadline=None)
@given(st.binary(max_size=20), st.sampled_from([1, 1, 9_000]), st.sampled_from([None, "a/b"]))
def test_content_attributes_and_key_survive_export_and_load(tmp_path_factory, some, times, media):
    path, content = tmp_path_factory.getbasetemp() / "binary.jsonl", some * times
    line = line_with(content, media_type=media, key="the key")
    with open_export(path, Written.JSONL, 0) as write:
        write(line)
    (loaded,) = parse_input_files([InputFile(path)], LARGE)
    assert (loaded.content_as_bytes, loaded.idempotency_key) == (content, "the key")
    assert loaded.attributes == (media and {"media_type": media})
    with open_export(path, Written.JSONL, 0, with_ids=True) as write:
        write(line)
    assert list(read_exported_lines([InputFile(path)])) == [line]


@pytest.mark.parametrize("content", [b"\x1f\x8b\x08", b"\xff\xfea\0", b"a\0b", b" "])
def test_loading_a_file_as_binary_preserves_bytes_that_loading_it_as_text_does_not(
    tmp_path, content
):
    (path := tmp_path / "file").write_bytes(content)
    (binary,), (text,) = (
        parse_input_files([InputFile(path)], InputOptions(f))
        for f in (InputFormat.BINARY, InputFormat.TEXT)
    )
    assert binary.content_as_bytes == content
    assert isinstance(text, RejectedInput) or text.content_as_bytes != content


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"content": "?", "encoding": "base64"}, "not valid Base64"),
        ({"content": "x", "encoding": "latin-1"}, "encoding"),
        ({"content": "x", "attributes": {"colour": 1}}, "invalid attributes"),
        ({"content": "x", "attributes": {"media_type": "\ud800"}}, "invalid attributes"),
    ],
)
def test_invalid_encoding_or_attributes_are_rejected(tmp_path, fields, reason):
    (path := tmp_path / "a.jsonl").write_text(json.dumps(fields))
    (item,) = parse_input_files([InputFile(path)], InputOptions())
    assert reason in item.reason
    *_, item = parse_input_files([InputFile(path)], InputOptions(content_column="content"))
    assert isinstance(item, Document) == ("colour" in str(fields)), "--column drops only that"


@pytest.mark.parametrize("byte", [b"\x01", b"\xff"])
def test_restore_batches_of_the_largest_documents_fit_a_request(byte):
    line = line_with(byte * CONTENT_BYTES_MAX, key="k" * 255)
    for _, batch in batch_by_replicas([RecordToRestore(line, 0)] * 2, [["a1"]]):
        assert len(msgspec.json.encode(batch)) < REQUEST_BYTES_MAX
        assert [line_to_record(sent) for sent in batch.lines] == [line_to_record(line)]


@virtually
async def test_node_limits_backup_page_size_and_refuses_to_send_version_2_records_to_an_old_cli(
    monkeypatch,
):
    cluster = Cluster()
    await cluster.hint(A2, DOCUMENTS[0], Record(tombstone=Tombstone(2_000, 10**9, erased=True)))
    await cluster.hint(A2, DOCUMENTS[1], ALIVE)
    monkeypatch.setattr(reading, "PAGE_BYTES", 1)

    async def ask(*fields):
        response = await cluster.reading.handle_encoded_request(
            msgspec.msgpack.encode(RecordsByIdRequest(*fields))
        )
        return msgspec.msgpack.decode(response, type=BackupPage)

    page = await ask(DOCUMENTS[:2], 0, 2)
    assert (len(page.rows), page.skipped_id_count) == (1, 1)
    assert len((await ask(DOCUMENTS[1:2])).rows) == 1
    with pytest.raises(AdminRequestRefused, match="upgrade the `stele` command"):
        await ask(DOCUMENTS[:2])


@pytest.mark.parametrize("terminal", [False, True])
@pytest.mark.parametrize("content", [b"\xff", b"a\0", b"\x1b[1mbold"])
def test_pipes_get_exact_bytes_and_binary_is_not_printed_to_terminals(
    capsysbinary, monkeypatch, content, terminal
):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: terminal)
    call, document = SimpleNamespace(is_json=False), SimpleNamespace(data=content)
    printed = _print_document(call, None, document)
    assert printed is (not terminal or content.endswith(b"bold"))
    assert capsysbinary.readouterr().out == (content + b"\n" * terminal) * printed


def test_missing_s3_dependency_error_shows_the_install_command(monkeypatch):
    monkeypatch.delitem(sys.modules, "cluster.backup.storage.s3", raising=False)
    monkeypatch.setitem(sys.modules, "boto3", None)
    with pytest.raises(BackupError, match=r"pip install '\.\[s3\]'"):
        storage_at("s3://bucket/prefix")
    with pytest.raises(BackupError, match="not a supported location"):
        storage_at("gs://bucket/prefix")
