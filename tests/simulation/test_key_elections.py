"""Elections of a key's documents, with the messages delayed or lost at the worst moments.

The key belongs to a1, a2 and a3. The nodes a4 and a5 only coordinate, so all their steps are
messages.
"""

import asyncio
from collections import Counter
from functools import partial
from hashlib import sha256
from itertools import count, islice
from unittest.mock import Mock

import pytest

from docservice.consistency import DEFAULT_CONSISTENCY
from kvnode.admin.reports import report_document_replicas
from kvnode.errors import (
    IdempotencyKeyDeleted,
)
from kvnode.model.codec import encode
from kvnode.model.generations import Proposal
from kvnode.model.record import Create, Record, Tombstone
from kvnode.replica.votes import Vote
from kvnode.rpc.operations import Op
from kvnode.services.service import RunOutcome
from kvnode.storage.keys import MERKLE_LEAF_CHANGES_PREFIX, idempotency_vote_key, record_key
from kvnode.topology.ids import partition_of
from kvnode.topology.layout import RebalancePhase
from kvnode.topology.settings import HintSettings
from kvnode.views.tables import replicas_table
from tests.simulation.clients import SimSession, id_of_key
from tests.simulation.clocks import HOUR_S, NOTICED_S, jump
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.run import simulated
from tests.simulation.support.elections import (
    A1,
    A2,
    A3,
    CAUGHT_UP_S,
    CLAIM_S,
    ELECTION,
    FIVE,
    OWNERS,
    STEP_S,
    Key,
    reusing,
)
from tests.simulation.support.interception import intercept
from tests.simulation.support.lifecycle import RETENTION_S, ending, holders, purged
from tests.simulation.support.nodes import is_on_probation, on
from tests.simulation.support.repairs import UNREPAIRED
from tests.simulation.support.takes import moving
from tests.support.levels import quorums_at_level_one

# One winner ---------------------------------------------------------------------------------------


@simulated(FIVE)
async def test_interrupted_election_is_finished_by_the_next_create(cluster):
    """The only record is on a node that is down, and would displace a later document."""
    key = Key(cluster)
    await key.abandon("a4", "first", voters=(A1, A2), commit_to=[A1])
    await cluster.lose(A1)
    assert await key.set("a5", "second") == "exists"
    assert await key.get("a5") == "first"


@simulated(FIVE)
async def test_vote_with_the_highest_ballot_is_finished(cluster):
    key = Key(cluster)
    await key.abandon("a4", "loser", voters=[A1])
    key.lose("a5", [Op.PREPARE], A1)
    await key.abandon("a5", "winner", voters=(A2, A3), commit_to=[A3])
    await cluster.lose(A3)
    assert await key.set("a4", "third") == "exists"
    assert await key.get("a4") == "winner"


@simulated(FIVE)
async def test_replica_does_not_vote_below_its_promise(cluster):
    key = Key(cluster)
    for via in ("a4", "a5"):
        key.hold(via, [Op.ACCEPT, Op.MERGE], *OWNERS)
    first, second = await key.start_set("a4", "first"), await key.start_set("a5", "second")
    await key.release("a5", [Op.ACCEPT])
    await key.release("a4", [Op.ACCEPT])
    await key.release("a5")
    await key.release()
    assert (await first, await second) == ("exists", "created")


@simulated(FIVE)
async def test_fast_path_yields_to_a_ballot_that_its_own_replica_has_promised(cluster):
    key = Key(cluster)
    key.hold(A1, [Op.ACCEPT_FIRST], A2, A3)
    key.lose("a4", ELECTION, A2)
    key.hold("a4", [Op.MERGE], A1, A3)
    fast = await key.start_set(A1, "fast", STEP_S)
    full = await key.start_set("a4", "full", STEP_S)
    key.lose(A1, [Op.ACCEPT_FIRST], A3)
    await key.release(A1)
    await key.release()
    assert (await fast, await full) == ("exists", "created")


@simulated(FIVE)
async def test_fast_path_does_not_replace_a_vote(cluster):
    key = Key(cluster)
    key.lose("a4", ELECTION, A1)
    key.hold("a4", [Op.MERGE], A2, A3)
    full = await key.start_set("a4", "full")
    assert await key.set(A1, "fast") == "exists"
    await key.release()
    assert await full == "created"


