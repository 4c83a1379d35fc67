"""Elections with failing peers, late ballots, votes of format 5, and votes that are copied."""

import asyncio
from hashlib import sha256
from itertools import islice

import pytest
from msgspec.structs import replace

from kvnode.coordinator.ballot import Ballot
from kvnode.errors import Unavailable
from kvnode.model.generations import Proposal
from kvnode.model.record import Create, Record
from kvnode.replica.votes import Vote
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import ListVotes
from kvnode.storage import commit
from kvnode.storage.keys import idempotency_vote_key
from kvnode.store import WriteOptions
from kvnode.topology.ids import partition_of
from kvnode.topology.settings import DocumentSettings
from tests.simulation.clients import id_of_key
from tests.simulation.run import simulated
from tests.simulation.support.elections import A1, A2, A3, ELECTION, FIVE, STEP_S, Key
from tests.simulation.support.interception import intercept
from tests.simulation.support.nodes import is_on_probation, on


def receivers_of(cluster, sender, op):
    """Return a list that collects the receivers of a node's requests."""
    receivers = []
    intercept(cluster, sender, op, lambda send, peer: (receivers.append(peer), send()))
    return receivers


async def start_probation_of_a1(cluster, key):
    async def start(node):
        node.replica.states.probation.start(partition_of(key.id, cluster.ring.partitions))

    await on(cluster, A1, start)


def document_of(size):
    checksum = sha256(bytes(size)).digest()
    return Create(bytes(size), 1, 0, checksum, checksum[:16])


@simulated(FIVE)
async def test_full_election_starts_at_once_if_both_peers_fail_on_the_fast_path(cluster):
    key, started_s = Key(cluster), cluster.now_s()
    key.lose(A1, [Op.ACCEPT_FIRST], A2, A3)
    assert await key.set(A1, "first") == "created"
    assert cluster.now_s() - started_s < STEP_S


@simulated(FIVE)
async def test_fast_path_avoids_the_peer_that_was_slow_last_time(cluster):
    partition = partition_of(Key(cluster).id, cluster.ring.partitions)
    receivers = []

    def ignore_first_peer(send, peer):
        receivers.append(peer)
        if peer != receivers[0]:
            send()

    intercept(cluster, A1, Op.ACCEPT_FIRST, ignore_first_peer)
    for name in islice(cluster.keys_in(partition), 2):
        await cluster.create(A1, name, key=name, write=2)
    assert receivers[0] != receivers[1] == receivers[2]


@simulated(FIVE)
async def test_ballot_after_its_deadline_does_not_outbid_its_rivals(cluster):
    key, receivers = Key(cluster), receivers_of(cluster, A1, Op.PREPARE)

    async def prepare(node):
        ballot = Ballot(node.coordinator.context, key.id, node.clock.monotonic_s(), is_global=False)
        with pytest.raises(Unavailable):
            await ballot.prepare(0, awaits_all=False)

    await on(cluster, A1, prepare)
    assert receivers == []


@pytest.mark.parametrize(("size", "is_forwarded"), [(1, True), (90_000, False)])
@simulated(replace(FIVE, documents=DocumentSettings(content_bytes_max=90_000)))
async def test_only_small_documents_are_forwarded_to_a_replica(cluster, size, is_forwarded):
    key, receivers = Key(cluster), receivers_of(cluster, "a4", Op.CREATE_ALL)
    await cluster.create("a4", "x" * size, key=key.name, write=2)
    assert bool(receivers) == is_forwarded


@simulated(FIVE)
async def test_replica_on_probation_settles_a_vote_that_no_other_replica_has(cluster):
    key = Key(cluster)
    key.lose(A1, [Op.PREPARE, Op.VOTES], A2, A3)
    await key.abandon("a4", "first", voters=[A1])
    await start_probation_of_a1(cluster, key)
    await key.release(ops=[Op.PREPARE])
    await cluster.until_none(key.voters, 5.0)
    assert is_on_probation(cluster, A1)
    assert await key.get("a5") == "first"


@simulated(FIVE)
async def test_each_create_of_a_forwarded_batch_gets_its_own_result(cluster):
    partition = partition_of(Key(cluster).id, cluster.ring.partitions)
    ids = map(id_of_key, islice(cluster.keys_in(partition), 3))
    records = [(document_id, Record(document_of(size))) for size, document_id in enumerate(ids, 1)]
    options = WriteOptions(2, False, has_idempotency_key=True)

    async def create(node):
        return await node.coordinator.create(records, options, node.clock.monotonic_s() + 5)

    results = await on(cluster, "a4", create)
    assert [len(result.record.create.content) for result in results] == [1, 2, 3]


