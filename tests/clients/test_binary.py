"""Each documented way to return a document as JSON gives the HTTP API's form of binary content."""

import copy
import dataclasses
import json
import pickle

import msgspec
import pytest
import stele
import stele.testing
from fastapi import FastAPI
from fastapi.testclient import TestClient

from scripts.stage.cluster import call

#: The last one is the base64 text of the first.
CONTENTS = {"photo": b"\xff\xd8\xff", "reused": b"\xfe", "text": "/9j/"}


def through_fastapi(value, annotation=None):
    def route():
        return value

    route.__annotations__ = {"return": annotation} if annotation else {}
    app = FastAPI()
    app.get("/")(route)
    assert "/" in app.openapi()["paths"]
    return TestClient(app).get("/").json()


SERIALIZERS = {
    "asdict": lambda value: json.loads(json.dumps(dataclasses.asdict(value), default=str)),
    "to_builtins": lambda value: json.loads(json.dumps(value, default=msgspec.to_builtins)),
    "msgspec": lambda value: json.loads(msgspec.json.encode(value)),
    "FastAPI": through_fastapi,
    "annotated FastAPI": lambda value: through_fastapi(
        value, stele.Document if isinstance(value, stele.Document) else type(value)
    ),
}


@pytest.fixture(scope="module")
def url():
    with stele.testing.server(reuse_deleted_keys=True) as started, stele.Client(started) as client:
        client.put("first generation", key="reused")
        client.take(key="reused")
        for key, content in CONTENTS.items():
            client.put(content, key=key, subjects=["ann"])
        yield started


@pytest.fixture
def client(url):
    with stele.Client(url) as opened:
        yield opened


def content_of(document):
    return {name: document[name] for name in ("content", "encoding") if name in document}


@pytest.mark.parametrize("serialize", SERIALIZERS.values(), ids=SERIALIZERS)
def test_json_has_the_content_and_encoding_of_the_http_api(url, client, serialize):
    expected = {key: content_of(call("GET", f"{url}/documents?key={key}").json) for key in CONTENTS}
    assert {key: content_of(serialize(client.get(key=key))) for key in CONTENTS} == expected
    page = serialize(client.get_subject_documents("ann"))
    assert {document["key"]: content_of(document) for document in page["documents"]} == expected


def test_content_stays_bytes_in_a_document_and_its_copies(client):
    for document in (client.get(key="photo"), *client.get_subject_documents("ann").documents):
        content = CONTENTS[getattr(document, "key", "photo")]
        pickled = pickle.loads(pickle.dumps(document))
        for same in (document, copy.deepcopy(document), pickled, dataclasses.replace(document)):
            assert (type(same.content), same.content) == (type(content), content)
            assert (same, hash(same)) == (document, hash(document))
