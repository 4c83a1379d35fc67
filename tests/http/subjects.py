"""Stores documents with subjects, through ``POST`` or ``PUT``."""

import json
from urllib.parse import quote

from kvnode.model.subjects import SubjectHasher
from tests.support.http import CLUSTER_ID, SECRET, request

HASHER = SubjectHasher(SECRET, CLUSTER_ID, "")
#: Part of every subject that must not be shown.
MARK = "xyzzy"


async def create(served, subjects, **headers):
    body = {"content": "text", "idempotency_key": "k", "subjects": subjects}
    return await served.call("POST", "/documents", json.dumps(body).encode(), **headers)


async def put(served, subjects, **headers):
    if subjects:
        headers["Stele_Subject"] = ", ".join(quote(subject, safe=":+") for subject in subjects)
    return await served.ask(request("PUT", "/objects/k", Content_Length=4, **headers) + b"text")
