"""One application process of ``scripts.bench.page_views``, which looks up login sessions.

It is run by its path, so that it imports the client of any source tree. Its first line of input
names a store and its address. It stores the sessions, and then looks each one up for every further
line. After each such round, it prints the seconds of wall time and CPU time.
"""

import asyncio
import hashlib
import json
import sys
import time
from collections.abc import Callable, Sequence
from importlib import import_module
from random import Random
from typing import Any, Final

_USER: Final = "ann"
_TTL_S: Final = 3600
#: Looks up the sessions, one after the other, and returns their users.
LookUp = Callable[[Sequence[str]], list[str]]


def _stele(urls: list[str], keys: Sequence[str], *, is_async: bool = False) -> LookUp:
    stele = import_module("stele")
    quorum, client = stele.How("quorum", sloppy=False), stele.Client(urls)
    for key in keys:
        client.create(_USER, key=key, ttl_seconds=_TTL_S, subjects=[key[-8:]], how=quorum)
    if not is_async:
        return lambda wanted: [client.get(key=key, how=quorum).content for key in wanted]
    runner, async_client = asyncio.Runner(), stele.AsyncClient(urls)

    async def look_up(wanted: Sequence[str]) -> list[str]:
        return [(await async_client.get(key=key, how=quorum)).content for key in wanted]

    return lambda wanted: runner.run(look_up(wanted))


def _postgres(options: str, keys: Sequence[str]) -> LookUp:
    database = import_module("psycopg").connect(options, autocommit=True)
    database.execute("create table sessions (key text primary key, name text)")
    for key in keys:
        database.execute("insert into sessions values (%s, %s)", [key, _USER])
    query = "select name from sessions where key = %s"
    return lambda wanted: [database.execute(query, [key]).fetchone()[0] for key in wanted]


def _redis(url: str, keys: Sequence[str]) -> LookUp:
    store = import_module("redis").from_url(url)
    for key in keys:
        store.set(key, _USER, ex=_TTL_S)
    return lambda wanted: [store.get(key).decode() for key in wanted]


_CLIENTS: Final[dict[str, Callable[[Any, Sequence[str]], LookUp]]] = {
    "stele.Client": _stele,
    "stele.AsyncClient": lambda urls, keys: _stele(urls, keys, is_async=True),
    "psycopg": _postgres,
    "redis-py": _redis,
}


def main() -> None:
    client, address, count = json.loads(sys.stdin.readline())
    digests = (hashlib.sha256(f"{client} {number}".encode()).hexdigest() for number in range(count))
    keys, random = [f"session/{digest}" for digest in digests], Random(1)
    look_up = _CLIENTS[client](address, keys)
    for _ in sys.stdin:
        random.shuffle(keys)
        started_s, cpu_s = time.perf_counter(), time.process_time()
        users = look_up(keys)
        used = time.perf_counter() - started_s, time.process_time() - cpu_s
        assert users == [_USER] * count, "a lookup has returned another session"
        print(json.dumps(used), flush=True)


if __name__ == "__main__":
    main()
