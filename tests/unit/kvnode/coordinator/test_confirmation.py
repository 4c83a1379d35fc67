"""A read that starts with a request to one peer behaves exactly like an ordinary one."""

from itertools import product
from unittest.mock import Mock

import pytest

from kvnode.errors import Unavailable
from kvnode.model.codec import encode, header_of
from kvnode.rpc.response_types import FetchCaveat, FetchResponse, FetchResult
from kvnode.runtime.work import await_callback_result
from kvnode.store import ReadOptions, ReadResult
from kvnode.topology.ring import ReplicaTarget
from tests.support.coordinators import A1, A2, A3, A4, DEADLINE_S, DELETED, FIRST, LIVE, Region
from tests.support.owners import Fate, virtually

OPTIONS, SINGLE = ReadOptions(2, sloppy=False), ReadOptions(1, sloppy=False)


async def confirm(region, deadline_s):
    """Return None if the local record, LIVE, is confirmed, and otherwise the options for a read."""
    arguments = 0, region.id, header_of(encode(region.id, LIVE)), OPTIONS, deadline_s
    return await await_callback_result(
        lambda done: region.coordinator.confirm_with_peer(*arguments, done)
    )


async def relay(region, deadline_s):
    """Return None if the nearest replica has sent LIVE, and otherwise the options for a read."""
    arguments = 0, region.id, encode(region.id, LIVE).__eq__, SINGLE, deadline_s
    return await await_callback_result(
        lambda done: region.coordinator.fetch_from_peer(*arguments, done)
    )


async def observe(held, fates, fast_path=None, *, via=A1, options=OPTIONS):
    """Return a read's result, its duration, its messages, and what the owners have afterwards."""
    region, quorum = Region(via), options.quorum
    await region.hold(*((LIVE, *held) if via == A1 else (*held, LIVE)))
    region.wire.fates |= dict(zip((A2, A3) if via == A1 else (A1, A2), fates, strict=True))
    region.placement.drop_stale_routing_plans()
    started_s = region.clock.monotonic_s()
    deadline_s = started_s + DEADLINE_S
    try:
        options = await fast_path(region, deadline_s) if fast_path else options
        if options is None:
            result = ReadResult(LIVE, quorum, quorum, 3)
        else:
            result = await region.coordinator.read(region.id, options, deadline_s)
        # At R=1, the number of responses depends on which of the two other replicas is faster.
        result = result.record if quorum == 1 else result
    except Unavailable as error:
        result = type(error), error.acked
    took_s = region.clock.monotonic_s() - started_s
    await region.settled()
    stored = [region.nodes[node].stored(region.id) for node in (A1, A2, A3)]
    context = region.context
    return result, round(took_s, 4), region.wire.sent, stored, context.counts


@pytest.mark.slow
@pytest.mark.parametrize("held", [*product([LIVE, None, DELETED, FIRST], [LIVE, None])])
@virtually
async def test_fast_quorum_read_gives_the_same_result_as_a_normal_read(held):
    for fates in product(Fate, repeat=2):
        assert await observe(held, fates, confirm) == await observe(held, fates), fates
        how = {"via": A4, "options": SINGLE}
        assert await observe(held, fates, relay, **how) == await observe(held, fates, **how), fates


@pytest.mark.parametrize("obstacle", [None, "behind", "wrong clock"])
@virtually
async def test_record_is_not_relayed_from_a_stale_replica_or_with_a_wrong_clock(obstacle):
    region = Region(A4)
    await region.hold(LIVE, LIVE, LIVE)
    region.context.clock_guard.is_wrong = obstacle == "wrong clock"
    for node in (A1, A2, A3) if obstacle == "behind" else ():
        region.nodes[node].replica.states.read_caveat_for_document = lambda _: FetchCaveat.BEHIND
    retry = await relay(region, region.clock.monotonic_s() + DEADLINE_S)
    assert (retry is None) == (obstacle is None)


@virtually
async def test_fast_quorum_read_ignores_a_peers_reply_if_the_local_record_changed_meanwhile():
    region = Region(A1)
    await region.hold(LIVE, LIVE, None)
    region.wire.fates[A2] = Fate.HANGS
    deadline_s = region.clock.monotonic_s() + DEADLINE_S
    options = await confirm(region, deadline_s)
    region.wire.fates[A2] = Fate.ANSWERS
    await region.hold(DELETED, None, None)
    # The peer now confirms the header of LIVE, which must not count as a second tombstone.
    options.peer_request_to_reuse._on_peer_outcome(FetchResponse(FetchResult.SAME, None))
    assert (await region.coordinator.read(region.id, options, deadline_s)).record == DELETED
    assert len(region.having(DELETED)) >= 2


@virtually
async def test_quorum_read_meets_its_deadline_while_an_earlier_request_to_a_peer_still_hangs():
    region = Region(A1)
    await region.hold(LIVE, LIVE, LIVE)
    region.wire.fates |= dict.fromkeys((A2, A3), Fate.HANGS)
    started_s = region.clock.monotonic_s()
    options = await confirm(region, started_s + DEADLINE_S)
    with pytest.raises(Unavailable):
        await region.coordinator.read(region.id, options, started_s + DEADLINE_S / 2)
    assert region.clock.monotonic_s() - started_s < 0.6 * DEADLINE_S


@virtually
async def test_fast_quorum_read_falls_back_to_a_normal_read_if_there_is_no_other_replica():
    region = Region(A1)
    region.placement.read_plan = lambda *_, **__: (ReplicaTarget(A1),)
    assert await confirm(region, region.clock.monotonic_s() + DEADLINE_S) == OPTIONS


@virtually
async def test_fast_quorum_read_is_disabled_while_a_partition_is_rebalancing():
    """Such a read must first store its result on the future owners too."""
    region = Region(A1)
    await region.hold(LIVE, LIVE, LIVE)
    assert await confirm(region, region.clock.monotonic_s() + DEADLINE_S) is None
    region.placement.ring = Mock(
        wraps=region.placement.ring, extra_write_acks_during_move=lambda _: 1
    )
    assert await confirm(region, region.clock.monotonic_s() + DEADLINE_S) is not None
