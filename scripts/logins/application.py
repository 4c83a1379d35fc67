"""Runs the manual's login link at a fixed rate, until its standard input is closed.

The arguments are the logins per second and the URLs. Every fifth login also creates, reads and
deletes a plain document. Each result is printed as a line of JSON. A secure cluster needs the
variables STELE_TOKEN and NODE_EXTRA_CA_CERTS.
"""

import asyncio
import logging
import os
import sys
import time
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Final
from uuid import uuid4

import msgspec

from docservice.client import AsyncClient, Options, SteleError

_PURPOSE: Final = "login link"
_LOGINS_PER_DOCUMENT: Final = 5


class Result(msgspec.Struct):
    """The end of one login, or of one document's three requests."""

    kind: str
    seconds: float = 0.0
    #: The region that has issued the login's ticket, if the create has succeeded.
    home: str = ""
    error: str = ""


async def _log_in(store: AsyncClient, user: str, result: Result) -> object:
    made = await store.secrets.create(user, purpose=_PURPOSE, ttl_seconds=900, subjects=[user])
    result.home = made.home
    return (await store.secrets.take(made.ticket, purpose=_PURPOSE)).content


async def _use_document(store: AsyncClient, content: str, _: Result) -> object:
    document = await store.get((await store.create(content)).id)
    await store.delete(document.id)
    return document.content


async def _report(
    store: AsyncClient, kind: str, use: Callable[[AsyncClient, str, Result], Awaitable[object]]
) -> None:
    result, content, started_s = Result(kind), str(uuid4()), time.monotonic()
    try:
        if await use(store, content, result) != content:
            result.home, result.error = "", "wrong content"
    except SteleError as error:
        result.error = f"{type(error).__name__}: {error}"
    result.seconds = time.monotonic() - started_s
    sys.stdout.buffer.write(msgspec.json.encode(result) + b"\n")
    sys.stdout.buffer.flush()


async def _run(logins_per_s: int, urls: list[str]) -> None:
    options = Options()
    if urls[0].startswith("https:"):
        options = Options(token=os.environ["STELE_TOKEN"], ca=os.environ["NODE_EXTRA_CA_CERTS"])
    async with AsyncClient(urls, **options) as store, asyncio.TaskGroup() as tasks:
        closed, started_s = tasks.create_task(asyncio.to_thread(sys.stdin.read)), time.monotonic()
        for number in count():
            await asyncio.sleep(started_s + number / logins_per_s - time.monotonic())
            if closed.done():
                break
            tasks.create_task(_report(store, "login", _log_in))
            if not number % _LOGINS_PER_DOCUMENT:
                tasks.create_task(_report(store, "document", _use_document))


if __name__ == "__main__":
    # The client's warnings about failed nodes would clutter the report.
    logging.disable()
    asyncio.run(_run(int(sys.argv[1]), sys.argv[2:]))
