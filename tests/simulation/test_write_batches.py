"""Concurrent writes share one request per peer, whether or not their node is a replica."""

import asyncio
from collections import Counter

import pytest

from kvnode.errors import IdempotencyKeyDeleted, IdempotencyKeyReused
from kvnode.rpc.operations import Op
from tests.simulation.clients import id_of_key
from tests.simulation.cluster import settings_of
from tests.simulation.run import simulated
from tests.simulation.support.elections import CAUGHT_UP_S, OWNERS
from tests.simulation.support.interception import intercept
from tests.simulation.support.takes import take

#: Without grouped placement, so that each peer is in several of a node's replica sets.
SIX = settings_of(6)
KEYS = [f"key {number}" for number in range(24)]
ONE_BY_ONE = {Op.FETCH, Op.PREPARE, Op.ACCEPT, Op.CREATE, Op.RESERVE, Op.CONSUME}
BATCHED = {Op.CREATE_ALL, Op.ACCEPT_FIRST, Op.FETCH_LIVE, Op.RESERVE_ALL, Op.CONSUME_ALL}


def requests_of(cluster, node):
    """Return a counter of a node's requests for writes, by operation and peer."""
    transport, sent = cluster.nodes[node].serving.transport, Counter()
    request = transport.request

    def counted(peer, op, *rest):
        if op in ONE_BY_ONE | BATCHED:
            sent[op, peer] += 1
        request(peer, op, *rest)

    transport.request = counted
    return sent


def at_once(cluster, node):
    """Make a node's next batches wait for all requests, as they do under load."""
    batcher = cluster.nodes[node].serving.coordinator._batcher
    batcher._under_load_until_s = float("inf")


async def create_all(cluster, via, keys=KEYS):
    created = await asyncio.gather(*(cluster.create(via, key, key=key, write=2) for key in keys))
    await asyncio.sleep(0.1)
    return [one.document_id for one in created]


async def remove_all(cluster, via, how, ids):
    if how == "take":
        assert {*await asyncio.gather(*(take(cluster, via, one) for one in ids))} == {"won"}
    else:
        await asyncio.gather(*(cluster.delete(via, one, write=2) for one in ids))
    for one in ids:
        assert all(cluster.nodes[owner].stored(one).tombstone for owner in cluster.owners(one))


@simulated(SIX)
async def test_keyed_creates_of_many_replica_sets_need_one_request_per_peer(cluster):
    await asyncio.sleep(CAUGHT_UP_S)
    sent = requests_of(cluster, "a1")
    at_once(cluster, "a1")
    ids = await create_all(cluster, "a1")
    assert len({frozenset(cluster.owners(one)) for one in ids}) > len(sent)
    assert {op for op, _ in sent} == {Op.CREATE_ALL, Op.ACCEPT_FIRST}
    assert {*sent.values()} == {1}


@pytest.mark.parametrize("how", ["delete", "take"])
@simulated(SIX)
async def test_removals_are_batched_even_if_their_node_is_not_a_replica(cluster, how):
    await asyncio.sleep(CAUGHT_UP_S)
    ids = [one for one in await create_all(cluster, "a2") if "a1" not in cluster.owners(one)]
    sent = requests_of(cluster, "a1")
    at_once(cluster, "a1")
    await remove_all(cluster, "a1", how, ids)
    expected = {Op.FETCH_LIVE, *((Op.RESERVE_ALL, Op.CONSUME_ALL) if how == "take" else ())}
    assert {op for op, _ in sent} == expected
    assert {count for (op, _), count in sent.items() if op is not Op.CONSUME_ALL} == {1}


@pytest.mark.parametrize("how", ["delete", "take"])
@simulated(SIX)
async def test_removal_succeeds_if_the_lookup_gets_no_response(cluster, how):
    await asyncio.sleep(CAUGHT_UP_S)
    ids, lost = await create_all(cluster, "a2", KEYS[:8]), []
    intercept(cluster, "a1", Op.FETCH_LIVE, lambda _, peer: lost.append(peer))
    await remove_all(cluster, "a1", how, ids)
    assert lost


@simulated(settings_of(4))
async def test_take_returns_the_document_if_the_replica_that_it_came_from_fails(cluster):
    await asyncio.sleep(CAUGHT_UP_S)
    [document_id] = await create_all(cluster, "a1", [cluster.key_of(*OWNERS)])
    sent = requests_of(cluster, "a4")

    def kill_then_send(send, peer):
        if (Op.FETCH_LIVE, peer) in sent:
            cluster.kill(peer)
        send()

    intercept(cluster, "a4", Op.CONSUME_ALL, kill_then_send)
    assert await take(cluster, "a4", document_id) == "won"
    assert sum(not machine.process.running for machine in cluster.nodes.values()) == 1


@simulated(settings_of(4))
async def test_each_forwarded_create_of_a_batch_has_its_own_outcome(cluster):
    keys = [key for key in KEYS * 2 if {*cluster.owners(id_of_key(key))} == {*OWNERS}]
    new, repeated, reused, deleted = keys[:4]
    ids = await create_all(cluster, "a1", [repeated, reused, deleted])
    await cluster.delete("a1", ids[2], write=3)
    sent = requests_of(cluster, "a4")
    at_once(cluster, "a4")
    outcomes = await asyncio.gather(
        *(
            cluster.create("a4", "other" if key == reused else key, key=key, write=2)
            for key in (reused, new, deleted, repeated)
        ),
        return_exceptions=True,
    )
    assert [getattr(one, "replayed", type(one)) for one in outcomes] == [
        IdempotencyKeyReused,
        False,
        IdempotencyKeyDeleted,
        True,
    ]
    assert [(op, count) for (op, _), count in sent.items()] == [(Op.CREATE_ALL, 1)]


@simulated()
async def test_two_takes_of_one_document_never_share_a_token(cluster):
    takes = cluster.nodes["a1"].serving.coordinator._fast_takes
    first, other, rival = map(takes._shared_token, ([b"a"], [b"b"], [b"c", b"a"]))
    assert first == other != rival, "two takes of one document share a token"


@simulated(SIX)
async def test_slow_commits_do_not_give_each_key_of_a_batch_its_own_election(cluster):
    await asyncio.sleep(CAUGHT_UP_S)
    for machine in cluster.nodes.values():
        machine.commit_latency_s = 0.06, 0.06
    key = cluster.keys_of(*OWNERS)
    await create_all(cluster, "a1", [next(key)])
    sent = requests_of(cluster, "a1")
    at_once(cluster, "a1")
    await create_all(cluster, "a1", [next(key) for _ in range(16)])
    assert {op for op, _ in sent} == {Op.ACCEPT_FIRST}
