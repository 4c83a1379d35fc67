"""Requests that keep a connection busy, and waits for the server's side of a connection."""

import asyncio
import json

from tests.support.http import PATIENCE_S, request

ID = "01890a5d-ac96-774b-bcce-b302099a8057"
TARGET = f"/documents/{ID}"
BODY = b'{"content":"x"}'
GET = request("GET", TARGET)


async def until_no_connection(served):
    async with asyncio.timeout(PATIENCE_S):
        while len(served.listener.connections):  # noqa: ASYNC110 - it has no event to wait for
            await asyncio.sleep(0)


async def until_arrived(served, count):
    async with asyncio.timeout(PATIENCE_S):
        while served.store.arrived < count:  # noqa: ASYNC110 - as above
            await asyncio.sleep(0)


def bulk(operation, count):
    return request(
        "POST", "/documents/_bulk", json.dumps({"operations": [operation] * count}).encode()
    )


async def large_answer(served):
    """Return a request whose response does not fit into the socket buffers."""
    controls = json.dumps({"content": "\1" * 2048}).encode()
    target = (await served.call("POST", "/documents", controls)).headers["location"]
    return bulk({"op": "get", "id": target.rpartition("/")[2]}, 1000)