@simulated(FIVE)
async def test_fast_path_commits_only_once_the_coordinators_copy_is_durable(cluster):
    key, was_durable = Key(cluster), []

    def check(send, _peer):
        was_durable.append(record_key(key.id) in cluster.nodes[A1].disk.values)
        send()

    intercept(cluster, A1, Op.MERGE, check)
    assert await key.set(A1, "first") == "created"
    assert was_durable == [True, True], "sent before it was durable"
    await cluster.until_none(key.voters, STEP_S)


@simulated(FIVE)
async def test_fast_path_merges_the_coordinators_copy_once(cluster):
    key, replica = Key(cluster), cluster.nodes[A1].serving.replica
    replica.merge_all = Mock(wraps=replica.merge_all)
    assert await key.set(A1, "first") == "created"
    assert replica.merge_all.call_count == 1


@pytest.mark.parametrize("hung", [A2, A3])
@simulated(FIVE)
async def test_hung_peer_does_not_delay_the_fast_path(cluster, hung):
    key, started_s = Key(cluster), cluster.now_s()
    cluster.pause(hung)
    assert await key.set(A1, "first") == "created"
    assert cluster.now_s() - started_s < STEP_S, "waited for the hung peer"


@simulated(FIVE)
async def test_rebuilt_replica_does_not_vote_on_probation(cluster):
    key = Key(cluster)
    await cluster.lose(A3)
    assert await key.set("a4", "first") == "created"
    await cluster.lose(A1)
    cluster.wipe(A2)
    await cluster.restart(A2, A3)
    await cluster.until(
        lambda: not any(cluster.nodes[A2].serving.replica.states.fenced), 60, "fenced"
    )
    assert await key.set("a4", "second") == "unavailable"
    await cluster.restart(A1)
    await cluster.until(lambda: not is_on_probation(cluster, A2), 60.0, "a2 is on probation")
    assert await key.set("a4", "third") == "exists"


@simulated(reusing(settings_of(5)))
async def test_rebuilt_replica_gets_its_lost_vote_back(cluster):
    """The acknowledged record is only in hints, and the other voter can't finish the election."""
    key, sloppy = (
        Key(cluster),
        quorums_at_level_one(cluster.settings, DEFAULT_CONSISTENCY._replace(sloppy=True)),
    )
    for sender in ("a4", "a5"):
        key.lose(sender, [Op.MERGE], *OWNERS)
    key.lose("a4", [Op.ACCEPT], A3)
    key.lose(A1, [Op.PREPARE], A2, A3)
    assert await key.set("a4", "first", sloppy, create_only=False) == "created"
    cluster.wipe(A2)
    await cluster.restart(A2)
    key.control(A2)
    key.lose(A2, [Op.PREPARE], A1, A3)
    await cluster.until(lambda: is_on_probation(cluster, A2), 10.0, "a2 is not on probation")
    await cluster.until(lambda: not is_on_probation(cluster, A2), 60.0, "a2 is on probation")
    key.lose(A3, ELECTION, A1)
    assert await key.set(A3, "second") == "exists"
    assert await key.get(A3) == "first"
    await key.release()


@pytest.mark.parametrize("content_bytes", [1, 600_000])
@simulated(settings_of())
async def test_replica_copies_the_highest_votes_of_readable_partitions(cluster, content_bytes):
    """There are more votes than fit in one page, by their number or by their size."""
    ids = [id_of_key(str(number)) for number in range(300 if content_bytes == 1 else 4)]
    partitions = {partition_of(each, cluster.ring.partitions) for each in ids}
    unreadable = partition_of(ids[-1], cluster.ring.partitions)
    proposal = Proposal(Create(bytes(content_bytes), 1, 0, sha256(bytes(content_bytes)).digest()))

    async def vote(node, ballots):
        for document_id, ballot in ballots.items():
            node.replica.votes.put(document_id, Vote(ballot, False, proposal).encode(document_id))

    async def copy(node):
        for partition in partitions:
            node.replica.states.probation.start(partition)
        copied = await node.background.probation_review.vote_copier.copy(A1, partitions)
        votes = {each: node.replica.votes.get(each).ballot for each in node.replica.votes.open}
        return copied, votes, node.replica.promises.get(ids[1])[0]

    await on(cluster, A1, partial(vote, ballots=dict.fromkeys(ids, 5)))
    await on(cluster, A2, partial(vote, ballots={ids[0]: 6, ids[1]: 4}))
    cluster.nodes[A1].serving.replica.states.fenced[unreadable] = True
    expected = {
        each: 5 for each in ids if partition_of(each, cluster.ring.partitions) != unreadable
    }
    assert await on(cluster, A2, copy) == (partitions - {unreadable}, expected | {ids[0]: 6}, 5)


