"""Checks that no key and no document stays unusable after the faults have ended.

Rules
-----
I36  Every key that a client has used can be read or set, unless a delete holds it
     (``checker.generations``). Every live document can be taken. Replicas settle all their votes
     without the help of a request.
I98  Deletes, takes and erasures work while no node's key files can grow, even after crashes.

The probes are ordinary requests, so the history records them and the other checks apply to them.
They set free keys and take all documents, so they come last.
"""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import batched, cycle

from docservice.operations.keys import redis_quorums
from docservice.outcomes import DocumentDeleted, DocumentNotFound
from kvnode.errors import IdempotencyKeyDeleted, StoreError
from kvnode.model.record import Status
from kvnode.node import DISK_CHECK_INTERVAL_S
from kvnode.replica.reservations import TAKE_TIMEOUT_MAX_S
from kvnode.storage.keys import KEY_VOTE_PREFIX, document_id_of, record_key
from kvnode.topology.ids import is_secret_id
from tests.simulation.atlas import readable
from tests.simulation.checker.history import Kind, NoAnswer, Violation
from tests.simulation.cluster import DOCS
from tests.simulation.invariants import BOUNDS
from tests.simulation.ports import START_MS

#: Rebuilt replicas may vote again by then.
_PROBATION_S = 60.0
#: Votes that have lost their coordinator are settled by then.
_SETTLED_S = 20.0
#: How long a failing probe is repeated. An interrupted take has lost its reservations by then.
_RETRIED_S = TAKE_TIMEOUT_MAX_S + 1.0
_PAUSE_S = 1.0
#: A follower that has just started may stand by for 20 s before its verdict.
_VERDICT_S = 60.0
_CRASHES_WHILE_FULL = (0, 1, 2, 5)
#: The key of erased content is destroyed by then, even on a replica that has missed the request.
_DESTROYED_S = 30.0
_CONCURRENT_PROBES_MAX = 100


async def probe(cluster):
    """Use every key and take every live document, and record a violation for each that fails."""
    if cluster.erasers is not None:
        await cluster.erasers.finish()
    await probation_ended(cluster)
    await cluster.until_none(lambda: _open_votes(cluster), _SETTLED_S)
    vias = cycle([*cluster.rings.nodes, DOCS])

    async def use(key):
        via = next(vias)
        quorums = redis_quorums(cluster.machines[via].settings_in_effect)
        read = await _attempt(cluster, cluster.get(via, key, quorums))
        if read.acknowledged:
            return read
        return await _attempt(cluster, cluster.put(via, key, f"{key}, in the end", quorums))

    async def take(document_id):
        return await _attempt(cluster, cluster.take(next(vias), document_id))

    keys = dict.fromkeys(op.key for op in cluster.history if op.key is not None)
    await _insist_on_all(cluster, use, keys)
    live = [each for each in cluster.watch.commits if Status.ACTIVE in _statuses(cluster, each)]
    documents = [document_id for document_id in live if not is_secret_id(document_id)]
    await _insist_on_all(cluster, take, documents)


async def _insist_on_all(cluster, attempt, subjects):
    # Clients go on while regions change, and leave more than the nodes can elect within a deadline.
    is_long = cluster.features & {"adding", "retiring"}
    for batch in batched(subjects, _CONCURRENT_PROBES_MAX, strict=False) if is_long else [subjects]:
        await asyncio.gather(*(_insist(cluster, attempt, subject) for subject in batch))


async def probation_ended(cluster):
    """Wait until every rebuilt replica may vote again."""
    await cluster.until_none(lambda: _on_probation(cluster), _PROBATION_S)


async def probe_full_disks(cluster, plan):
    crashes = cluster.loop.stream("crashes on full disks").choice(_CRASHES_WHILE_FULL)
    if plan.line("q").admits("all disks are full", cluster.now_s()):
        await remove_from_full_disks(cluster, crashes)


async def fill_all_disks(cluster, crashes):
    """Keep all key files from growing. Each crash leaves its spare keys behind in their slots."""
    cluster.note("all disks are full")
    for machine in cluster.nodes.values():
        machine.disk.key_files.is_full = machine.space.is_low_on_space = True
    for _ in range(crashes):
        cluster.power_off(*cluster.rings.nodes)
        await cluster.restart(*cluster.rings.nodes)


