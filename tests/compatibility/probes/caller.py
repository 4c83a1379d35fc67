"""Makes the calls of ``calls.py`` with a Python client, and prints their results as JSON."""

import inspect
import json
import logging
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import msgspec
import stele

from tests.compatibility.probes.outcomes import CONTENT, PATIENCE_S, attempt, new_key

_THREADS = 16
_OPTIONS = {"deadline_s": PATIENCE_S, "retrying": stele.Retrying(try_timeout_s=PATIENCE_S / 2)}


def main(kind):
    logging.disable()
    plans = json.load(sys.stdin)
    call = partial(attempt, _call_async if kind == "AsyncClient" else _call_blocking)
    with ThreadPoolExecutor(_THREADS) as pool:
        results = list(pool.map(call, plans))
    print(json.dumps(results))


def _call_blocking(plan):
    with closing(stele.Client(plan["url"], **_OPTIONS)) as client:
        try:
            _call(client, plan).send(None)
        except StopIteration as stop:
            return stop.value
    raise AssertionError("the blocking client has suspended its caller")


def _call_async(plan):
    import asyncio

    async def run():
        async with stele.AsyncClient(plan["url"], **_OPTIONS) as client:
            return await _call(client, plan)

    return asyncio.run(run())


async def _call(client, plan):
    names = {"c": client, "T": CONTENT, "K": new_key()}

    async def evaluate(code):
        value = eval(code, names)
        return await value if inspect.isawaitable(value) else value

    preparation, call = plan["steps"]
    # A client hedges and probes only after its first response.
    await evaluate("c.create(T)")
    names["p"] = await evaluate(preparation)
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    direct.open(f"{plan['url']}/arm").close()
    return {"result": msgspec.to_builtins(await evaluate(call))}