@simulated(FIVE)
async def test_probation_ends_although_a_vote_cannot_be_settled_before(cluster):
    key = Key(cluster)
    key.lose(A1, [Op.PREPARE], A2, A3)
    await key.abandon("a4", "first", voters=[A1])
    cluster.wipe(A2, A3)
    await cluster.restart(A2, A3)
    await key.release(ops=[Op.PREPARE, Op.COMPARE])
    await cluster.until_none(key.voters, 60.0)
    assert await key.get("a5") == "first"


@simulated(reusing(settings_of(4, regions="ab")))
async def test_vote_of_a_global_election_is_not_finished_in_one_region(cluster):
    key = Key(cluster)
    in_b = cluster.owners_in_region("b", key.id)
    await key.abandon("a4", "global", voters=in_b)
    cluster.cut_off("b")
    regional = quorums_at_level_one(cluster.settings)
    assert await key.set(in_b[0], "regional", regional, create_only=False) == "unavailable"
    assert not any(cluster.nodes[node].stored(key.id) for node in in_b)
    await cluster.heal()
    assert await key.set(in_b[0], "later", regional, create_only=False) == "exists"
    assert await key.get(A1) == "global"


@simulated(reusing(settings_of(regions="ab")), seeds=3)
async def test_create_only_put_has_one_winner_in_all_regions(cluster):
    quorums = quorums_at_level_one(cluster.settings, DEFAULT_CONSISTENCY._replace(w=1))
    for number in range(5):
        key, started_s = Key(cluster, f"key {number}"), cluster.now_s()
        racers = (key.set(via, f"{number} {via}", quorums) for via in cluster.machines)
        assert Counter(await asyncio.gather(*racers)) == {"created": 1, "exists": 6}
        assert cluster.now_s() - started_s < 0.7, "the rivals have outbid each other"


@simulated(reusing(settings_of(regions="ab")))
async def test_key_is_free_after_a_cut_between_regions(cluster):
    key = Key(cluster, "key")
    cluster.cut_off("b")
    assert [await key.set(via, via) for via in (A1, "b1")] == ["unavailable"] * 2
    await cluster.heal()
    assert await key.set(A2, "later") == "created"


@simulated(reusing(settings_of(regions="ab")))
async def test_one_take_ends_both_documents_of_a_conflict_between_regions(cluster):
    key, regional = Key(cluster, "key"), quorums_at_level_one(cluster.settings)
    cluster.cut_off("b")
    for via in (A1, "b1"):
        assert await key.set(via, via, regional, create_only=False) == "created"
    await cluster.heal()
    assert await key.take("b1") == A1
    assert await key.set("b1", "next") == "created"
    assert await key.get(A1) == "next"


@pytest.mark.slow
@simulated(settings_of(regions="ab", lifecycle=ending().lifecycle))
async def test_unpurged_delete_from_another_region_removes_a_put_after_its_purge_time(cluster):
    """The cut blocks the purge, and a tombstone wins until it is purged (lifecycle rule 12)."""
    key, regional = Key(cluster, "key"), quorums_at_level_one(cluster.settings)
    cluster.cut_off("b")
    await cluster.delete("b1", key.id, write=2)
    await asyncio.sleep(RETENTION_S + 1)
    assert await key.set(A1, "unaware", regional, create_only=False) == "created"
    await cluster.heal()
    await cluster.until_none(
        lambda: [node for node in OWNERS if not cluster.nodes[node].stored(key.id).tombstone], 10.0
    )
    assert await key.get(A1, regional) is None
    assert await key.set(A1, "too early") == "deleted"
    await purged(cluster, key.id)
    assert await key.set(A1, "next") == "created"


