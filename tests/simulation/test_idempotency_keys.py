"""Creates with an idempotency key: retries, races and deletes.

The strong mode (W above half of N) guarantees one body per key, whatever happens. The weak mode
guarantees only that all replicas converge on the same body.
"""

import asyncio
from contextlib import suppress
from itertools import product

import pytest

from docservice.operations.keys import redis_quorums
from docservice.outcomes import CreateSuccess
from kvnode.errors import IdempotencyKeyReused, StoreError, Unavailable, WriteTimeout
from kvnode.rpc.liveness import HEARTBEAT_TIMEOUT_S
from kvnode.rpc.operations import Op
from kvnode.storage.keys import key_vote_key
from tests.simulation.checker.history import NoAnswer
from tests.simulation.clients import id_of_key
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.conditions import Conditions
from tests.simulation.convergence import converge
from tests.simulation.forwarding import not_forwarding
from tests.simulation.run import simulated
from tests.simulation.support.interception import intercept
from tests.simulation.support.lifecycle import ending, purged

KEY = "the key"
BODIES = ("the first body", "the second body")
NODES = ("a1", "a2", "a3")


async def attempt(cluster, via, body, *, write=2, key=KEY):
    """Try to create a document under the key. Returns "created", "refused" or "unknown"."""
    try:
        await cluster.create(via, body, key=key, write=write)
    except IdempotencyKeyReused:
        return "refused"
    except StoreError, NoAnswer:
        return "unknown"
    return "created"


@pytest.mark.slow
@pytest.mark.parametrize("write", [2, 3])
@simulated(seeds=12)
async def test_at_most_one_of_two_racing_creates_is_acknowledged(cluster, write):
    """Every later quorum read returns that body, and the other client gets an error (scenario 50).

    The clocks of the coordinators differ, so the later body may have the earlier time.
    """
    heard = await asyncio.gather(
        attempt(cluster, "a1", BODIES[0], write=write),
        attempt(cluster, "a2", BODIES[1], write=write),
    )
    assert sorted(heard) == ["created", "refused"], f"the clients heard {heard}"
    for via in (*NODES, DOCS):
        found = await cluster.read(via, id_of_key(KEY), read=2)
        assert found.stored_document.content.decode() == BODIES[heard.index("created")]
    counts = [node.serving.coordinator.counts for node in cluster.nodes.values()]
    assert sum(one.idempotency_key_conflicts for one in counts) == 1
    assert (
        sum(node.serving.replica.conflicts.detected_count for node in cluster.nodes.values()) == 0
    )


@pytest.mark.parametrize("down", [None, *NODES])
@simulated(seeds=4)
async def test_exactly_one_of_many_racing_creates_wins_with_a_node_down(cluster, down):
    """Regression: with two voters left, two bodies got one vote each, and neither was stored."""
    if down is not None:
        await cluster.lose(down)
    vias = [name for name in cluster.machines if name != down] * 2
    for key in map(str, range(5)):
        racers = (attempt(cluster, via, f"{key}.{at}", key=key) for at, via in enumerate(vias))
        assert sorted(await asyncio.gather(*racers)) == ["created"] + ["refused"] * (len(vias) - 1)


@simulated(seeds=2)
async def test_create_that_failed_without_a_majority_does_not_block_its_key(cluster):
    first, *others = cluster.owners(id_of_key(KEY))
    await cluster.lose(*others)
    assert await attempt(cluster, first, BODIES[0]) == "unknown"
    await cluster.restart(*others)
    assert await attempt(cluster, first, BODIES[1]) == "created"


@not_forwarding
@simulated(settings_of(5))
async def test_key_is_usable_after_a_set_nx_that_never_finishes(cluster):
    """Its coordinator dies after the vote, and nobody can repeat a body that has a nonce."""
    key, quorums = cluster.key_of(*NODES), redis_quorums(cluster.settings)
    vote = key_vote_key(id_of_key(key))
    intercept(cluster, "a4", Op.MERGE, lambda *_: None)
    first = asyncio.ensure_future(cluster.put("a4", key, BODIES[0], quorums, create_only=True))
    await cluster.until_none(
        lambda: [name for name in NODES if vote not in cluster.nodes[name].disk.values], 1.0
    )
    cluster.kill("a4")
    with pytest.raises(NoAnswer):
        await first
    with suppress(IdempotencyKeyReused):
        await cluster.put("a1", key, BODIES[1], quorums, create_only=True)
    await cluster.get("a1", key, quorums)


