"""Waits until replicas agree, and reports the differences if they don't."""

import asyncio
import contextlib
from itertools import islice

from docservice.outcomes import DocumentDeleted, DocumentNotFound
from kvnode.admin import health
from kvnode.errors import Unavailable
from kvnode.model.codec import lifetime_of
from kvnode.model.record import Status
from kvnode.replica.hashtree import MerkleForest
from kvnode.replica.quarantine import QuarantineState
from kvnode.storage.keys import RECORD_PREFIX, document_id_of, record_key
from kvnode.topology.ids import is_secret_id
from tests.simulation.atlas import readable
from tests.simulation.checker.checks import Violation, judge_converged
from tests.simulation.erasure_marks import revealing_leaves
from tests.simulation.invariants import describe
from tests.simulation.key_faults import PUT_ASIDE
from tests.simulation.ports import START_MS

#: Hints are delivered by then, even if faults have left long pauses between attempts.
_DELIVERED_S = 120.0
#: Anti-entropy has repaired everything by then, and a scrub has found all damage.
_LEVEL_S = 150.0
#: Both ends of a connection have got a reset by then.
_RESET_HEARD_S = 1.0
#: How long a purge may take beyond the retention of deletions.
_PURGED_S = 40.0
_READ_AGAIN = 5
#: How often all disks are searched.
_LOOK_S = 0.25
#: How many of the leftovers are shown.
_SHOWN = 5


async def settle(cluster, within_s=10.0):
    """Wait until no hints remain, and all replicas of every document are equal."""

    def unsettled():
        return hints(cluster) + unshipped(cluster) + differences(cluster)

    await cluster.until_none(unsettled, within_s)


async def converge(cluster):
    """Deliver all hints, read every document through each of its owners, and wait.

    This needs no anti-entropy: while owners differ, a read asks them all. Then everything that was
    acknowledged must be on every owner.
    """
    await cluster.until_none(lambda: hints(cluster), _DELIVERED_S)
    for document_id in list(cluster.watch.commits):
        for owner in cluster.owners(document_id):
            # An expired document may have left every disk. The checker judges each response.
            with contextlib.suppress(DocumentDeleted, DocumentNotFound):
                if difference(cluster, document_id) or _is_partly_erased(cluster, document_id):
                    await _read_from_all(cluster, owner, document_id)
                else:
                    await cluster.read(owner, document_id)
    await settle(cluster)
    # A late erasure may be followed by a create, which must not be judged while it is in flight.
    await cluster.until_none(
        lambda: wrong_books(cluster) or old_digests(cluster) or differences(cluster), _LEVEL_S
    )
    _judge(cluster)


def _is_partly_erased(cluster, document_id):
    held = [cluster.nodes[name].stored(document_id) for name in cluster.owners(document_id)]
    return len({record.tombstone.erased for record in held if record and record.tombstone}) > 1


async def delivered(cluster):
    """Wait until no write is in flight and no hints remain, and check that all replicas are equal.

    This needs neither read repair nor anti-entropy, if there was room for every hint, and if every
    coordinator has lived to keep its own. The exception is a keyed create that failed with an
    unknown outcome. A peer may have stored it in a fast election, but a coordinator that has not
    learned in time that the body won keeps no hint for it. A read must repair such a document.
    """
    await cluster.until_none(lambda: hints(cluster) or _writes_in_flight(cluster), _DELIVERED_S)
    stranded = [key for key in cluster.watch.commits if _is_stranded_keyed_create(cluster, key)]
    for document_id in stranded:
        with contextlib.suppress(DocumentDeleted, DocumentNotFound):
            await _read_from_all(cluster, cluster.owners(document_id)[0], document_id)
    await cluster.until_none(lambda: [key for key in stranded if difference(cluster, key)], 10.0)
    assert differences(cluster) == [], differences(cluster)
    _judge(cluster)


def _writes_in_flight(cluster):
    """Writes that some replica has yet to acknowledge, and for which no hint is stored yet."""
    return [
        f"{machine.name} coordinates {count} writes"
        for machine in cluster.alive()
        if (count := len(machine.serving.coordinator.context.write_timers))
    ]


def _is_stranded_keyed_create(cluster, document_id):
    """Whether some owners lack a keyed create that was never acknowledged."""
    held = difference(cluster, document_id)
    if not held or document_id in cluster.watch.acknowledged_ids:
        return False
    creates = [seen for seen in held.values() if seen != "absent"]
    return all(seen != "deleted" and any(seen.fingerprint) for seen in creates)


async def _read_from_all(cluster, via, document_id):
    """Read at R = N. Retry once if a connection reset in flight breaks the first attempt."""
    try:
        await cluster.read(via, document_id, read=3, sloppy=False)
    except Unavailable:
        await asyncio.sleep(_RESET_HEARD_S)
        await cluster.ready()
        await cluster.read(via, document_id, read=3, sloppy=False)