# True outcomes ------------------------------------------------------------------------------------


@simulated(FIVE)
async def test_create_is_rejected_only_for_a_document_that_a_majority_has(cluster):
    key = Key(cluster)
    await key.abandon("a4", "first", voters=(A1, A2), commit_to=[A1])
    key.lose("a5", [Op.PREPARE], A3)
    assert await key.set("a5", "second") == "exists"
    await cluster.lose(A1)
    assert await key.get("a5") == "first"


@simulated(FIVE)
async def test_outcome_is_unknown_once_a_replica_has_voted(cluster):
    key = Key(cluster)
    key.lose("a4", [Op.ACCEPT], A2, A3)
    assert await key.set("a4", "first") == "unknown"
    await key.release()
    await cluster.until_none(key.voters, 5.0)
    assert await key.get("a5") == "first"


@simulated(FIVE)
async def test_nothing_has_changed_if_no_replica_has_voted(cluster):
    key = Key(cluster)
    key.lose("a4", [Op.ACCEPT], *OWNERS)
    assert await key.set("a4", "first") == "unavailable"
    assert await key.set("a5", "second") == "created"


@pytest.mark.parametrize("is_taken", [False, True])
@simulated(FIVE)
async def test_create_that_a_rival_has_finished_does_not_lose_or_repeat(cluster, is_taken):
    key = Key(cluster)
    key.hold("a4", [Op.ACCEPT], A2, A3)
    first = await key.start_set("a4", "first")
    key.lose("a5", [Op.PREPARE], A3)
    assert await key.set("a5", "second") == "exists"
    if is_taken:
        assert await key.take("a5") == "first"
    await key.release()
    assert await first == ("unknown" if is_taken else "created")
    assert await key.get("a5") == (None if is_taken else "first")


@pytest.mark.parametrize(("ttl_s", "outcome"), [(None, "exists"), (60, "unknown")])
@simulated(FIVE)
async def test_loser_is_rejected_only_if_its_vote_cannot_outlast_the_winner(
    cluster, ttl_s, outcome
):
    key = Key(cluster)
    key.hold("a4", [Op.ACCEPT], A1, A2)
    loser = await key.start_set("a4", "loser")
    await cluster.lose(A3)
    assert await key.set("a5", "winner", ttl_s=ttl_s) == "created"
    await key.release()
    assert await loser == outcome


@simulated(FIVE)
async def test_loser_is_not_rejected_for_a_document_that_was_not_elected(cluster):
    """Its own document may have been elected too, and it is the earlier one."""
    key = Key(cluster)
    key.hold("a4", [Op.ACCEPT], A2, A3)
    first = await key.start_set("a4", "first")
    await cluster.create(A2, "second", key=key.name, write=1)
    await asyncio.sleep(STEP_S)
    await key.release()
    assert await first == "unknown"


@simulated(FIVE)
async def test_document_service_does_not_repeat_a_put_as_the_next_generation(cluster):
    key = Key(cluster)
    cluster.loop.network.cut(key.first_node_of_document_service(), DOCS)
    setting = await key.start_set(DOCS, "once")
    assert await key.take("a4") == "once"
    assert await setting == "unknown"
    assert await key.get("a4") is None


@pytest.mark.parametrize(("is_own", "outcome"), [(True, "created"), (False, "unchanged")])
@simulated(FIVE)
async def test_resent_put_is_created_only_if_the_document_is_its_own(cluster, is_own, outcome):
    key = Key(cluster)
    await key.set(A1, "first")
    await key.take(A1)
    if not is_own:
        await key.set(A1, "second", create_only=False)
    cluster.loop.network.cut(key.first_node_of_document_service(), DOCS)
    assert await key.set(DOCS, "second", create_only=False) == outcome


# Deadlines ----------------------------------------------------------------------------------------


