"""A PostgreSQL primary with two streaming replicas, and prepared statements.

Source: the PostgreSQL manual, "Frontend/Backend Protocol" (extended query, message formats).
"""

import hashlib
import os
import pwd
import shutil
import struct
import subprocess
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from scripts.bench.load import Endpoint, LoadError, fetch
from scripts.bench.peers.hosting import (
    CERTIFICATE_FILE,
    COPIES,
    HOST,
    KEY_FILE,
    Host,
    ProcessTrees,
    Store,
    first_server,
    wait_until_served,
    with_version,
)
from scripts.bench.requests import Judge, Request
from scripts.bench.secrets.clients import CODE_TTL_S, CodeRecipe, code_of
from scripts.bench.servers import Work
from scripts.stage.ports import free_ports

_PROTOCOL_3: Final = 196_608
_SSL_REQUEST: Final = Request(struct.pack(">II", 8, 80_877_103), lambda received: received == b"S")
_STATEMENTS: Final = {
    b"get": b"select content from documents where id = $1",
    b"put": b"insert into documents values ($1, $2)",
    b"delete": b"delete from documents where id = $1",
    b"take": b"delete from documents where id = $1 returning content",
    b"put-code": b"insert into codes values ($1, $2, $3, now() + $4::int * interval '1 s')",
    b"take-code": b"delete from codes where id = $1 and expires > now() returning content",
}
_SCHEMA: Final = b"""
    create table documents (id uuid primary key, content text not null);
    create table codes (id uuid primary key, content text, subject text, expires timestamptz);
    create index on codes (subject);
    create index on codes (expires)"""
_SYNC: Final = b"S\0\0\0\4"


def missing() -> str:
    return "" if _bin_directory() else "PostgreSQL is not installed: `apt install postgresql`"


def name() -> str:
    return with_version("PostgreSQL", f"{_bin_directory()}/postgres")


def _bin_directory() -> Path | None:
    """Return the directory of the server's programs. Debian does not put them in PATH."""
    packaged = sorted(Path("/usr/lib/postgresql").glob("[0-9][0-9]/bin/postgres"))
    found = shutil.which("postgres") or (packaged[-1] if packaged else None)
    return Path(found).resolve().parent if found else None


async def start(host: Host) -> list[Store]:
    ports = free_ports(COPIES)
    pids = [_start_server(host, ports[0], "initdb", "--auth=trust", "--encoding=UTF8")]
    await wait_until_served(
        Endpoint(HOST, ports[0], greeting=(_startup("local"),)), _query(_SCHEMA)
    )
    copy = "pg_basebackup", "--write-recovery-conf", "--checkpoint=fast", f"--host={HOST}"
    # The replicas keep these settings. Naming a missing client certificate keeps libpq from looking
    # for one in root's home directory, which PostgreSQL's user cannot read.
    options = f"sslcert=missing sslmode={'require' if host.tls else 'disable'}"
    mode = f"--dbname={options}"
    pids += [_start_server(host, port, *copy, mode, f"--port={ports[0]}") for port in ports[1:]]
    # The primary gets as many connections as three nodes.
    primary_only, with_replica = (
        [_endpoint(host, ports[0], level)] * COPIES for level in ("local", "on")
    )
    all_servers = [_endpoint(host, port, "local") for port in ports]
    await host.fill(primary_only, _put)
    for endpoint in all_servers:
        await wait_until_served(endpoint, _get(f"loaded-{len(host.texts) - 1}"))
    deletes, takes = host.removals(partial(_execute, b"delete"), partial(_execute, b"take"))
    works = {
        "read-1": Work(all_servers, host.on_loaded(_get)),
        "read-2": Work(primary_only, host.on_loaded(_get)),
        "create-1": Work(primary_only, host.puts(_put, "create-1")),
        "create-2": Work(with_replica, host.puts(_put, "create-2")),
        "keyed-2": Work(with_replica, host.puts(_put, "keyed-2")),
        "delete-2": Work(with_replica, deletes),
        "take": Work(with_replica, takes),
    }
    clean_up = _query(b"delete from codes where expires <= now()"), _query(b"vacuum codes")
    codes = CodeRecipe(
        [_endpoint(host, port, "on") for port in ports],
        store=_put_code,
        take=lambda user, _: _execute(b"take-code", user),
        is_gone=lambda response: b"DELETE 0\0" in response,
        find_leader=first_server,
        promote=partial(_promote, all_servers[1:], options),
        clean_up=clean_up,
    )
    return [Store(name(), ProcessTrees(pids), works, codes)]


