"""A Python client can be passed to a child process."""

import asyncio
import multiprocessing
import pickle
import ssl
from concurrent.futures import ProcessPoolExecutor
from operator import methodcaller

import pytest
import stele
import stele.testing

from tests.clients.drivers import PATIENCE_S
from tests.clients.proxy import Proxy


def test_client_works_in_a_child_of_the_fork_server() -> None:
    with (
        stele.testing.server(secure=True) as url,
        stele.Client(url, token=url.token, deadline_s=PATIENCE_S) as client,
        ProcessPoolExecutor(1, multiprocessing.get_context("forkserver")) as child,
    ):
        created = client.create("text")
        assert child.submit(methodcaller("take", created.id), client).result().content == "text"
        with pytest.raises(stele.Deleted):
            client.get(created.id)


def test_copy_continues_the_session(proxy: Proxy) -> None:
    async def use() -> None:
        async with stele.AsyncClient(proxy.url, deadline_s=PATIENCE_S) as client:
            created = await client.create("text")
            async with pickle.loads(pickle.dumps(client)) as copied:
                await copied.get(created.id)
            await client.get(created.id)

    asyncio.run(use())
    by_copy, by_original = (request.headers["stele-session"] for request in proxy.requests[1:])
    assert by_copy == by_original


@pytest.mark.parametrize("name", ["ca", "token", "traceparent"])
def test_argument_that_cannot_be_pickled_is_named(name: str) -> None:
    value = ssl.create_default_context() if name == "ca" else lambda: "text"
    with pytest.raises(TypeError, match=f"stele.Client .* '{name}' argument; pass"):
        pickle.dumps(stele.Client("https://127.0.0.1:1", **{name: value}))