async def remove_from_full_disks(cluster, crashes):
    """Fill all disks, remove a document in each way, and free the disks again (I98)."""
    chance, members = cluster.loop.stream("probe of full disks"), [*cluster.rings.nodes]
    removals = (cluster.delete, partial(cluster.delete, erase=True), cluster.take)
    created = [
        await cluster.create(members[0], f"removed from full disks, {number}", write=3)
        for number in range(len(removals))
    ]
    await fill_all_disks(cluster, crashes)
    await cluster.until_none(
        lambda: [
            f"I98: {one.name} waits for its follower"
            for one in cluster.alive()
            if one.serving.replica.states.closed_reason()
        ],
        _VERDICT_S,
    )
    for number, (remove, one) in enumerate(zip(removals, created, strict=True)):
        row, disks = record_key(one.document_id), [cluster.nodes[name].disk for name in members]
        keys = [(disk, key) for disk in disks if (key := disk.key_of(row))]

        def found(keys=keys):
            return [disk.name for disk, key in keys if disk.key_files.has_key(key)]

        def attempt(document_id, remove=remove):
            return _attempt(cluster, remove(chance.choice(members), document_id))

        assert found(), "the search does not find the keys of a live document"
        await _insist(cluster, attempt, one.document_id, "I98")
        if number:
            await cluster.until(
                lambda: not found(), _DESTROYED_S, lambda: f"I98: {found()} keep erased content"
            )
        cluster.met["full disk: document removed"] += 1
    for machine in cluster.nodes.values():
        machine.disk.key_files.is_full = machine.space.is_low_on_space = False
    await cluster.until_none(
        lambda: [
            f"I98: {one.name} stays full" for one in cluster.alive() if one.serving.replica.disk_low
        ],
        2 * DISK_CHECK_INTERVAL_S,
    )


def is_stuck(operation, statuses):
    """Whether a probe failed without a valid reason.

    Args:
        statuses: The status of each record that the document's owners have.
    """
    if operation.acknowledged:
        return False
    has_ended = Status.DELETED in statuses
    if operation.kind is Kind.CREATE:
        return not (has_ended and isinstance(operation.answer, IdempotencyKeyDeleted))
    is_gone = isinstance(operation.answer, DocumentDeleted | DocumentNotFound)
    return not (is_gone and (has_ended or not statuses))


async def _insist(cluster, attempt, subject, invariant="I36"):
    give_up_s = cluster.now_s() + _RETRIED_S
    while True:
        operation = await attempt(subject)
        if not is_stuck(operation, _statuses(cluster, operation.document_id)):
            return
        if operation.invoked_s >= give_up_s:
            cluster.watch.violations += _judge_stuck(cluster, operation, invariant)
            return
        await asyncio.sleep(_PAUSE_S)


def _judge_stuck(cluster, operation, invariant):
    reason = str(operation.answer)
    if operation.kind is Kind.CREATE and "that erasure" in reason:
        return cluster.erasers.receipts.judge_blocked(operation.content, reason)
    what = f"still fails after {_RETRIED_S:g} s without a fault"
    return [Violation.of(invariant, what, operation)]


async def _attempt(cluster, request):
    """Send a request, and return its operation, which the history gets before the first wait."""
    number = len(cluster.history)
    with suppress(StoreError, NoAnswer):
        await request
    return cluster.history[number]


def _statuses(cluster, document_id):
    """Return the status of each owner's record, by the fastest clock."""
    now_ms = START_MS + 1000 * (cluster.now_s() + BOUNDS.clock_error_s)
    disks = [cluster.nodes[owner].disk for owner in cluster.owners(document_id)]
    records = [readable(document_id, disk.values.get(record_key(document_id))) for disk in disks]
    return [record.status(now_ms) for record in records if record is not None]


def _open_votes(cluster):
    return [
        f"I36: {machine.name} has a vote for {document_id_of(key).hex()}"
        for machine in cluster.nodes.values()
        for key in machine.disk.values
        if key.startswith(KEY_VOTE_PREFIX)
    ]


def _on_probation(cluster):
    return [
        f"{machine.name} is on probation"
        for machine in cluster.alive()
        if machine.serving.replica.states.probation.started_at_s
    ]