async def level(cluster):
    """Wait until all replicas are equal, without the help of read repair."""

    def missing():
        undecided = fenced(cluster) + hints(cluster) + stale(cluster) + unshipped(cluster)
        corrupt = damage(cluster) + lost_keys(cluster)
        return (
            undecided + corrupt + unlevel(cluster) or wrong_books(cluster) or old_digests(cluster)
        )

    await cluster.until_none(missing, _LEVEL_S, _LOOK_S)
    _judge(cluster)


async def ended(cluster):
    """Wait until all deleted and expired documents have left every disk. None may reappear."""
    lifecycle = cluster.settings.lifecycle
    within_s = (
        lifecycle.tombstone_retention_s
        + lifecycle.purge_bucket_s
        + 2 * lifecycle.clock_skew_max_s
        + _PURGED_S
    )

    def left():
        vetoes = [str(one.serving.background.purge.vetoes) for one in cluster.alive()]
        waiting = list(islice(not_gone(cluster), _SHOWN)) + unlevel(cluster)
        waiting = waiting or wrong_books(cluster)
        return waiting + vetoes if waiting else []

    await cluster.until_none(left, within_s, _LOOK_S)
    purged = [each for each in cluster.watch.purged if each not in cluster.reused_ids]
    # No founder's file has a spare node of an added region, so the founders reject its queries.
    strangers = {*cluster.nodes} - {*cluster.rings.nodes} if "adding" in cluster.features else ()
    for document_id in [each for each in purged if not is_secret_id(each)][:_READ_AGAIN]:
        for via in (name for name in cluster.machines if name not in strangers):
            try:
                await cluster.read(via, document_id, read=2)
            except DocumentNotFound:
                continue
            except DocumentDeleted:
                if not cluster.watch.is_erased_again(document_id):
                    raise
    _judge(cluster)


def _judge(cluster):
    """Check the whole history and every node's counts and hash trees, once replicas agree."""
    watch = cluster.watch

    def stored(document_id):
        disks = [cluster.nodes[owner].disk for owner in cluster.owners(document_id)]
        held = [readable(document_id, one.values.get(record_key(document_id))) for one in disks]
        # An owner may be about to purge a record that another one never had.
        for disk, record in zip(disks, held, strict=True):
            if record is not None:
                over = watch.is_purged(disk, document_id, record)
                held = [one or (record if over else None) for one in held]
        return held

    watch.violations += judge_converged(cluster.operations(), stored, watch, cluster.loop.time())
    for name, since_s in watch.undoubted.items():
        # A partition that is unfenced before the next commit never reaches the disk as fenced.
        if any(line.at_s > since_s for line in cluster.nodes[name].events("node.fenced")):
            continue
        watch.violations.append(Violation("I22", f"nobody doubts the disk of {name}"))


def wrong_books(cluster):
    """Nodes whose counts or hash trees don't match their disk."""
    found = []
    for machine in cluster.nodes.values():
        records = machine.serving.replica.records
        counted, there = records.count, machine.disk.record_count()
        if counted != there:
            found.append(f"{machine.name} counts {counted} records and has {there}")
        rebuilt = forest_of(machine, records.forest)
        if rebuilt.total_digest != records.forest.total_digest or differing(
            rebuilt, records.forest
        ):
            wrong = differing(rebuilt, records.forest)
            found.append(f"{machine.name}'s trees are wrong, in partitions {wrong}")
    return found


def old_digests(cluster):
    """Nodes that store a Merkle digest of content which they have dropped."""
    return [
        f"I39: {machine.name} has digests of erased content in leaves {leaves}"
        for machine in cluster.nodes.values()
        if (leaves := revealing_leaves(machine.disk))
    ]


def damage(cluster):
    """List the corrupt records of which another replica has a copy."""
    return [
        f"{machine.name} has {key.hex()} damaged"
        for machine in cluster.nodes.values()
        for key, encoded in machine.disk.values.items()
        if key.startswith(RECORD_PREFIX)
        and readable(document_id_of(key), encoded) is None
        and sum(key in other.disk.values for other in cluster.nodes.values()) > 1
    ]


def lost_keys(cluster):
    """List the rows that lack their key, and the nodes that have yet to notice such a fault."""
    found = []
    for name, machine in cluster.nodes.items():
        if machine.disk.damaged_key_pages:
            found += [f"{name} has no key for {key!r}" for key in machine.disk.rows_without_key()]
        if machine.on_next_start is not None:
            found.append(f"{name} has yet to compare its key files with its tables")
    return found


async def sealed(cluster):
    """Wait until every row with content is sealed, and has its key (I49)."""

    def problems():
        found = []
        for machine in cluster.alive():
            disk, name, ring = machine.disk, machine.name, machine.engine.key_ring
            found += [f"I49: {name} has no key for {key!r}" for key in disk.rows_without_key()]
            if ring is None:
                continue
            found += [f"{name} has not sealed {key!r}" for key in disk.unsealed_rows()[:_SHOWN]]
            found += [f"{name} has the broken key page {page}" for page in ring.file.broken_pages]
            if machine.serving.background.sealing.progress is not None:
                found.append(f"{name} is still sealing")
        return found

    await cluster.until_none(problems, _LEVEL_S, _LOOK_S)
    machines = *cluster.nodes.values(), *cluster.retired.values()
    put_aside = [reason for machine in machines for reason in machine.put_aside]
    assert len(put_aside) == cluster.met[PUT_ASIDE], f"I49: databases are lost: {put_aside}"


