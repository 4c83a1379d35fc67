"""Probes of the Python client's results, as applications and frameworks copy them."""

import copy
import dataclasses
import json
import pickle
from base64 import b64encode

import msgspec
from fastapi.encoders import jsonable_encoder
from pydantic import TypeAdapter

from tests.compatibility.probes.outcomes import (
    CONTENT,
    attempt,
    new_key,
    patient_client,
    shape,
)


def _subject_with_documents(client):
    subject = new_key()
    client.create(CONTENT, subjects=[subject])
    client.delete(client.create("deleted", subjects=[subject]).id)
    return subject


def _erasure(client):
    """Return an erasure in a fixed state, because its progress depends on the machine's speed."""
    erasure = client.get_erasure(client.erase_subject(_subject_with_documents(client)).id)
    return dataclasses.replace(erasure, complete=True, unreadable=True, remaining=0)


RESULTS = {
    "created": lambda client: client.create(CONTENT),
    "text": lambda client: client.get(client.create(CONTENT).id),
    "binary": lambda client: client.get(client.create(b"\xff\xfe\xfd" + CONTENT.encode()).id),
    "head": lambda client: client.head(client.create(CONTENT).id),
    "secret": lambda client: client.secrets.create(CONTENT, purpose="p", ttl_seconds=600),
    "subject": lambda client: client.get_subject_documents(_subject_with_documents(client)),
    "erasure": _erasure,
}
SERIALISERS = {
    "asdict": dataclasses.asdict,
    "msgspec builtins": msgspec.to_builtins,
    "msgspec json": lambda r: json.loads(msgspec.json.encode(r)),
    "pickle": lambda r: pickle.loads(pickle.dumps(r)) == r,
    "deepcopy": lambda r: copy.deepcopy(r) == r,
    "replace": lambda r: dataclasses.replace(r) == r,
    "repr": repr,
    "FastAPI": jsonable_encoder,
    "FastAPI exclude": lambda r: jsonable_encoder(r, exclude={"content"}),
    "pydantic": lambda r: TypeAdapter(type(r)).dump_python(r),
    "pydantic exclude": lambda r: TypeAdapter(type(r)).dump_python(r, exclude={"content"}),
}


def record(url):
    with patient_client(url) as client:
        for name, fetch in RESULTS.items():
            result = fetch(client)
            for way, serialise in SERIALISERS.items():
                yield f"{name} by {way}", attempt(_describe, serialise, result)


def _describe(serialise, result):
    value = serialise(result)
    spellings = CONTENT, b64encode(CONTENT.encode()).decode()
    return {"value": shape(value), "reveals": any(each in repr(value) for each in spellings)}
