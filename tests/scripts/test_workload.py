"""The workload's process and connections, against servers that run in this process."""

import ast
import asyncio
import sys
from pathlib import Path

import pytest
import stele.testing

from scripts.stage import workload
from scripts.stage.load import check_ledger, write_ledger
from scripts.stage.play import Tally
from scripts.stage.workload import kinds
from scripts.stage.workload.connections import Connections, NoResponse
from scripts.stage.workload.history import Result, documents_of
from scripts.stage.workload.target import Target
from tests.scripts.histories import create, history, read, take


def test_ledger_matches_its_own_cluster_and_no_other():
    with stele.testing.server() as url, stele.testing.server() as other_url:
        written = write_ledger(Target(http={"a": [str(url)]}))
        assert check_ledger(Target(http={"a": [str(url)]}), written) == []
        lost = check_ledger(Target(http={"a": [str(other_url)]}), written)
    assert len(documents_of(written)) == 1_000
    rules = [violation.rule for violation in lost]
    assert (rules.count("writes_survive"), rules.count("tombstones_are_retained")) == (800, 200)


def test_workload_imports_only_what_a_container_has():
    available = ("aiohttp", "msgspec", "docservice.client", workload.__name__)
    imported = set()
    for path in Path(workload.__file__).parent.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import | ast.ImportFrom):
                prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
                imported |= {prefix + alias.name for alias in node.names}
    foreign = {name for name in imported if name.split(".")[0] not in sys.stdlib_module_names}
    assert foreign
    assert [name for name in foreign if not name.startswith(available)] == []


async def test_put_is_not_repeated_when_its_connection_breaks():
    """A repeat would be rejected because of the first attempt, and look like a bug in Stele."""
    received = []

    async def respond_once(reader, writer):
        received.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        received.append(await reader.readuntil(b"\r\n\r\n"))
        writer.close()

    async with await asyncio.start_server(respond_once, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        connections = Connections(Target(http={"a": [url]}), "", "a")
        try:
            assert (await connections.http("PUT", "/objects/x")).status == 204
            with pytest.raises(NoResponse):
                await connections.http("PUT", "/objects/y")
        finally:
            await connections.close()
    assert len(received) == 2


def test_only_failures_of_retried_requests_count_and_stale_reads_are_none():
    operations = history(
        create(Result.NOT_APPLIED, "x", kind=kinds.CLIENT_CREATE.name, detail="503"),
        read(Result.NOT_FOUND, kind=kinds.CLIENT_GET.name, is_stale=True),
        take(Result.UNKNOWN, kind=kinds.TAKE_BY_ID.name, detail="504"),
    )
    tally = Tally.of(operations)
    assert (tally.requests, tally.failed, tally.stale) == (2, {"503": 1}, 1)