@simulated(settings_of(5), seeds=4, conditions=Conditions(tick_ms=100))
async def test_concurrent_creates_of_a_key_on_one_node_are_serialized(cluster):
    """Regression: at W=1 and within one clock tick, the contents a, a and b were all created."""
    for via, order in product(cluster.nodes, ("aab", "bba")):
        key = f"{via} {order}"
        first, again, other = await asyncio.gather(
            *(cluster.create(via, f"{key} {body}", key=key) for body in order),
            return_exceptions=True,
        )
        assert {type(first), type(again), type(other)} == {CreateSuccess, IdempotencyKeyReused}
        created = [one for one in (first, again, other) if isinstance(one, CreateSuccess)]
        assert len({one.stored_document for one in created}) == 1
        assert sum(not one.replayed for one in created) == 1


@simulated(seeds=6)
async def test_conflicting_creates_with_write_quorum_one_converge_and_are_counted(cluster):
    """Both may be acknowledged during a partition. The earlier create then wins everywhere."""
    cluster.loop.network.partition(["a1"], ["a2", "a3"])
    heard = [
        await attempt(cluster, "a1", BODIES[0], write=1),
        await attempt(cluster, "a2", BODIES[1], write=1),
    ]
    assert heard == ["created", "created"]
    created = [op.answer for op in cluster.history]
    cluster.loop.network.heal_all()
    await cluster.ready()
    await converge(cluster)
    first = min(
        (answer.stored_document for answer in created if isinstance(answer, CreateSuccess)),
        key=lambda create: create.conflict_sort_key(),
    )
    for via in (*NODES, DOCS):
        assert (await cluster.read(via, id_of_key(KEY))).stored_document == first
    assert sum(node.serving.replica.conflicts.detected_count for node in cluster.nodes.values()) > 0


@simulated(settings_of(5), seeds=2)
async def test_keyed_create_is_unavailable_while_a_majority_of_its_replicas_is_down(cluster):
    """Fallback nodes don't vote, because they could elect another body while replicas are down."""
    key = cluster.key_of("a1", "a2", "a3")
    await cluster.lose("a1", "a2")
    for via in ("a3", "a4", DOCS):
        with pytest.raises(Unavailable):
            await cluster.create(via, BODIES[0], key=key, write=2)
    assert not cluster.watch.contents
    await cluster.restart("a1")
    await cluster.create("a3", BODIES[0], key=key, write=2)


@simulated(seeds=2)
async def test_create_reports_a_timeout_if_a_replica_stored_it_but_the_response_was_lost(cluster):
    """The first replica stores the write, but its response is lost. The second stores nothing.

    The second replica is cut off. Its "not applied" is true for that replica, but not for the write
    as a whole.
    """
    first, second, third = cluster.owners(id_of_key(KEY))
    cluster.loop.network.partition([second], [first, third])
    await asyncio.sleep(2 * HEARTBEAT_TIMEOUT_S)
    cluster.loop.network.cut(first, DOCS)
    with pytest.raises(WriteTimeout):
        await cluster.create(DOCS, BODIES[0], key=KEY, write=2)
    assert cluster.nodes[first].stored(id_of_key(KEY)) is not None
    assert cluster.nodes[second].stored(id_of_key(KEY)) is None
    await cluster.calm()
    again = await cluster.create(DOCS, BODIES[0], key=KEY, write=2)
    assert again.replayed


@simulated(seeds=2)
async def test_keyed_create_has_an_unknown_outcome_if_replica_responses_are_lost(cluster):
    for peer in ("a2", "a3"):
        cluster.loop.network.cut(peer, "a1")
    with pytest.raises(Unavailable) as failure:
        await cluster.create("a1", BODIES[0], key=KEY, write=2)
    assert any(BODIES[0].encode() in row for row in cluster.nodes["a2"].disk.values.values())
    assert failure.value.code == WriteTimeout.code
    await cluster.calm()
    assert await attempt(cluster, "a1", BODIES[1]) == "refused"
    assert await attempt(cluster, "a1", BODIES[0]) == "created"


@pytest.mark.slow
@pytest.mark.parametrize("end", ["expires", "is deleted"])
@simulated(ending())
async def test_key_is_reusable_after_its_document_is_removed(cluster, end):
    ttl_s = 2 if end == "expires" else None
    first = await cluster.create("a1", BODIES[0], key=KEY, ttl_s=ttl_s, write=3)
    if ttl_s is None:
        await cluster.delete("a1", first.document_id, write=3)
    await purged(cluster, first.document_id)
    # The history checker does not know that a key may be reused.
    cluster.history.clear()
    cluster.watch.expires_ms.clear()
    heard = await asyncio.gather(attempt(cluster, "a1", "second"), attempt(cluster, "a2", "third"))
    assert sorted(heard) == ["created", "refused"]