@simulated(FIVE)
async def test_pause_after_a_slow_ballot_ends_before_the_deadline(cluster):
    ballot_s, timeout_s = 0.2, 0.22
    for owner in OWNERS:
        cluster.loop.network.latency_s["a4", owner] = (ballot_s, ballot_s)
    key = Key(cluster)
    key.lose("a4", [Op.ACCEPT], *OWNERS)
    for value in "abc":
        started_s = cluster.now_s()
        assert await key.set("a4", value, timeout_s=timeout_s) == "unavailable"
        assert cluster.now_s() - started_s <= timeout_s, "paused beyond the deadline"
        await asyncio.sleep(CLAIM_S)


@simulated(FIVE)
async def test_confirming_a_dead_record_leaves_time_for_the_delete(cluster):
    key, weak, timeout_s = Key(cluster), quorums_at_level_one(cluster.settings), 0.4
    await key.set(A1, "first")
    await cluster.delete_key(A1, key.name, key.quorums)
    await asyncio.sleep(CAUGHT_UP_S)
    cluster.pause(A2, A3)
    started_s = cluster.now_s()
    assert await key.get(A1, weak, timeout_s=timeout_s) is None
    assert cluster.now_s() - started_s < 0.9 * timeout_s, "no time is left"


# Votes that are left over -------------------------------------------------------------------------


@simulated(FIVE)
async def test_replicas_finish_an_abandoned_election(cluster):
    key = Key(cluster)
    await key.abandon("a4", "first", voters=[A1])
    await cluster.until_none(key.voters, 5.0)
    assert await key.get("a5") == "first"


@pytest.mark.slow
@simulated(settings_of(spares=1, **UNREPAIRED))
async def test_layout_change_waits_for_open_votes(cluster):
    document_id = await moving(cluster, RebalancePhase.FILL)
    partition = cluster.ring.partitions * int.from_bytes(document_id[14:]) >> 16
    key = Key(cluster, next(cluster.keys_in(partition)))
    for sender in (A1, "a4"):
        key.lose(sender, [Op.ACCEPT], *OWNERS, "a4")
    assert await key.set(A1, "first") == "unknown"
    await asyncio.sleep(60)
    assert not cluster.rings.layouts["a"].is_stable, "the vote was left behind"
    await key.release()
    await cluster.until(lambda: cluster.rings.layouts["a"].is_stable, 60, "not stable")
    assert await key.get(A2) == "first"


@simulated(FIVE)
async def test_key_that_format_5_has_blocked_gets_generation_1(cluster):
    key = Key(cluster)
    cluster.kill(*OWNERS)
    for owner in OWNERS:
        cluster.nodes[owner].disk.apply({idempotency_vote_key(key.id): bytes(range(16))})
    await cluster.restart(*OWNERS)
    assert await key.set("a4", "later") == "created"
    hidden = Record(Create(b"hidden", 1, 0, bytes(32), bytes(range(16))))
    assert cluster.nodes[A1].serving.replica.merge_verified(key.id, encode(key.id, hidden))
    assert await key.get(A1) == "later"


# Reuse --------------------------------------------------------------------------------------------


@simulated(settings_of(5))
async def test_only_an_expired_key_is_reusable_by_default(cluster):
    expiring, taken = Key(cluster, "expiring"), Key(cluster, "taken")
    for key in (expiring, taken):
        assert await key.set(A1, f"first {key.name}", ttl_s=10) == "created"
    assert await taken.take(A2) == "first taken"
    await asyncio.sleep(15)
    with pytest.raises(IdempotencyKeyDeleted):
        await cluster.create(A1, "posted", key="expiring", write=2)
    assert await expiring.set(A2, "second") == "created"
    assert await taken.set(A2, "third") == "deleted"


@simulated(FIVE)
async def test_key_is_free_once_reads_find_it_expired_after_a_jump_of_all_clocks(cluster):
    """A paused virtual machine looks the same, and must not block its keys for hours."""
    key, started_s = Key(cluster), cluster.now_s()
    await key.set(A1, "first", ttl_s=3600)
    jump(cluster, 2 * HOUR_S)
    await asyncio.sleep(NOTICED_S)
    assert await key.get(A1) is None
    assert await key.set(A1, "second") == "created"
    cluster.watch.wrong_clocks += [(name, started_s, cluster.now_s()) for name in cluster.machines]


