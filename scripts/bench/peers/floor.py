"""Builds and starts ``floor.c``, a baseline for the minimum cost of three fsynced replicas."""

import shutil
import subprocess
from functools import partial
from pathlib import Path

from scripts.bench.load import Endpoint
from scripts.bench.peers.hosting import COPIES, HOST, Host, Store, wait_until_served
from scripts.bench.requests import Request, http, is_text, succeeds
from scripts.bench.servers import Servers, Work
from scripts.stage.ports import free_ports


def missing() -> str:
    return "" if shutil.which("cc") else "the C floor needs a compiler: `apt install gcc`"


async def start(host: Host) -> list[Store]:
    program, source = host.directory / "floor", Path(__file__).with_suffix(".c")
    subprocess.run(["cc", "-O2", "-o", str(program), str(source)], check=True)  # noqa: ASYNC221
    ports = [str(port) for port in free_ports(2 * COPIES)]
    for_clients, for_peers = ports[:COPIES], ports[COPIES:]
    pids = [
        host.run(f"floor-{port}", str(program), port, *for_peers[at:], *for_peers[:at])
        for at, port in enumerate(for_clients)
    ]
    endpoints = [Endpoint(HOST, int(port)) for port in for_clients]
    for endpoint in endpoints:
        await wait_until_served(endpoint, _get("any"))
    works = {
        "read-1": Work(endpoints, host.on_loaded(_get)),
        "create-1": Work(endpoints, host.puts(partial(_put, ""), "create-1")),
        "create-2": Work(endpoints, host.puts(partial(_put, "?w=2"), "create-2")),
    }
    return [Store("C floor", Servers(pids), works)]


def _get(key: str) -> Request:
    return Request(http("GET", f"/documents/{key}"), is_text)


def _put(query: str, _key: str, text: str) -> Request:
    return Request(http("POST", f"/documents{query}", {"content": text}), succeeds)
