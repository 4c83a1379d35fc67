"""Uploads take turns, so that one iteration of the event loop stays short."""

import asyncio
from collections import Counter
from functools import partial

from kvnode.capacity.scheduler import (
    LARGE_INPUT_BYTES_PER_ITERATION,
    UPLOADS_RESUMED_PER_ITERATION,
    RequestScheduler,
)
from kvnode.capacity.sockets import ClientSocket
from tests.support.capacity import new_capacity

CHUNK_BYTES = LARGE_INPUT_BYTES_PER_ITERATION // 4


class Transport:
    reading = True

    def is_closing(self):
        return False

    def is_reading(self):
        return self.reading

    def __init__(self):
        self.pause_reading = partial(setattr, self, "reading", False)
        self.resume_reading = partial(setattr, self, "reading", True)


class Listener:
    now_s = 0.0

    def __init__(self):
        self.capacity = new_capacity()
        self.scheduler = RequestScheduler(asyncio.get_running_loop(), self.capacity)

    def connect(self):
        connection = ClientSocket(asyncio.get_running_loop(), self)
        connection.transport = Transport()
        return connection


async def test_uploads_share_a_limited_number_of_bytes_in_each_iteration():
    listener, chunks = Listener(), Counter()
    uploads = [listener.connect() for _ in range(40)]
    for iteration in range(100):
        before = chunks.total()
        for upload in uploads:
            # The event loop reads a socket until it is empty or paused.
            while upload.transport.reading:
                upload._count_large_input(CHUNK_BYTES)
                chunks[upload] += 1
        assert iteration == 0 or 0 < chunks.total() - before <= 4 + UPLOADS_RESUMED_PER_ITERATION
        await asyncio.sleep(0)
    assert min(chunks.values()) >= 10


async def test_reading_resumes_only_if_it_is_the_connections_turn_and_its_buffers_have_space():
    upload = Listener().connect()
    upload._count_large_input(LARGE_INPUT_BYTES_PER_ITERATION)
    upload._set_reading(wants_input=True)
    assert not upload.transport.reading
    upload._set_reading(wants_input=False)
    await asyncio.sleep(0)
    assert not upload.transport.reading
    upload._set_reading(wants_input=True)
    assert upload.transport.reading