async def _promote(replicas: Sequence[Endpoint], options: str) -> None:
    """Promote the replica that has received the most, and have the other replica follow it."""
    position, positions = _query(b"select pg_last_wal_receive_lsn() - '0/0'"), {}
    for replica in replicas:
        # A row starts with the number of its columns and the length of the first.
        positions[replica] = int(dict(_messages(await fetch(replica, position)))[b"D"][6:])
    behind, ahead = sorted(replicas, key=positions.__getitem__)
    await fetch(ahead, _query(b"select pg_promote()"))
    source = f"host={HOST} port={ahead.port} user=bench {options}"
    follow = _query(f"alter system set primary_conninfo = '{source}'".encode())
    await fetch(behind, follow, _query(b"select pg_reload_conf()"))


def _start_server(host: Host, port: int, program: str, *arguments: str) -> int:
    """Create a data directory with ``program``, start a server on it, and return its process id."""
    directory, user = host.directory / f"postgres-{port}", None
    directory.mkdir()
    if os.geteuid() == 0:
        # PostgreSQL refuses to run as root.
        user = pwd.getpwnam("nobody").pw_uid
        host.directory.chmod(0o711)
        os.chown(directory, user, -1)
    command = [f"{_bin_directory()}/{program}", "--pgdata=data", "--username=bench", *arguments]
    result = subprocess.run(
        command, cwd=directory, user=user, capture_output=True, text=True, check=False
    )
    if result.returncode:
        raise LoadError(
            f"{program} failed: {result.stderr.strip()}\nIf it cannot reach {host.directory}, pass "
            "--directory with a path that the user nobody can enter."
        )
    settings = [
        f"listen_addresses={HOST}",
        "unix_socket_directories=",
        # The default of 100 leaves no room for backends that are still exiting.
        "max_connections=200",
        "synchronous_standby_names=ANY 1 (*)",
        # After a promotion, a replica would wait for up to 5 s, and might need recycled segments.
        "wal_retrieve_retry_interval=50ms",
        "wal_keep_size=256MB",
        # A killed server would leave its files in /dev/shm.
        "dynamic_shared_memory_type=mmap",
    ]
    if host.tls:
        host.write_certificates(directory, user)
        settings += [
            "ssl=on",
            f"ssl_cert_file=../{CERTIFICATE_FILE}",
            f"ssl_key_file=../{KEY_FILE}",
        ]
    options = [word for setting in (f"port={port}", *settings) for word in ("-c", setting)]
    return host.run(
        directory.name, f"{_bin_directory()}/postgres", "-D", "data", *options, user=user
    )


def _endpoint(host: Host, port: int, synchronous_commit: str) -> Endpoint:
    parses = b"".join(_message(b"P", b"%b\0%b\0\0\0" % pair) for pair in _STATEMENTS.items())
    prepare = Request(parses + _SYNC, judge(rows=None))
    return Endpoint(HOST, port, host.tls, (_startup(synchronous_commit), prepare), _SSL_REQUEST)


def _startup(synchronous_commit: str) -> Request:
    fields = f"user\0bench\0database\0postgres\0synchronous_commit\0{synchronous_commit}\0\0"
    return Request(
        _message(b"", struct.pack(">I", _PROTOCOL_3) + fields.encode()), judge(rows=None)
    )


def _query(sql: bytes) -> Request:
    return Request(_message(b"Q", sql + b"\0"), judge(rows=None))


def _get(key: str) -> Request:
    return _execute(b"get", key)


def _put(key: str, text: str) -> Request:
    return _execute(b"put", key, text.encode())


def _put_code(user: str) -> Request:
    values = code_of(user).encode(), user.encode(), CODE_TTL_S.to_bytes(4)
    return _execute(b"put-code", user, *values)


def _execute(statement: bytes, key: str, *more: bytes) -> Request:
    """Bind binary parameters to a prepared statement, and run it in a transaction of its own."""
    values = [hashlib.blake2b(key.encode(), digest_size=16).digest(), *more]
    bind = b"\0%b\0%b" % (statement, struct.pack(">HHH", 1, 1, len(values)))
    bind += b"".join(struct.pack(">I", len(value)) + value for value in values) + b"\0\0"
    return Request(_message(b"B", bind) + _message(b"E", bytes(5)) + _SYNC, _ONE_ROW)


def _message(kind: bytes, body: bytes) -> bytes:
    return kind + struct.pack(">I", 4 + len(body)) + body


def _messages(received: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the kind and the body of each complete message."""
    offset = 0
    while (end := offset + 1 + int.from_bytes(received[offset + 1 : offset + 5])) <= len(received):
        if offset + 5 > len(received):
            return
        yield received[offset : offset + 1], received[offset + 5 : end]
        offset = end


def judge(*, rows: int | None) -> Judge:
    """Return a response checker that reads up to ReadyForQuery and expects ``rows`` rows."""
    ending = b" %d\0" % rows if rows is not None else b""

    def check(received: bytes) -> bool | None:
        bodies = dict(_messages(received))
        if b"E" in bodies and b"SFATAL" in bodies[b"E"]:
            return False
        if b"Z" not in bodies:
            return None
        return b"E" not in bodies and bodies.get(b"C", b"").endswith(ending)

    return check


_ONE_ROW: Final = judge(rows=1)
