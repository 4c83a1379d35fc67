"""The asynchronous client's combined calls, on a cluster whose nodes fail."""

import asyncio

import pytest

from docservice.client import SteleError, combining, errors
from tests.simulation.cluster import settings_of
from tests.simulation.conditions import Conditions
from tests.simulation.loop import TEST
from tests.simulation.programs import Programs
from tests.simulation.run import simulated

_OVER_HTTP = Conditions(programs=True)
_CALLS = 12
_FAULTS = {
    "none": lambda *_: None,
    "killed": lambda cluster, name: cluster.kill(name),
    "paused": lambda cluster, name: cluster.pause(name),
    "cut-off": lambda cluster, name: cluster.cut_off(name),
    "responses-lost": lambda cluster, name: cluster.loop.network.cut(name, TEST),
}


@pytest.fixture
def requests(monkeypatch):
    """The server's URL and the calls of each combined request."""
    sent, send = [], combining._send

    def noted(sender, kind, endpoint, calls):
        sent.append((endpoint.url, calls))
        return send(sender, kind, endpoint, calls)

    monkeypatch.setattr(combining, "_send", noted)
    return sent


async def _outcome(call, patience_s=None):
    try:
        return await asyncio.wait_for(call, patience_s)
    except TimeoutError:
        return "cancelled"
    except SteleError as error:
        return type(error)


async def _life(client, key, patience_s):
    """Return what a program sees of one key. Only its last call may be cancelled."""
    seen = [
        await _outcome(client.get(key=key)),
        (await client.create("text", key=key)).checksum,
        await _outcome(client.create("other", key=key)),
        await _outcome(client.create("x" * 3000)),
        (await client.get(key=key)).content,
        await _outcome(client.delete(key=key)),
        await _outcome(client.get(key=key)),
    ]
    await _outcome(client.create("last", subjects=[key]), patience_s)
    return seen


@pytest.mark.parametrize("fault", _FAULTS)
@simulated(seeds=3, conditions=_OVER_HTTP)
async def test_results_are_the_same_with_and_without_combining(cluster, fault, requests):
    chance = cluster.loop.stream("combining")
    async with Programs(cluster).client(20) as client:
        expected = await _life(client, "alone", None)
        assert not requests
        cluster.loop.call_later(chance.uniform(0, 0.02), _FAULTS[fault], cluster, "a2")
        lives = [
            _life(client, f"key {number}", chance.choice([None, chance.uniform(0, 0.005)]))
            for number in range(_CALLS)
        ]
        assert await asyncio.gather(*lives) == [expected] * _CALLS
    assert requests


@simulated(conditions=_OVER_HTTP)
async def test_each_call_ends_at_its_own_deadline(cluster, requests):
    async def duration_s(delay_s):
        await asyncio.sleep(delay_s)
        started_s = cluster.now_s()
        with pytest.raises(errors.NoAnswer):
            await client.get(key="any")
        return cluster.now_s() - started_s

    async with Programs(cluster).client(1) as client:
        await client.create("first contact")
        cluster.pause(*cluster.nodes)
        durations_s = await asyncio.gather(*map(duration_s, [0, 0, 0, 0.5, 0.5, 0.5]))
    assert durations_s == pytest.approx([1] * 6, abs=0.05)
    assert len(requests) == 2


@simulated(conditions=_OVER_HTTP)
async def test_cancelled_delete_does_not_run_late(cluster, requests):
    """A node sees that the client has left only if the whole request is abandoned."""
    async with Programs(cluster).client(20, ["a1"]) as client:
        await client.create_many(["a", "b", "c"])
        keys = [f"key {number}" for number in range(4)]
        for key in keys:
            await client.create("text", key=key)
        await client.delete(key="proves the server")
        cluster.pause("a1")
        _, cancelled, *others = (asyncio.create_task(client.delete(key=key)) for key in keys)
        await asyncio.sleep(0.01)
        assert len(requests) == 1
        cancelled.cancel()
        await asyncio.sleep(0.3)
        cluster.resume("a1")
        assert await asyncio.gather(*others) == [None, None]
        assert (await client.get(key=keys[1])).content == "text"


@simulated(conditions=_OVER_HTTP)
async def test_sessions_of_two_users_in_one_request_stay_apart(cluster, requests):
    async def token_after_create():
        with client.session() as session:
            await client.create("text")
            return session.token

    async with Programs(cluster).client(5) as client:
        alone = await token_after_create()
        tokens = await asyncio.gather(*(token_after_create() for _ in range(5)))
    assert requests
    assert (len(set(tokens)), {*map(len, tokens)}) == (5, {len(alone)})


@simulated(settings_of(nodes=6), conditions=_OVER_HTTP)
async def test_combined_reads_go_to_replicas(cluster, requests):
    async with Programs(cluster).client(5) as client:
        keys = [f"key {number}" for number in range(40)]
        await asyncio.gather(*(client.create("text", key=key) for key in keys))
        for _ in range(20):
            requests.clear()
            found = await asyncio.gather(*(client.get(key=key) for key in keys))
    ids = {
        key: bytes.fromhex(one.id.replace("-", "")) for key, one in zip(keys, found, strict=True)
    }
    assert requests
    for url, calls in requests:
        for call in calls:
            assert any(f"//{name}:" in url for name in cluster.owners(ids[call.operation["key"]]))
