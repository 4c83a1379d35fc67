"""The pastebin of docs/clients.md. Its test needs no cluster."""

import runpy

import stele.testing
from fastapi.testclient import TestClient

from tests.support.project import ROOT

service = runpy.run_path(str(ROOT / "docs/examples/paste.py"))["service"]


def test_a_paste_is_kept_under_its_name():
    with stele.testing.server() as url, TestClient(service(url)) as browser:
        assert browser.put("/a note", content="hello").status_code == 201
        assert browser.get("/a note").text == "hello"
        assert browser.get("/a note/details").json()["content"] == "hello"
        assert browser.put("/a note", content="other").status_code == 422
        assert browser.delete("/a note").status_code == 204
        assert browser.get("/a note").status_code == 410
        assert browser.delete("/another").status_code == 412
        assert browser.get("/another").status_code == 404
