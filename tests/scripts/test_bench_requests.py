"""Benchmark requests are well-formed, have the stated size, and carry keys where required."""

from itertools import islice
from random import Random

import pytest

from docservice.http.wire.bodies import CreateOperation, GetOperation, JsonBodyDecoder
from scripts.bench.requests import (
    BARE,
    BULK_DOCUMENTS,
    CONTENT_BYTES,
    ROWS,
    Material,
    contents,
    mixed,
)

IDS = [f"01a2052b-a0d2-7c31-b297-8b6a784fb8{number:02x}" for number in range(200)]
MATERIAL = Material(IDS, [f"{number:04}" * 256 for number in range(50)], "a-token")
READER = JsonBodyDecoder()


def parts(content):
    """Request line, headers and body."""
    head, _, body = content.partition(b"\r\n\r\n")
    line, *headers = head.decode().split("\r\n")
    return line, dict(header.split(": ") for header in headers), body


def test_generated_content_is_1_kb_and_deterministic_for_a_seed():
    """The table says 1 KB, and two runs are compared only if they store the same."""
    texts = list(contents(50, Random(7)))
    assert {len(text.encode()) for text in texts} == {CONTENT_BYTES}
    assert len(set(texts)) == len(texts)
    assert all(text.count("\n") == 16 for text in texts)
    assert texts == list(contents(50, Random(7)))


@pytest.mark.parametrize("row", [*BARE, *ROWS], ids=lambda row: row.name)
def test_each_benchmark_workload_sends_valid_requests(row):
    """A wrong length would make the rest parse as a request. Bodies must be valid for the API."""
    sent = [parts(one.content) for one in islice(row.sent(MATERIAL), 300)]
    keys = [headers.get("Idempotency-Key") for _, headers, _ in sent]
    assert len(set(keys)) == (300 if row.name == "create-keyed" else 1)
    for line, headers, body in sent:
        assert line.split()[0] == ("POST" if body else "DELETE" if row.name == "delete" else "GET")
        assert int(headers.get("Content-Length", "0")) == len(body)
        assert headers["Authorization"] == "Bearer a-token"
        if row.documents > 1:
            operations = READER.decode_bulk(body)
            kind = GetOperation if row.name == "bulk-read" else CreateOperation
            assert len(operations) == row.documents == BULK_DOCUMENTS
            assert all(isinstance(one, kind) for one in operations)
        elif body:
            assert READER.decode_create(body).content in MATERIAL.contents


@pytest.mark.parametrize(
    ("name", "query"), [("read-1", ""), ("read-2", "?r=2"), ("delete", ""), ("read-again", "")]
)
def test_each_document_is_requested_once_in_random_order(name, query):
    """So no subset stays cached, and no delete is a repeat, which would write nothing."""
    (row,) = (row for row in ROWS if row.name == name)
    ids = IDS[:32] if name == "read-again" else IDS
    lines = [parts(one.content)[0].split()[1] for one in islice(row.sent(MATERIAL), len(ids))]
    wanted = [f"/documents/{one}{query}" for one in ids]
    assert sorted(lines) == wanted != lines


def test_mixed_workload_deletes_the_documents_it_created():
    """It reads instead while there is nothing to delete."""
    sending = mixed(("delete", "create"), MATERIAL)
    early, create = next(sending), next(sending)
    assert [early.kind, create.kind] == ["read", "create"]
    answer = b"HTTP/1.1 201 Created\r\nLocation: /documents/new\r\nContent-Length: 0\r\n\r\n"
    assert create.judge(answer)
    assert parts(next(sending).content)[0] == "DELETE /documents/new HTTP/1.1"