@simulated(FIVE)
async def test_fast_path_learns_to_wait_for_peers_that_are_always_slow(cluster):
    partition = partition_of(Key(cluster).id, cluster.ring.partitions)
    intercept(cluster, A1, Op.ACCEPT_FIRST, lambda send, _: cluster.loop.call_later(0.05, send))
    receivers, counts = receivers_of(cluster, A1, Op.ACCEPT_FIRST), []
    for name in islice(cluster.keys_in(partition), 80):
        await cluster.create(A1, name, key=name, write=2)
        counts.append(len(receivers))
        receivers.clear()
    assert (counts[0], counts[-1]) == (2, 1)


@simulated(FIVE)
async def test_failed_election_reports_why_the_coordinators_own_replica_did_not_vote(cluster):
    key = Key(cluster)
    key.lose(A1, ELECTION, A3)
    await start_probation_of_a1(cluster, key)
    with pytest.raises(Unavailable, match=r"a1: .*probation"):
        await cluster.create(A1, "first", key=key.name, write=2)


@simulated(FIVE)
async def test_request_does_not_propose_a_document_again_that_was_elected_and_taken(cluster):
    key = Key(cluster)
    key.hold("a4", [Op.ACCEPT], A2, A3)
    request = await key.start_set("a4", "first")
    key.lose("a5", [Op.PREPARE], A3)
    assert await key.set("a5", "second") == "exists"
    assert await key.take("a5") == "first"
    receivers = receivers_of(cluster, "a4", Op.ACCEPT)
    await key.release()
    assert (await request, receivers) == ("unknown", [])


# A vote of format 5 that only one replica has -----------------------------------------------------


async def key_with_old_vote_on_a1(cluster):
    """Return a key for which a4 proposes generation 1, because its majority includes a1."""
    key = Key(cluster)
    cluster.kill(A1)
    cluster.nodes[A1].disk.apply({idempotency_vote_key(key.id): bytes(range(16))})
    await cluster.restart(A1)
    await asyncio.sleep(cluster.settings.http.request_timeout_ms / 1000 + 2)
    key.control(A1)
    key.lose("a4", [Op.PREPARE], A3)
    return key


@simulated(FIVE)
async def test_request_repeats_its_undecided_proposal_to_another_majority(cluster):
    key = await key_with_old_vote_on_a1(cluster)
    key.hold("a4", [Op.ACCEPT], A1)
    key.lose("a4", [Op.ACCEPT], A2, A3)
    request = await key.start_set("a4", "first", STEP_S)
    await key.release(ops=[Op.PREPARE])
    key.lose("a4", [Op.PREPARE], A1)
    await key.release(ops=[Op.ACCEPT])
    assert await request == "created"
    await asyncio.sleep(STEP_S)
    assert cluster.nodes[A2].stored(key.id).generation == 1


@simulated(FIVE)
async def test_abandoned_generation_1_does_not_replace_an_acknowledged_generation_0(cluster):
    key = await key_with_old_vote_on_a1(cluster)
    key.lose(A1, [Op.PREPARE], A2, A3)
    await key.abandon("a4", "abandoned", voters=[A1])
    key.lose("a5", ELECTION, A1)
    assert await key.set("a5", "acknowledged") == "created"
    assert key.voters() == [A1]
    await key.release()
    await cluster.until_none(key.voters, 5.0)
    assert await key.get("a5") == "acknowledged"


# Copying votes ------------------------------------------------------------------------------------


async def copy_votes(cluster, sizes):
    """Have a2 copy a1's votes. Returns whether it reports success, and how many it has."""
    ids = sorted(map(id_of_key, islice(cluster.keys_in(0), len(sizes))))

    async def vote(node):
        for document_id, size in zip(ids, sizes, strict=True):
            encoded = Vote(5, False, Proposal(document_of(size))).encode(document_id)
            node.replica.votes.put(document_id, encoded)

    async def copy(node):
        node.replica.states.probation.start(0)
        copier = node.background.probation_review.vote_copier
        return await asyncio.wait_for(copier.copy(A1, [0]), 1) == {0}, len(node.replica.votes.open)

    await on(cluster, A1, vote)
    return await on(cluster, A2, copy)


@simulated()
async def test_small_vote_does_not_overtake_a_large_vote_that_needs_the_next_page(cluster):
    assert await copy_votes(cluster, [600_000, 600_000, 1]) == (True, 3)


@simulated()
async def test_overloaded_replica_copies_votes_later(cluster, monkeypatch):
    monkeypatch.setattr(commit, "PENDING_BYTES_MAX", -1)
    assert await copy_votes(cluster, [1]) == (False, 0)


@simulated()
async def test_copying_fails_if_the_peer_repeats_a_page(cluster):
    transport = cluster.nodes[A2].serving.transport
    request = transport.request

    def without_cursor(peer, op, deadline_s, fields, *rest):
        request(
            peer,
            op,
            deadline_s,
            ListVotes(fields.partitions, b"") if op is Op.VOTES else fields,
            *rest,
        )

    transport.request = without_cursor
    assert await copy_votes(cluster, [1]) == (False, 1)
