"""Each documented way to return a document as JSON gives the HTTP API's form of binary content."""

import copy
import dataclasses
import json
import pickle
from typing import Any

import msgspec
import pydantic
import pytest
import stele
import stele.testing
from django.core.serializers.json import DjangoJSONEncoder
from fastapi import FastAPI
from fastapi.encoders import jsonable_encoder
from fastapi.testclient import TestClient

from scripts.stage.cluster import call

#: The last one is the base64 text of the first.
CONTENTS = {"photo": b"\xff\xd8\xff", "reused": b"\xfe", "text": "/9j/"}


def through_fastapi(value, annotation=None, **options):
    def route():
        return value

    route.__annotations__ = {"return": annotation} if annotation else {}
    app = FastAPI()
    app.get("/", **options)(route)
    assert "/" in app.openapi()["paths"]
    return TestClient(app).get("/").json()


SERIALIZERS = {
    "asdict": lambda value: json.loads(json.dumps(dataclasses.asdict(value), default=str)),
    "to_builtins": lambda value: json.loads(json.dumps(value, default=msgspec.to_builtins)),
    "msgspec": lambda value: json.loads(msgspec.json.encode(value)),
    "Django": lambda value: json.loads(DjangoJSONEncoder().encode(dataclasses.asdict(value))),
    "FastAPI": through_fastapi,
    "FastAPI with any type": lambda value: through_fastapi({"v": value}, dict[str, Any])["v"],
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
            assert isinstance(same.content, type(content))
            assert same.content == copy.deepcopy(same.content) == content
            assert dataclasses.asdict(same)["content"] == content
            assert type(same.data) is bytes
            assert (same, hash(same)) == (document, hash(document))


def test_other_bytes_still_fail_in_the_frameworks(client):
    content = client.get(key="photo").content
    for decode in (jsonable_encoder, lambda data: data.decode()):
        with pytest.raises(UnicodeDecodeError):
            decode(bytes(content))
    with pytest.raises(UnicodeDecodeError):
        content.decode()
    with pytest.raises(TypeError):
        DjangoJSONEncoder().encode(bytes(content))


class Envelope(pydantic.BaseModel):
    document: stele.Document


def page_of(document):
    return stele.SubjectDocuments(documents=[document], complete=True, unsearched_partitions=0)


#: Each shape has an annotation, and functions that nest a document, nest a filter, and find the
#: document in the JSON.
SHAPES = {
    "alone": (stele.Document, lambda d: d, lambda f: f, lambda j: j),
    "optional": (stele.Document | None, lambda d: d, lambda f: f, lambda j: j),
    "union": (stele.CreatedDocument | stele.Document, lambda d: d, lambda f: f, lambda j: j),
    "list": (list[stele.Document], lambda d: [d], lambda f: {"__all__": f}, lambda j: j[0]),
    "any": (dict[str, Any], lambda d: {"v": d}, lambda f: {"v": f}, lambda j: j["v"]),
    "model": (
        Envelope,
        lambda d: Envelope(document=d),
        lambda f: {"document": f},
        lambda j: j["document"],
    ),
    "page": (
        stele.SubjectDocuments,
        page_of,
        lambda f: {"documents": {"__all__": f}},
        lambda j: j["documents"][0],
    ),
}
FILTERS = [
    ("exclude", {"content", "checksum"}),
    ("exclude", {"encoding"}),
    ("include", {"created_at", "delete_at"}),
    ("include", {"content"}),
]


def assert_filtered(sent, mode, names):
    assert sent.keys() == names if mode == "include" else "id" in sent and not names & sent.keys()


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize(("mode", "names"), FILTERS)
def test_filters_of_a_response_model_hold(client, shape, mode, names):
    annotation, nest, nest_filter, find = SHAPES[shape]
    options = {f"response_model_{mode}": nest_filter(names)}
    for document in client.get_subject_documents("ann").documents:
        assert_filtered(find(through_fastapi(nest(document), annotation, **options)), mode, names)


@pytest.mark.parametrize(("mode", "names"), FILTERS)
def test_filters_hold_without_a_response_model(client, mode, names):
    for sent in jsonable_encoder([client.get(key=key) for key in CONTENTS], **{mode: names}):
        assert_filtered(sent, mode, names)


def test_response_model_sends_no_field_of_a_subclass(client):
    declared = {field.name for field in dataclasses.fields(stele.Document)}
    for document in client.get_subject_documents("ann").documents:
        assert through_fastapi(document, stele.Document).keys() - {"encoding"} == declared


@pytest.mark.parametrize("serialize", SERIALIZERS.values(), ids=SERIALIZERS)
@pytest.mark.parametrize("text", ["redacted", "[hidden]"])
def test_content_that_is_replaced_with_text_is_that_text(client, serialize, text):
    redacted = dataclasses.replace(client.get(key="photo"), content=text)
    assert (redacted.content, redacted.data) == (text, text.encode())
    sent = serialize(redacted)
    assert (sent["content"], sent.get("encoding")) == (text, None)