def forest_of(machine, like):
    """Rebuild the hash trees from the contents of a disk."""
    forest = MerkleForest(like.partitions, like.bucket_ms)
    for key, encoded in machine.disk.values.items():
        if key.startswith(RECORD_PREFIX) and readable(document_id_of(key), encoded) is not None:
            forest.add_or_remove_record(document_id_of(key), encoded, lifetime_of(encoded))
    return forest


def differing(one, other):
    return [
        partition
        for partition in range(one.partitions)
        if one.root_digest(partition, 0, 0) != other.root_digest(partition, 0, 0)
    ]


def fenced(cluster):
    """List the nodes that are fenced, or that know of a region whose return is unfinished."""
    found = []
    for machine in cluster.alive():
        if machine.documents is not None:
            fenced = machine.serving.background.ledger.fenced_partitions()
            joining = len(machine.serving.lease_manager.partitions_without_lease)
            if fenced or joining:
                found.append(f"{machine.name}: {len(fenced)} untrusted, {joining} joining")
            if returning := machine.serving.state.region_states.returning_regions:
                found.append(f"{machine.name}: waits for the return of {returning}")
    return found


def stale(cluster):
    """List the nodes with quarantined copies that still await a decision."""
    counts = {one.name: one.serving.replica.quarantine.counts for one in cluster.alive()}
    return [
        f"{name} asks about {one}"
        for name, one in counts.items()
        if one[QuarantineState.AWAITING_CHECK]
    ]


def unlevel(cluster):
    """List the partitions whose replicas differ in their records or their purge state."""
    found = []
    replicas = {one.name: one.serving.replica for one in cluster.alive()}
    expiring = max(one.lifecycle.first_unexpired_ttl_bucket() for one in replicas.values())
    for partition in range(cluster.rings.partitions):
        seen = {}
        for owner in cluster.rings.owners(partition):
            purged_up_to = replicas[owner].lifecycle.purge_state(partition).purged_up_to_bucket
            root = replicas[owner].records.forest.root_digest(partition, expiring, purged_up_to)
            seen[owner] = (purged_up_to, root)
        if len(set(seen.values())) > 1:
            found.append(f"partition {partition}: {seen}")
    return found


def not_gone(cluster):
    """List the records that are still on disk long after their deletion or expiry."""
    lifecycle = cluster.settings.lifecycle
    late_s = 2 * lifecycle.clock_skew_max_s + lifecycle.purge_bucket_s
    expired_ms = START_MS + int((cluster.loop.time() - late_s) * 1000)
    for machine in cluster.nodes.values():
        for key, encoded in machine.disk.values.items():
            if not key.startswith(RECORD_PREFIX):
                continue
            document_id = document_id_of(key)
            record = readable(document_id, encoded)
            if record is not None and record.status(expired_ms) is Status.DELETED:
                yield f"{machine.name} still has {document_id.hex()}: {describe(record)}"


def hints(cluster):
    """Hints that are still held. A node that is starting may hold some."""
    found = []
    for machine in cluster.alive():
        if machine.documents is None:
            found.append(f"{machine.name} starts")
        else:
            held_for = machine.serving.replica.hints.target_nodes_with_stats()
            found += [f"{machine.name} holds {held.count} hints for {t}" for t, held in held_for]
    return found


def unshipped(cluster):
    """List the writes and repairs that started nodes have yet to send to other regions."""
    found = []
    for machine in cluster.alive():
        if machine.documents is None:
            continue
        outbox = machine.serving.replica.outbox
        for region in outbox.regions:
            waiting, owed = outbox.backlog_count(region), len(outbox.pending_repairs(region))
            if waiting or owed:
                found.append(f"{machine.name}: {waiting} for {region}, {owed} comparisons owed")
    return found


def differences(cluster):
    return [
        f"{document_id.hex()}: {held}"
        for document_id in cluster.watch.commits
        if (held := difference(cluster, document_id))
    ]


def difference(cluster, document_id):
    """What each owner would answer for a document; None if all agree.

    Owners of a deleted document agree whatever else their records contain, because only
    anti-entropy compares what no client can see.
    """
    owners = cluster.owners(document_id)
    held = {name: visible(cluster.nodes[name].stored(document_id)) for name in owners}
    first, *others = held.values()
    return held if any(other != first for other in others) else None


def visible(record):
    """What a client could learn about a document from one replica."""
    if record is None:
        return "absent"
    return record.create if record.tombstone is None and record.create else "deleted"


def unready_reasons(node):
    """Return the reasons why a node is not ready; empty if it is ready."""
    return [check.problem for check in health.run_readiness_checks(node) if check.problem]
