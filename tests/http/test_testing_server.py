"""The test server for other programs, and the code of docs/clients.md run against it."""

import ast
import asyncio
import inspect
import re
import textwrap
import threading
from pathlib import Path

import pytest
import stele
import stele.testing

from tests.support.project import ROOT
from tests.support.trusted import authority


def test_advancing_the_test_server_clock_expires_documents_but_not_tokens():
    """``tests/cluster/test_contract.py`` compares the test server with a cluster."""
    with stele.testing.server(secure=True) as url, stele.Client(url, token=url.token) as client:
        created = client.create("text", ttl_seconds=86_400)
        url.advance(86_400)
        with pytest.raises(stele.Deleted):
            client.get(created.id)
        url.advance(10 * 366 * 86_400)
        with pytest.raises(stele.NotFound):
            client.get(created.id)
        for seconds in (-1, float("nan"), float("inf")):
            with pytest.raises(ValueError, match="seconds"):
                url.advance(seconds)


async def test_multiple_test_servers_are_independent():
    """They also work in programs with their own event loop, and leave nothing behind."""
    before = {*threading.enumerate()}
    with stele.testing.server() as one, stele.testing.server() as other:
        async with stele.AsyncClient(one) as client, stele.AsyncClient(other) as elsewhere:
            made = await asyncio.gather(*(client.create(f"{number}") for number in range(20)))
            assert len({document.id for document in made}) == 20
            with pytest.raises(stele.NotFound):
                await elsewhere.get(made[0].id)
    # A thread of an earlier test may have ended meanwhile.
    assert {*threading.enumerate()} <= before


def test_secure_test_server_requires_a_token():
    with stele.testing.server(secure=True) as url:
        with stele.Client(url, token=url.token) as client:
            assert client.get(client.create("text").id).content == "text"
        with stele.Client(url) as client, pytest.raises(stele.Unauthorized):
            client.create("text")


DOCS = ROOT / "docs"
PAGE = (DOCS / "clients.md").read_text() + (DOCS / "reference/clients.md").read_text()
UNFENCED = re.sub(r"(?ms)^```.*?^```", "", PAGE)
#: The pages' indented code blocks, except for shell commands.
BLOCKS = [
    textwrap.dedent(block)
    for block in re.findall(r"(?:^    .*\n|^\n(?=\n*    ))+", UNFENCED, re.MULTILINE)
    if not block.strip().startswith(("pip ", "npm ", "NODE_", "$ "))
]


def compiled(block):
    return compile(block, "docs/clients.md", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


@pytest.mark.slow
def test_documented_examples_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("shop.token").write_text("token")
    Path("ca.crt").write_text(authority().certificate)
    assert len(BLOCKS) == 7
    typed = {"__name__": "page"}
    with stele.testing.server() as url:
        for block in BLOCKS:
            # Nothing is sent to the secure cluster, which has https.
            waits = eval(compiled(re.sub(r"http://[\d.:]+", url, block)), typed)
            if inspect.iscoroutine(waits):
                asyncio.run(waits)


def test_erasure_completes_at_the_erasure_deadline_and_is_kept_for_the_retention():
    with stele.testing.server() as url, stele.Client(url) as documents:
        documents.create("text", subjects=["ann"])
        erasure = documents.erase_subject("ann")
        assert (erasure.complete, erasure.nodes_pending_rewrite) == (False, erasure.nodes)
        url.advance(86_400)
        assert documents.get_erasure(erasure.id).complete
        url.advance(30 * 86_400)
        with pytest.raises(stele.NoSuchErasure):
            documents.get_erasure(erasure.id)
        with pytest.raises(stele.NotFound):
            documents.erase_subject("ann", record_missing=False)
