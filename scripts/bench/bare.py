"""A minimal HTTP server as a baseline: ``python -m scripts.bench.bare READ CREATED``.

It runs aiohttp on uvloop with two routes, no middleware and no access log. The two arguments are
its response bodies. It prints its port, then serves until it is killed.
"""

import asyncio
import sys

import uvloop
from aiohttp import web


async def _serve(read: str, created: str) -> None:
    async def get(_: web.Request) -> web.Response:
        return web.Response(text=read, content_type="application/json")

    async def post(request: web.Request) -> web.Response:
        await request.read()
        return web.Response(status=201, text=created, content_type="application/json")

    application = web.Application()
    application.router.add_get("/documents/{id}", get, allow_head=False)
    application.router.add_post("/documents", post)
    runner = web.AppRunner(application, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    print(runner.addresses[0][1], flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(_serve(*sys.argv[1:]))