@simulated(FIVE)
async def test_take_does_not_erase_a_document_that_a_fast_clock_has_hidden_from_it(cluster):
    key, session = Key(cluster), SimSession()
    await key.set(A1, "first", ttl_s=3600)
    started_s = cluster.now_s()
    jump(cluster, 2 * HOUR_S)
    await asyncio.sleep(NOTICED_S)
    assert await key.get(A1, session=session) is None
    jump(cluster, -2 * HOUR_S)
    cluster.watch.wrong_clocks.append((A1, started_s, cluster.now_s()))
    await asyncio.sleep(NOTICED_S)
    assert await key.take(A1, session=session) is None
    assert await key.take(A1) == "first"


@simulated(FIVE, seeds=2)
async def test_key_is_set_and_removed_many_times_in_one_session(cluster):
    key, quorums, session = Key(cluster), quorums_at_level_one(cluster.settings), SimSession()
    for number, via in enumerate([*cluster.machines] * 2):
        assert await key.set(via, str(number), quorums, session=session) == "created"
        assert await key.get(A1, quorums, session=session) == str(number)
        if number % 2:
            assert await key.take(via, session=session) == str(number)
        else:
            await cluster.delete_key(via, key.name, quorums, session=session)
        assert await key.get(A2, quorums, session=session) is None


@simulated(FIVE)
async def test_replica_that_missed_a_generation_does_not_hide_it(cluster):
    key, session = Key(cluster), SimSession()
    await key.set("a4", "first")
    assert await key.take("a4", session=session) == "first"
    for sender in cluster.nodes:
        key.lose(sender, ELECTION, A1)
    assert await key.set("a4", "second") == "created"
    key.lose(A1, [Op.MERGE], A2, A3)
    await cluster.lose(A3)
    assert await key.take(A1) == "second"
    await cluster.restart(A3)
    assert await key.set("a4", "third") == "created"
    assert await key.get(A1, quorums_at_level_one(cluster.settings)) == "third"
    assert await key.get(A2, session=session) == "third"


@simulated(FIVE)
async def test_slow_replica_does_not_hide_the_successor_of_what_a_session_saw_expire(cluster):
    key, session = Key(cluster), SimSession()
    for name, machine in cluster.nodes.items():
        machine.clock.jump((-1 if name == A1 else 0) - machine.clock.ahead_s)
    await asyncio.sleep(5)
    await key.set("a4", "first", ttl_s=2)
    await asyncio.sleep(2.2)
    for sender in cluster.nodes:
        key.lose(sender, ELECTION, A1)
    assert await key.get(A2, session=session) is None
    assert await key.set("a4", "second") == "created"
    assert await key.get(A1, quorums_at_level_one(cluster.settings), session=session) == "second"


@simulated(reusing(ending(hints=HintSettings(total_bytes_max=0))))
async def test_old_document_stays_deleted_after_its_successor_has_expired(cluster):
    key = Key(cluster, "key")
    await key.set(A1, "first")
    await cluster.until(lambda: cluster.nodes[A3].stored(key.id) is not None, 5.0, "not on a3")
    await cluster.lose(A3)
    assert await key.take(A1) == "first"
    assert await key.set(A1, "second", ttl_s=1) == "created"
    await cluster.until(
        lambda: not any((cluster.nodes[n].stored(key.id) or Record()).create for n in (A1, A2)),
        15.0,
        "not swept",
    )
    await cluster.restart(A3)
    key.lose(A1, [Op.FETCH], A2)
    assert await key.get(A1) is None
    assert await key.set(A3, "third") == "created"


@simulated(reusing(settings_of()))
async def test_late_generation_costs_no_more_than_an_early_one(cluster):
    key, sent, numbers = Key(cluster, "key"), [], count()
    for op in (*ELECTION, Op.RESERVE, Op.CONSUME, Op.FETCH):
        intercept(cluster, A1, op, lambda send, peer, op=op: (sent.append((op, peer)), send()))

    async def cost_after(rounds):
        """Return the last round's requests, and the number and sizes of the rows that stay."""
        for number in islice(numbers, rounds):
            await asyncio.sleep(STEP_S)
            sent.clear()
            assert await key.set(A1, f"{number:03}") == "created"
            # A replica that lacks the document would move the take off its fast path.
            await asyncio.sleep(STEP_S)
            assert await key.take(A1) == f"{number:03}"
        await asyncio.sleep(STEP_S)
        return Counter(sent), Counter(
            (owner, row_key[:1], len(value))
            for owner in OWNERS
            for row_key, value in cluster.nodes[owner].disk.values.items()
            # Every write extends this log, until the next snapshot of the Merkle trees.
            if not row_key.startswith(MERKLE_LEAF_CHANGES_PREFIX)
        )

    await asyncio.sleep(CAUGHT_UP_S)
    assert await cost_after(3) == await cost_after(30)


