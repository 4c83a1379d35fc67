"""A GET at a quorum of two returns the local value only once a peer has confirmed it."""

import pytest
from msgspec.structs import replace

from kvnode.errors import Unavailable
from kvnode.state.registry import ClusterRegistry
from tests.native.building import needs_core
from tests.redis.support import NIL, OK, bulk, command, serving, token, until

pytestmark = needs_core


@pytest.mark.parametrize("tenant", ["", "red"])
async def test_get_has_the_same_reply_and_charges_on_every_path(tenant):
    async with serving(book=ClusterRegistry()) as served, await served.connect() as wire:
        assert await wire.pipeline([["AUTH", token(tenant=tenant)], ["SET", "k", "v"]]) == [OK, OK]
        own, store = served.http.own, served.http.store
        usage = served.http.service.quotas.usage[tenant or "_default"]
        for own.answers, own.confirms in ((True, True), (True, False), (False, True)):
            arrived, before = store.arrived, replace(usage)
            assert await wire.call("GET", "k") == bulk("v")
            assert store.arrived - arrived == (0 if own.answers and own.confirms else 1)
            assert usage.request_count - before.request_count == 1
            assert usage.byte_count - before.byte_count == len(b"GETk" + bulk("v"))


async def start_get(served, wire):
    """Send a GET, and return the options and the callback of its pending confirmation."""
    assert await wire.call("SET", "k", "v") == OK
    pending = []
    served.http.own.confirm_with_peer = lambda *arguments: pending.extend(arguments)
    wire.send(command("GET", "k"))
    await until(lambda: pending)
    del served.http.own.confirm_with_peer
    *_, options, _, done = pending
    return options, done


async def test_unconfirmed_value_is_not_returned(served, wire):
    options, done = await start_get(served, wire)
    assert await served.call("DEL", "k") == b":1\r\n"
    done(options)
    assert await wire.reply() == NIL


async def test_failure_of_the_full_read_is_reported(served, wire):
    options, done = await start_get(served, wire)
    served.http.store.failure = Unavailable("no peer responds")
    done(options)
    assert b"no peer responds" in await wire.reply()


async def test_later_commands_on_the_key_wait_for_the_confirmation(served, wire):
    _, done = await start_get(served, wire)
    wire.send(command("DEL", "k") + command("GET", "k"))
    assert await served.call("EXISTS", "k") == b":1\r\n"
    done(None)
    assert [await wire.reply() for _ in range(3)] == [bulk("v"), b":1\r\n", NIL]


async def test_cancelled_get_ignores_a_late_confirmation(served, wire):
    _, done = await start_get(served, wire)
    listener = served.http.listener
    (connection,) = listener.connections
    connection.cancel_and_close()
    await until(lambda: not listener.connections)
    done(None)
    assert listener.requests_in_flight == 0
