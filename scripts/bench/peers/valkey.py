"""A Valkey primary with two replicas, or Redis if only that is installed.

Where webdis is installed, the same servers are also measured behind it, over HTTP.
"""

import shutil
from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec

from scripts.bench.load import Endpoint, fetch
from scripts.bench.peers.hosting import (
    CA_FILE,
    CERTIFICATE_FILE,
    COPIES,
    HOST,
    KEY_FILE,
    Host,
    Store,
    first_server,
    wait_until_served,
    with_version,
)
from scripts.bench.requests import Judge, Request, http, is_text, succeeds
from scripts.bench.secrets.clients import CODE_TTL_S, CodeRecipe, code_of
from scripts.bench.servers import Servers, Work
from scripts.stage.ports import free_ports

_PROGRAMS: Final = {"valkey-server": "Valkey", "redis-server": "Redis"}
_TLS_OPTIONS: Final = f"""--port 0 --tls-replication yes --tls-auth-clients no
    --tls-ca-cert-file {CA_FILE}
    --tls-cert-file {CERTIFICATE_FILE} --tls-key-file {KEY_FILE}""".split()


def missing() -> str:
    if any(map(shutil.which, _PROGRAMS)):
        return ""
    return "Valkey is not installed: `apt install valkey-server`, or redis-server before Debian 13"


async def start(host: Host) -> list[Store]:
    program = next(filter(shutil.which, _PROGRAMS))
    endpoints = [Endpoint(HOST, port, host.tls) for port in free_ports(COPIES)]
    primary, pids = endpoints[0], []
    for endpoint in endpoints:
        # Snapshots and log rewrites are off, in Valkey's favour.
        words = [program, "--bind", HOST, "--save", ""]
        words += ["--appendonly", "yes", "--appendfsync", "always"]
        words += ["--auto-aof-rewrite-percentage", "0"]
        # The first synchronisation of a replica would otherwise wait five seconds.
        words += ["--repl-diskless-sync-delay", "0"]
        if host.tls:
            host.write_certificates(host.directory / f"valkey-{endpoint.port}")
            words += ["--tls-port", str(endpoint.port), *_TLS_OPTIONS]
        else:
            words += ["--port", str(endpoint.port)]
        if endpoint != primary:
            words += ["--replicaof", HOST, str(primary.port)]
        pids.append(host.run(f"valkey-{endpoint.port}", *words))
    replicated_write = _write(COPIES - 1, "SET", "a key", "a text")
    await wait_until_served(primary, replicated_write)
    # The primary gets as many connections as three nodes.
    primaries = [primary] * COPIES
    await host.fill(primaries, partial(_write, 0, "SET"))
    # Replicas serve reads too, so they must have caught up.
    await wait_until_served(primary, replicated_write)
    deletes, takes = host.removals(partial(_write, 1, "DEL"), partial(_write, 1, "GETDEL"))
    works = {
        "read-1": Work(endpoints, host.on_loaded(_get)),
        "read-2": Work(primaries, host.on_loaded(_get)),
        "create-1": Work(primaries, host.puts(partial(_write, 0, "SET"), "create-1")),
        "create-2": Work(primaries, host.puts(partial(_write, 1, "SET"), "create-2")),
        "keyed-2": Work(primaries, host.puts(_set_if_new, "keyed-2")),
        "delete-2": Work(primaries, deletes),
        "take": Work(primaries, takes),
    }
    codes = CodeRecipe(
        endpoints,
        store=lambda user: _write(1, "SET", user, code_of(user), "NX", "EX", str(CODE_TTL_S)),
        take=lambda user, _: _write(1, "GETDEL", user),
        is_gone=lambda response: response.startswith(b"$-1"),
        find_leader=first_server,
        promote=partial(_promote, endpoints[1:]),
    )
    stores = [Store(with_version(_PROGRAMS[program], program), Servers(pids), works, codes)]
    if shutil.which("webdis") and not host.tls:
        stores.append(await _webdis(host, primary, pids))
    return stores


def _get(key: str) -> Request:
    return Request(resp("GET", key), redis(1))


def _set_if_new(key: str, text: str) -> Request:
    return _write(1, "SET", key, text, "NX")


async def _promote(replicas: Sequence[Endpoint]) -> None:
    """Promote the replica that has received the most, and have the other replica follow it."""
    offsets = {}
    for replica in replicas:
        status = await fetch(replica, Request(resp("INFO", "replication"), redis(1)))
        offsets[replica] = int(status.partition(b"master_repl_offset:")[2].split()[0])
    behind, ahead = sorted(replicas, key=offsets.__getitem__)
    await fetch(ahead, _write(0, "REPLICAOF", "NO", "ONE"))
    await fetch(behind, _write(0, "REPLICAOF", HOST, str(ahead.port)))


def _write(replicas: int, *words: str) -> Request:
    """Build a write that waits for replicas. With ``appendfsync always`` they have synced it."""
    wait = resp("WAIT", str(replicas), "10000") if replicas else b""
    return Request(resp(*words) + wait, redis(2 if replicas else 1, replicas))


async def _webdis(host: Host, primary: Endpoint, pids: Sequence[int]) -> Store:
    """Start webdis. It shares its connections to the server, so no write can wait for replicas."""
    (port,) = free_ports(1)
    settings = {"redis_host": HOST, "redis_port": primary.port, "http_host": HOST}
    file = host.directory / "webdis.json"
    file.write_bytes(msgspec.json.encode(settings | {"http_port": port}))
    pid = host.run("webdis", "webdis", str(file))
    front = Endpoint(HOST, port)
    await wait_until_served(front, Request(http("GET", "/PING"), succeeds))

    def put(key: str, text: str) -> Request:
        return Request(http("PUT", f"/SET/{key}", text.encode()), succeeds)

    def get(key: str) -> Request:
        return Request(http("GET", f"/GET/{key}"), is_text)

    works = {
        "read-1": Work([front] * COPIES, host.on_loaded(get)),
        "create-1": Work([front] * COPIES, host.puts(put, "http")),
    }
    return Store("behind webdis", Servers([*pids, pid]), works)


def resp(*words: str) -> bytes:
    """Encode a command in the Redis protocol. All texts are ASCII."""
    parts = "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
    return f"*{len(words)}\r\n{parts}".encode()


def redis(replies: int, least: int = 0) -> Judge:
    """Return a response checker for replies in the Redis protocol.

    Args:
        replies: How many commands were sent at once.
        least: The minimum value of an integer reply.
    """

    def judge(received: bytes) -> bool | None:
        succeeded, start = True, 0
        for _ in range(replies):
            line_end = received.find(b"\r\n", start)
            if line_end < 0:
                return None
            kind, rest = received[start : start + 1], received[start + 1 : line_end]
            start = line_end + 2
            if kind == b"$" and rest != b"-1":
                start += int(rest) + 2
            elif kind != b"+":
                succeeded = succeeded and kind == b":" and int(rest) >= least
        return succeeded if len(received) >= start else None

    return judge