@simulated(FIVE)
async def test_operator_sees_the_generation_on_each_replica(cluster):
    key = Key(cluster)
    await asyncio.sleep(CAUGHT_UP_S)
    await key.set(A1, "first")
    await key.take(A1)
    key.lose(A1, ELECTION, A3)
    await key.set(A1, "second")
    view = await on(cluster, "a4", lambda node: report_document_replicas(node, "", key.id))
    remarks = {row[0]: row[-1] for row in replicas_table(view).rows}
    assert remarks == {A1: "generation 1", A2: "generation 1", A3: ""}


# Purges -------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("misses_commit", [False, True])
@simulated(ending(hints=HintSettings(total_bytes_max=0)))
async def test_tombstone_of_format_5_does_not_hide_the_next_document(cluster, misses_commit):
    key = Key(cluster, "key")
    await cluster.create(A1, "first", key=key.name, write=3)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Tombstone, "deleting", lambda unnamed, _: unnamed)
        await cluster.delete(A1, key.id, write=3)
    assert not cluster.nodes[A2].stored(key.id).tombstone.is_named

    async def stall():
        return RunOutcome.IDLE

    cluster.nodes[A2].serving.background.sweep.run_once = stall
    await cluster.until(lambda: holders(cluster, key.id) == [A2], 60.0, "not purged")
    key.lose(A1, ELECTION if misses_commit else [Op.PREPARE, Op.ACCEPT_FIRST], A2)
    assert await key.set(A1, "second") == "created"
    await asyncio.sleep(STEP_S)
    if not misses_commit:
        assert cluster.nodes[A2].stored(key.id).tombstone is None, "stored as deleted"
    await cluster.lose(A3)
    assert await key.get(A2) == "second"
    assert await key.take(A2) == "second"


@pytest.mark.slow
@pytest.mark.parametrize("via", [A1, DOCS])
@pytest.mark.parametrize("ttl_s", [None, 1])
@simulated(ending())
async def test_session_of_a_rejected_create_does_not_hide_the_next_document(cluster, via, ttl_s):
    create = partial(cluster.create, via, "same", key="key", ttl_s=ttl_s, write=3)
    first, rejected = await create(), SimSession()
    if ttl_s is None:
        await cluster.delete(A1, first.document_id, write=3)
    await asyncio.sleep(2)
    while len(holders(cluster, first.document_id)) == len(OWNERS):
        with pytest.raises(IdempotencyKeyDeleted):
            await create(session=(rejected := SimSession()))
        await asyncio.sleep(0.5)
    await cluster.until_none(lambda: holders(cluster, first.document_id), 5.0)
    key = Key(cluster, "key")
    assert await key.set(A2, "next") == "created"
    assert await key.get(via, session=rejected) == "next"


@pytest.mark.parametrize("via", [A1, DOCS])
@simulated(FIVE)
async def test_session_of_a_rejected_create_hides_the_deleted_generation(cluster, via):
    key, session, weak = Key(cluster), SimSession(), quorums_at_level_one(cluster.settings)
    stale = A2 if key.first_node_of_document_service() == A3 else A3
    await key.set(A1, "first")
    await key.take(A1)
    await key.set(A1, "second")
    await asyncio.sleep(CAUGHT_UP_S)
    key.lose(A1, [Op.MERGE, Op.CONSUME, Op.CONSUME_ALL], stale)
    assert await key.take(A1) == "second"
    with pytest.raises(IdempotencyKeyDeleted):
        await cluster.create(via, "third", key=key.name, session=session)
    assert await key.get(stale, weak) == "second"
    assert await key.get(stale, weak, session=session) is None
