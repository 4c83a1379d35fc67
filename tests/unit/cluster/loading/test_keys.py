"""The id of a loaded document does not reveal its content, and a repeated load changes nothing."""

import hashlib
import json
from unittest.mock import patch

import pytest

from cluster.loading import sending
from cluster.loading.documents import derive_idempotency_key
from cluster.loading.keys import is_plain_key, key_for_export, protect_key
from cluster.loading.sending import create_clients
from docservice.client import Client, NewDocument
from docservice.client.wire import Request
from tests.support.exports import line, write_lines

_RECORDS = [
    {"content": "555-0100"},
    {"content": "555-0100", "ttl_seconds": 3600},
    {"content": "555-0100", "media_type": "text/plain"},
    {"content": "555-0100", "subjects": ["ann"]},
]
_SHA_256 = hashlib.sha256(b"555-0100").hexdigest()


def counts(result):
    return result["created"], result["already_there"], result["refused_by_cluster"]["count"]


def erase(cluster, document_id):
    with Client(cluster.urls[""], session=False) as client:
        client.delete(document_id, erase=True)


def test_stored_keys_depend_on_the_secret_and_stay_the_same(target, tmp_path):
    file = write_lines(tmp_path / "a.jsonl", *_RECORDS, _RECORDS[0])
    first = target.load(file, "--keep-equal")
    keys = [stored["idempotency_key"] for stored in first["stored"]]
    assert (counts(first), len({*keys})) == ((5, 0, 0), 5)
    assert [target.get(key).id for key in keys] == [stored["id"] for stored in first["stored"]]
    assert _SHA_256[:16] not in json.dumps(first)
    # Each tenant of ``target`` has a server, and so a secret, of its own.
    other = target.load(file, "--keep-equal", "--tenant", "shop")
    assert {*keys}.isdisjoint(stored["idempotency_key"] for stored in other["stored"])
    erase(target, first["stored"][0]["id"])
    assert counts(target.load(file, "--keep-equal", exit_code=1)) == (0, 4, 1)


def test_load_recognises_the_plain_keys_of_an_earlier_release(target, tmp_path):
    file = write_lines(tmp_path / "a.jsonl", *_RECORDS[:3])
    with patch.object(sending, "is_plain_key", return_value=False):
        first = target.load(file)
    assert first["stored"][0]["idempotency_key"] == f"load-{_SHA_256}"
    erase(target, first["stored"][0]["id"])
    again = target.load(file, exit_code=1)
    assert (counts(again), again["stored"]) == ((0, 2, 1), first["stored"][1:])


@pytest.mark.parametrize("ttl_s", [None, 60])
@pytest.mark.parametrize("earlier", [0, 1])
def test_export_rebuilds_the_plain_key(ttl_s, earlier):
    plain = derive_idempotency_key(b"text", ttl_s, earlier, {"media_type": "a/b"})
    protected = protect_key(plain, "0" * 32)
    assert (is_plain_key(plain, b"text"), is_plain_key(protected, b"text")) == (True, False)
    assert key_for_export(protected, b"text") == plain


def test_lookups_of_plain_keys_are_never_traced():
    (client,) = create_clients(["http://127.0.0.1"], {})
    assert client._build_headers(Request(method="GET", target="/"))["traceparent"].endswith("-00")


def test_exported_documents_get_protected_keys(export, target, tmp_path):
    plain = f"load-{_SHA_256}"
    unrecorded = line("555-0199", derive_idempotency_key(b"555-0199", None), records=["tenant"])
    file, _, _ = export(line("555-0100", protect_key(plain, "0" * 32)), unrecorded)
    keys = [stored["idempotency_key"] for stored in target.load(file)["stored"]]
    assert sorted(key.split("-")[1] for key in keys) == ["hmac", "opaque"]
    assert counts(target.load(file)) == (0, 2, 0)
    assert counts(target.load(write_lines(tmp_path / "a.jsonl", _RECORDS[0]))) == (0, 1, 0)


def test_document_that_was_stored_without_its_subjects_is_rejected(target, tmp_path):
    target.create(NewDocument("b", key="k"))
    file = write_lines(tmp_path / "a.jsonl", {"content": "a"}, {"content": "b", "key": "k"})
    target.load(file)
    result = target.load(file, "--subject", "ann", exit_code=1)
    assert counts(result) == (0, 0, 2)
    assert all("subjects" in refused["reason"] for refused in result["refused_by_cluster"]["first"])
