"""A load finds the originals of exported documents that have no key."""

import json
from urllib.request import Request, urlopen

import pytest
from msgspec.structs import replace

from docservice.client import Client, NewDocument
from tests.support.exports import line, write_lines


@pytest.fixture
def original(target):
    """Create a document without a key, and return its line in a backup."""

    def create(text):
        body, headers = json.dumps({"content": text}).encode(), {"Content-Type": "application/json"}
        with urlopen(Request(f"{target.urls['']}/documents", body, headers)) as response:
            return replace(line(text), id=json.load(response)["id"])

    return create


def delete(target, document_id):
    with Client(target.urls[""]) as client:
        client.delete(document_id)


@pytest.mark.parametrize("name", ["all.jsonl", "all.csv", "all.text"])
def test_only_a_document_that_the_cluster_does_not_know_is_stored(export, target, original, name):
    live, deleted = original("live"), original("deleted")
    file, *_ = export(live, deleted, line("unknown"), name=name)
    delete(target, deleted.id)
    options = ("--format", "text") * file.is_dir()
    for created, already_there in (1, 1), (0, 2):
        loaded = target.load(file, *options, exit_code=1)
        assert (loaded["created"], loaded["already_there"]) == (created, already_there)
        [rejection] = loaded["refused_by_cluster"]["first"]
        assert "stays deleted" in rejection["reason"]
        assert [row["id"] for row in loaded["stored"] if not row["idempotency_key"]] == [live.id]


def test_file_of_a_live_original_gets_its_name(export, target, original):
    live, deleted = original("live"), original("deleted")
    directory, *_ = export(live, deleted, name="all.text")
    delete(target, deleted.id)
    target.load(directory, "--by-name", exit_code=1)
    assert [target.content(f"{item.id}.txt") for item in (live, deleted)] == ["live", None]


def test_live_copy_of_a_deleted_original_is_already_there(target, original, tmp_path):
    key = f"export-{(deleted := original('text')).id}"
    target.create(NewDocument("text", key=key))
    delete(target, deleted.id)
    record = {"content": "text", "idempotency_key": key, "tenant": ""}
    assert target.load(write_lines(tmp_path / "a.jsonl", record))["already_there"] == 1


@pytest.mark.parametrize(
    ("change", "difference"),
    [
        ({"content": "edited"}, "other content"),
        ({"subjects": ["ann"]}, "without these subjects"),
        ({"media_type": "text/html"}, "other attributes"),
        ({"ttl_seconds": 60}, "another expiry time"),
    ],
)
def test_edited_record_needs_a_new_key(target, original, tmp_path, change, difference):
    key = f"export-{original('text').id}"
    record = {"content": "text", "idempotency_key": key, "tenant": ""} | change
    loaded = target.load(write_lines(tmp_path / "a.jsonl", record), exit_code=1)
    assert difference in loaded["refused_by_cluster"]["first"][0]["reason"]
    renamed = write_lines(tmp_path / "b.jsonl", record | {"idempotency_key": "new"})
    assert target.load(renamed)["created"] == 1
