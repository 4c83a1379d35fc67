"""Binary content, attributes and a configurable size, through the JSON API."""

import hashlib
import json
from base64 import b64decode, b64encode
from random import Random

import pytest

from docservice.http.handlers import bulk_groups
from docservice.http.handlers.call import BULK_READ_BYTES_MAX
from docservice.http.wire.bodies import BULK_OPERATIONS_MAX
from kvnode.model.codec import encode
from kvnode.store import BATCH_BYTES_MAX
from kvnode.topology.settings import DocumentSettings, HttpSettings
from tests.support.capacity import use_up_memory
from tests.support.http import request, serving

LARGE = DocumentSettings(content_bytes_max=1_000_000)
PNG = {"media_type": "image/png"}


def binary(content, **more):
    return {"content": b64encode(content).decode(), "encoding": "base64", **more}


def content_of(document):
    content = document["content"]
    return b64decode(content) if document.get("encoding") == "base64" else content.encode()


async def create(served, fields, **headers):
    return await served.call("POST", "/documents", json.dumps(fields).encode(), **headers)


async def bulk(served, operations):
    body = json.dumps({"operations": operations}).encode()
    return json.loads((await served.call("POST", "/documents/_bulk", body)).body)["results"]


@pytest.mark.parametrize(
    ("content", "attributes", "version", "is_text"),
    [
        (b"", None, 1, True),
        ("é".encode() * 1024, None, 1, True),
        (b"x", {}, 1, True),
        (b"x", {"media_type": None}, 1, True),
        (b"x", PNG, 2, True),
        (b"x" * 2049, None, 2, True),
        (b"\xff", None, 2, False),
        (b"\xed\xa0\x80", PNG, 2, False),
        (Random(1).randbytes(1_000_000), None, 2, False),
    ],
    ids=range(9),
)
async def test_binary_content_round_trips_and_uses_the_oldest_record_format_that_can_hold_it(
    content, attributes, version, is_text
):
    async with serving(documents=LARGE) as served:
        created = await create(served, binary(content, attributes=attributes))
        document = json.loads((await served.call("GET", created.headers["location"])).body)
        assert content_of(document) == content
        assert document["checksum"] == hashlib.sha256(content).hexdigest()
        assert ("encoding" not in document) == is_text
        assert document.get("attributes") == (PNG if attributes == PNG else None)
        assert [encode(*held)[4] for held in served.store.records.items()] == [version]


async def test_maximum_size_text_fits_the_body_limit_even_if_every_character_is_escaped():
    async with serving(documents=DocumentSettings(content_bytes_max=50_000)) as served:
        assert (await create(served, {"content": "\0" * 50_000})).status == 201
        problem = (await create(served, {"content": "é" * 25_001})).problem
        assert problem.code == "content-too-large"
        assert "50,002 bytes, and the limit is 50,000 bytes" in problem.detail
        assert "stele config set documents.content_bytes_max" in problem.detail
        head = request("POST", "/documents", b"", Content_Length="400000")
        assert (await served.ask(head)).problem.code == "body-too-large"


async def test_large_creates_count_towards_the_memory_limit():
    http = HttpSettings(memory_bytes_max=32 * 1024 * 1024)
    async with serving(documents=LARGE, http=http) as served:
        memory = use_up_memory(served.capacity)
        head = request("POST", "/documents", b"", Content_Length="1000000")
        assert (await served.ask(head)).problem.code == "short-of-memory"
        assert (await create(served, {"content": "small"})).status == 201
        memory.resize(0)


async def test_retried_create_may_change_its_encoding_but_not_its_attributes(served):
    key = {"Idempotency_Key": "k"}
    await create(served, {"content": "é"}, **key)
    served.clock.now_ms += 1
    assert (await create(served, binary("é".encode()), **key)).headers["idempotency-replayed"]
    other = await create(served, {"content": "é", "attributes": PNG}, **key)
    assert other.problem.code == "key-reused"


@pytest.mark.parametrize(
    ("fields", "code", "said"),
    [
        ('"encoding": "hex"', "invalid-document", "encoding is the string 'hex'"),
        ('"encoding": "base64"', "invalid-document", "'content' field is not base64"),
        ('"attributes": 1', "invalid-document", "attributes is invalid"),
        ('"attributes": {"binary": true}', "invalid-document", "any of: media_type"),
        ('"attributes": {"media_type": "a/b\\r\\nX: y"}', "invalid-document", "attributes is"),
        ('"attributes": {}, "attributes": {}', "malformed-json", "attributes appears twice"),
        ('"attributes": {"media_type": null, "media_type": "a/b"}', "malformed-json", "twice"),
    ],
)
async def test_invalid_fields_are_rejected_in_single_and_bulk_creates(served, fields, code, said):
    problem = (
        await served.call("POST", "/documents", b'{"content": "?", %b}' % fields.encode())
    ).problem
    assert (problem.code, said in problem.detail) == (code, True)
    valid = b'{"op": "create", "content": "x", "attributes": {"media_type": null}}'
    body = b'{"operations": [%b, {"op": "create", "content": "?", %b}, %b]}'
    response = await served.call("POST", "/documents/_bulk", body % (valid, fields.encode(), valid))
    if code == "malformed-json":
        assert (response.problem.code, served.store.records) == (code, {})
    else:
        results = json.loads(response.body)["results"]
        assert [result["status"] for result in results] == [201, 422, 201]


async def test_bulk_create_is_split_into_store_batches_by_size():
    random, batches = Random(2), []
    sizes = [random.choice([1, 2048, 2049, 65_536, 200_000]) for _ in range(30)]
    contents = [random.choice([b"x", b"\xff"]) * size for size in sizes]
    async with serving(documents=LARGE) as served:
        store = served.store.create

        async def record_batch(records, options, deadline_s):
            batches.append(records.flat[1::2])
            return await store(records, options, deadline_s)

        served.store.create = record_batch
        results = await bulk(served, [binary(content, op="create") for content in contents])
    checksums = [hashlib.sha256(content).hexdigest() for content in contents]
    assert [result["checksum"] for result in results] == checksums
    assert 1 < len(batches) < len(contents)
    assert sum(map(len, batches)) == len(contents)
    for batch in batches:
        assert len(batch) == 1 or sum(map(len, batch)) <= BATCH_BYTES_MAX + 200 * len(batch)


async def test_high_content_limit_does_not_split_a_bulk_create_of_small_documents():
    sizes = []
    async with serving(documents=LARGE) as served:
        store = served.store.create

        async def record_batch(records, options, deadline_s):
            sizes.append(len(records.flat) // 2)
            return await store(records, options, deadline_s)

        served.store.create = record_batch
        await bulk(served, [{"op": "create", "content": "small"}] * 50)
    assert sizes == [50]


async def test_bulk_read_stops_fetching_once_the_response_is_full():
    async with serving(documents=LARGE) as served:
        created = await create(served, {"content": "x" * 1_000_000})
        get, before = {"op": "get", "id": json.loads(created.body)["id"]}, served.store.arrived
        results = await bulk(served, [get] * 1000)
        read = [result for result in results if result["status"] == 200]
        assert len(read) == bulk_groups.RESPONSE_BYTES_MAX // 1_000_000
        assert {result["problem"]["code"] for result in results[len(read) :]} == {"response-full"}
        assert served.store.arrived - before <= len(read) + BULK_READ_BYTES_MAX // 1_000_000


def test_bulk_read_of_the_maximum_number_of_2_kib_documents_fits_the_response_size_limit():
    assert BULK_OPERATIONS_MAX * (6 * 2048 + 2048) < bulk_groups.RESPONSE_BYTES_MAX
