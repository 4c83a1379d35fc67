"""The calls of each client in Python, by the names of their operations.

An operation that ends in "create" or "put" gets a content, and returns a name. Any other gets a
name that the last of those has returned. A bulk operation gets and returns a list of them.
"""

import asyncio
import json
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from http.client import HTTPConnection
from importlib import import_module
from operator import attrgetter
from secrets import token_hex
from select import select
from typing import Any, Final
from urllib.parse import urlsplit
from uuid import uuid4

from docservice.client import AsyncClient, Client, How

type Calls = Mapping[str, Callable[[Any], Any]]
type Target = Mapping[str, Any]

_IN_FLIGHT_MAX: Final = 32
_QUORUM: Final = How("quorum", sloppy=False)
_ID: Final = attrgetter("id")


def _stele_calls(
    client: AsyncClient | Client, then: Callable[[Any, Callable[[Any], Any]], Any]
) -> Calls:
    """``then`` applies a function to the result of a call, once that has one."""
    secrets = client.secrets
    return {
        "create": lambda text: then(client.create(text), _ID),
        "read": client.get,
        "quorum read": lambda name: client.get(name, how=_QUORUM),
        "delete": client.delete,
        "keyed create": lambda text: then(client.create(text, key=token_hex()), _ID),
        "take": client.take,
        "put": lambda text: then(client.put(text, key=token_hex()), _ID),
        "erase": lambda name: client.delete(name, erase=True),
        "secret create": lambda text: then(
            secrets.create(text, purpose="login", ttl_seconds=300), attrgetter("ticket")
        ),
        "secret take": lambda ticket: secrets.take(ticket, purpose="login"),
        "bulk create": lambda texts: then(
            client.create_many(texts), lambda made: [*map(_ID, made)]
        ),
        "bulk read": lambda names: then(client.get_many(names), _raise_errors),
        "bulk quorum read": lambda names: then(client.get_many(names, how=_QUORUM), _raise_errors),
        "bulk delete": lambda names: then(client.delete_many(names), _raise_errors),
    }


def _raise_errors(results: list[object]) -> None:
    for result in results:
        if isinstance(result, Exception):
            raise result


async def _then[T, R](call: Awaitable[T], function: Callable[[T], R]) -> R:
    return function(await call)


async def asyncio_client(target: Target) -> Calls:
    return _stele_calls(AsyncClient(target["urls"], **target["options"]), _then)


async def blocking_client(target: Target) -> Calls:
    return _stele_calls(Client(target["urls"]), lambda result, function: function(result))


async def http(target: Target) -> Calls:
    connection = HTTPConnection(urlsplit(target["urls"][0]).netloc)

    def send(method: str, path: str, body: str | None = None) -> bytes:
        # A node closes an idle connection, which makes it readable.
        if connection.sock and select([connection.sock], [], [], 0)[0]:
            connection.close()
        connection.request(method, path, body, {"Content-Type": "application/json"})
        response = connection.getresponse()
        data = response.read()
        if response.status >= 300:
            raise RuntimeError(data.decode())
        return data

    def create(**fields: str) -> object:
        return json.loads(send("POST", "/documents", json.dumps(fields)))["id"]

    return {
        "create": lambda text: create(content=text),
        "read": lambda name: send("GET", f"/documents/{name}"),
        "quorum read": lambda name: send("GET", f"/documents/{name}?consistency=quorum"),
        "delete": lambda name: send("DELETE", f"/documents/{name}"),
        "keyed create": lambda text: create(content=text, idempotency_key=token_hex()),
        "take": lambda name: send("POST", f"/documents/{name}/take"),
        "put": lambda text: json.loads(send("PUT", f"/objects/{token_hex()}", text))["id"],
        "erase": lambda name: send("DELETE", f"/documents/{name}?erase=true"),
    }


async def redis(target: Target) -> Calls:
    store = import_module("redis").from_url(target["redis"])

    def set_new(text: str) -> str:
        store.set(key := token_hex(), text)
        return key

    return {
        **dict.fromkeys(("create", "keyed create"), set_new),
        "read": store.get,
        "delete": store.delete,
        "take": store.getdel,
    }


async def command(target: Target) -> Calls:
    def stele(*words: str, text: str = "") -> str:
        line = [sys.executable, "-m", "cluster", *words, "--cluster", target["directory"]]
        return subprocess.run(line, input=text, capture_output=True, text=True, check=True).stdout

    return {
        "create": lambda text: stele("put", text=text).strip(),
        "read": lambda name: stele("get", name),
        "delete": lambda name: stele("rm", name),
    }


async def postgres(target: Target) -> Calls:
    async def keep_session(_connection: object) -> None:
        """By default, the pool sends a reset after each statement."""

    size = {"min_size": _IN_FLIGHT_MAX, "max_size": _IN_FLIGHT_MAX}
    url = f"postgres://bench@{target['addresses'][0]}/postgres"
    pool = await import_module("asyncpg").create_pool(url, reset=keep_session, **size)

    async def create(text: str) -> object:
        await pool.execute("insert into documents values ($1, $2)", name := uuid4(), text)
        return name

    return {
        "create": create,
        "read": lambda name: pool.fetchval("select content from documents where id = $1", name),
        "delete": lambda name: pool.execute("delete from documents where id = $1", name),
    }


async def etcd(target: Target) -> Calls:
    """Connect to the leader, which saves etcd a hop."""
    for address in target["addresses"]:
        host, _, port = address.partition(":")
        client = import_module("aetcd").Client(host, int(port))
        await client.connect()
        if f"http://{address}" in (await client.status()).leader.client_urls:
            break
        await client.close()

    async def create(text: str) -> bytes:
        await client.put(name := uuid4().bytes, text.encode())
        return name

    return {"create": create, "read": client.get, "delete": client.delete}


async def mongodb(target: Target) -> Calls:
    pymongo, addresses = import_module("pymongo"), target["addresses"]
    members = [{"_id": number, "host": address} for number, address in enumerate(addresses)]
    for address in reversed(addresses):
        admin = pymongo.AsyncMongoClient(address, directConnection=True).admin
        await admin.command("ping")
    await admin.command("replSetInitiate", {"_id": "bench", "members": members})
    documents = pymongo.AsyncMongoClient(addresses, replicaSet="bench").bench.documents
    for _ in range(100):
        # A new primary rejects writes for a moment.
        with suppress(pymongo.errors.NotPrimaryError):
            await documents.insert_one({})
            break
        await asyncio.sleep(0.1)
    return {
        "create": lambda text: _then(
            documents.insert_one({"content": text}), attrgetter("inserted_id")
        ),
        "read": lambda name: documents.find_one({"_id": name}),
        "delete": lambda name: documents.delete_one({"_id": name}),
    }
