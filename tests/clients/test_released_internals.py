"""Undocumented names of the released client's modules keep working."""

import asyncio
import subprocess
import sys
import threading
from contextlib import asynccontextmanager, nullcontext
from random import Random

import pytest

from docservice.client import NoAnswer, Unauthorized, wire
from docservice.client.retrying import Budget, Endpoints, Retrying
from docservice.client.sync import Worker
from docservice.client.tokens import Tokens
from docservice.client.transport import trust_from


def start_worker(context):
    with pytest.deprecated_call(match="Worker is deprecated"):
        return Worker(context, "worker")


def test_worker_runs_coroutines_in_its_thread_and_cleans_up_on_stop():
    exited = []

    @asynccontextmanager
    async def context():
        yield "value"
        exited.append(True)

    async def thread_name():
        return threading.current_thread().name

    worker = start_worker(context())
    assert (worker.opened, worker.is_here, worker.run(thread_name())) == ("value", True, "worker")
    assert not exited
    worker.stop()
    worker.join()
    assert exited
    worker.stop()


def test_stopping_a_worker_fails_the_call_in_flight():
    worker = start_worker(nullcontext())

    async def stop_and_hang():
        worker.stop()
        await asyncio.Event().wait()

    with pytest.raises(NoAnswer) as caught:
        worker.run(stop_and_hang())
    worker.join()
    assert caught.value.outcome == "unknown"


def test_worker_constructor_raises_if_its_context_manager_fails_to_start():
    @asynccontextmanager
    async def failing():
        yield 1 / 0

    with pytest.raises(ZeroDivisionError):
        start_worker(failing())


def test_blocking_client_does_not_import_asyncio():
    program = """
import sys
from docservice.client.sync import Client
Client("http://127.0.0.1:1", token="token").close()
assert "asyncio" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_internal_helpers_keep_the_signatures_of_the_last_release():
    assert asyncio.run(Tokens(lambda: "abc").header(10)) == "Bearer abc"
    assert isinstance(wire.error_in(wire.Answer(401, {}, b"")), Unauthorized)
    assert trust_from(None) is None
    assert Budget(Retrying()).spend()
    endpoints = Endpoints({"a": ["http://a"]}, None, Random(0))
    endpoints.rests(endpoints.choose(0.0)[0], 2.0)
    assert endpoints.choose(0.5, (), None, stores=True, pinned=None)[1] == 1.5
