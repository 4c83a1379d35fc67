"""Decides which tombstones erase a document, and what is reported about it, without IO.

``kvnode.admin.document_erasure`` reads from the nodes before each of the three steps:
``plan_document``, ``add_recovered_copies`` and ``apply_lookup``. It then stores the tombstones.

Rules
-----
1. If no node has the document, nothing is written. The delete is still written if some node could
   not be checked, or if the caller insists. Its tombstone is then marked as blind, so that a later
   request does not take it for proof that the document was erased.
2. A key's tombstone names the newest generation that any node has, unless the caller specifies one.
3. The documents that ``stele recover`` has created of it are erased too: copies, and a later
   generation of its key.
4. A poll of ``POST /admin/erase`` includes the erasure's timestamp and generation, from which any
   node can rebuild the tombstone, even if the key has its next document by then.
5. Replicas that could not be read (``kvnode.admin.newest_record``) may have a later generation or a
   recovered copy, so they must not confirm the erasure. A generation that was found without them is
   erased but not reported, because callers limit their later requests to the reported generation.
6. A cutoff spares a key's later document. A date in the future, or after the document's own
   deletion, is from a wrong clock, so only the generation can decide. Each later generation
   inherits such a date, so if the caller specifies none, only generation 0 is erased. The report
   counts a spared document as remaining, because its date proves nothing.
7. A replay stores no blind tombstone for a key. The key may be free again, or have a new document
   on a node that could not be checked. Such a node must not confirm the erasure. A document that
   only the lookup has found may have just been created, so the key is read and planned again.
8. A secret that was not found may have been taken and lost, so its tombstone's cause is UNKNOWN.
   The mark would not do, because the tombstone also reaches the nodes without it.
9. Reads do not see a *stale copy* of a purged key: in quarantine, or on a node that does not serve
   the partition. A replay erases it with a tombstone that has expired at the cutoff, and is due for
   its purge. Every later document supersedes that tombstone (``kvnode.model.record``, rule 7), and
   the replicas that have purged the key do not store it. It is not written as a delete.
"""

from collections.abc import Iterable, Sequence, Set
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from kvnode.errors import AdminRequestRefused
from kvnode.model.attributes import recovery_in
from kvnode.model.endings import UNKNOWN_ENDING
from kvnode.model.record import Record, Tombstone
from kvnode.topology.ids import (
    DocumentId,
    NodeId,
    format_document_id,
    is_derived_from_key,
    is_secret_id,
)
from kvnode.views.erasure import ERASURE_RESULTS, DocumentLookup, DocumentToErase, ErasedDocument
from kvnode.views.nodes import ReplicaView


class PlanningClock(NamedTuple):
    """The clock of the node that plans an erasure."""

    #: The latest time that it may be now.
    now_ms: int
    tolerance_ms: int


class RecoveredCopy(NamedTuple):
    """A document that ``stele recover`` has created."""

    #: The id as its tenant knows it.
    id: DocumentId
    stored_id: DocumentId
    record: Record
    #: When the original was recovered. For a copy of a copy, that is the first copy's date.
    recovered_ms: int


class DocumentPlan(msgspec.Struct, frozen=True):
    """The erasure of one document and its recovered copies."""

    selector: DocumentToErase
    stored_id: DocumentId
    #: It has no result until ``apply_lookup``.
    report: ErasedDocument
    #: By stored id, the tombstones for all nodes. The document's own is missing if it is spared.
    tombstones: dict[DocumentId, Tombstone] = {}
    #: The nodes that must not confirm this erasure (rule 5).
    unread_nodes: frozenset[NodeId] = frozenset()
    #: The newest record of a key. It is empty for any other id.
    newest: Record = Record()
    #: Whether the key has a later document than the one to erase.
    is_replaced: bool = False
    has_copy_with_content: bool = False
    spared_copy_count: int = 0
    #: Whether the document was not found (rule 1).
    is_blind: bool = False
    #: Whether the document's own tombstone is only for its stale copies (rule 9).
    erases_only_stale_copies: bool = False

    def failed(self, error: str) -> DocumentPlan:
        """Return this plan with an error instead of a result. Its tombstones are still sent."""
        return replace(self, report=replace(self.report, result=None, error=error))

    def deletes(self) -> list[tuple[DocumentId, Record]]:
        """Return the records to write. Polls rebuild the unmarked tombstone, and the mark wins."""
        return [
            (stored_id, Record(tombstone=tombstone.as_blind() if is_blind else tombstone))
            for stored_id, tombstone in self.tombstones.items()
            if not (self.erases_only_stale_copies and stored_id == self.stored_id)
            for is_blind in [self.is_blind and stored_id == self.stored_id]
        ]


def plan_document(
    empty: DocumentPlan,
    tombstone: Tombstone,
    newest: Record,
    unread_nodes: Set[NodeId],
    clock: PlanningClock,
    *,
    is_poll: bool,
) -> DocumentPlan:
    """Add the document's own tombstone to an empty plan. Raises AdminRequestRefused.

    Args:
        tombstone: An erasing tombstone that names no generation.
        newest: The newest record that was read, for a key, or for the poll of a secret.
        unread_nodes: The replicas that may have a newer one.
    """
    selector, generation = empty.selector, empty.selector.generation
    if not is_derived_from_key(empty.stored_id):
        if generation:
            raise _unknown_generation_error(generation, 0)
        return replace(empty, tombstones={empty.stored_id: tombstone.erasing(newest)})
    plan = replace(empty, newest=newest, unread_nodes=frozenset(unread_nodes))
    if not is_poll and _recovers_selected_document(newest, selector, clock):
        generation = newest.generation
    elif (until_ms := selector.created_until_ms) is not None:
        earliest_ms = newest.created_at_ms - clock.tolerance_ms
        is_misdated = earliest_ms > _existed_by_ms(newest, clock.now_ms)
        is_identified = generation is not None or not newest.generation
        is_later = until_ms < earliest_ms and not (is_misdated and is_identified)
        last = newest.generation - is_later
        generation = last if generation is None else min(generation, last)
    if generation == -1:
        return replace(plan, is_replaced=True)
    named = _name_generation(tombstone, newest, generation, is_poll=is_poll)
    reported = selector.generation if unread_nodes else named.generation
    return replace(
        plan,
        report=replace(plan.report, generation=reported),
        tombstones={plan.stored_id: named},
        is_replaced=named.generation < newest.generation,
    )


def add_recovered_copies(
    plan: DocumentPlan,
    tombstone: Tombstone,
    copies: Iterable[RecoveredCopy],
    unread_nodes: Set[NodeId],
    clock: PlanningClock,
) -> DocumentPlan:
    """Add tombstones for the copies, except for those of a document that is spared (rule 3)."""
    erased: list[RecoveredCopy] = []
    spared: list[RecoveredCopy] = []
    for copy in copies:
        is_spared = plan.is_replaced and not _predates_later_documents(plan, copy, clock)
        (spared if is_spared else erased).append(copy)
    tombstones = dict(plan.tombstones)
    for copy in erased:
        is_named = is_derived_from_key(copy.stored_id)
        tombstones[copy.stored_id] = tombstone.naming(copy.record) if is_named else tombstone
    ids = [format_document_id(copy.id) for copy in erased]
    return replace(
        plan,
        report=replace(plan.report, recovered_copies=ids),
        tombstones=tombstones,
        unread_nodes=plan.unread_nodes | unread_nodes,
        has_copy_with_content=any(copy.record.create is not None for copy in erased),
        spared_copy_count=sum(copy.record.create is not None for copy in spared),
    )


def is_free_key(plan: DocumentPlan, lookup: DocumentLookup) -> bool:
    """Return whether a lookup has found nothing under a key, so that a replay stores nothing."""
    return lookup.state == "not_found" and is_derived_from_key(plan.stored_id)


def has_missed_document(plan: DocumentPlan, lookup: DocumentLookup) -> bool:
    """Return whether a lookup has found a key's document that the plan has not read (rule 7)."""
    is_unread = is_derived_from_key(plan.stored_id) and plan.newest == Record()
    return is_unread and plan.stored_id in plan.tombstones and lookup.state != "not_found"


def apply_lookup(
    plan: DocumentPlan, lookup: DocumentLookup, *, missing_ok: bool, dry_run: bool, is_replay: bool
) -> DocumentPlan:
    """Complete the report, and keep only the tombstones that must be stored (rules 1 and 7)."""
    tombstones, unread_nodes = dict(plan.tombstones), plan.unread_nodes
    if is_replay and (is_free_key(plan, lookup) or has_missed_document(plan, lookup)):
        tombstones.pop(plan.stored_id, None)
        unread_nodes |= frozenset(map(NodeId, lookup.unchecked_nodes))
    if lookup.state == "not_found" and is_secret_id(plan.stored_id):
        tombstone = tombstones[plan.stored_id]
        tombstones[plan.stored_id] = replace(tombstone, ending=tombstone.ending and UNKNOWN_ENDING)
    is_skipped = plan.stored_id not in tombstones
    # A tombstone for the newest document reaches every node. Anything else relies on the lookup.
    is_unchecked = unread_nodes or (lookup.unchecked_nodes and (plan.is_replaced or is_skipped))
    remaining = plan.spared_copy_count + (plan.is_replaced and lookup.state == "stored")
    result = "already_erased" if plan.is_replaced else ERASURE_RESULTS[lookup.state]
    report = replace(
        plan.report,
        result="erased" if plan.has_copy_with_content else result,
        unchecked_nodes=lookup.unchecked_nodes,
        other_tenants=lookup.other_tenants,
        remaining=None if is_unchecked or dry_run else remaining,
        is_skipped=is_skipped,
    )
    is_left_alone = lookup.is_certainly_missing and not (missing_ok or report.recovered_copies)
    return replace(
        plan,
        report=report,
        tombstones={} if dry_run or is_left_alone else tombstones,
        unread_nodes=unread_nodes,
        is_blind=lookup.state == "not_found",
    )


def add_stale_copies(
    plan: DocumentPlan, tombstone: Tombstone, views: Sequence[ReplicaView], tolerance_ms: int
) -> DocumentPlan:
    """Add the tombstone of rule 9 to a complete plan that skips its key, if a node needs it."""
    until_ms = plan.selector.created_until_ms
    # Without a cutoff, the documents that were created during this request are still spared.
    last_ms = (
        tombstone.deleted_at_ms - tolerance_ms if until_ms is None else until_ms + tolerance_ms
    )
    unread_nodes = {
        NodeId(view.node)
        for view in views
        if not view.has_responded
        or ((view.is_corrupt or view.hinted_handoff_targets) and not plan.is_replaced)
    }
    # A view does not show the date of a quarantined copy, so the tombstone may spare the copy.
    has_copy = may_spare_copy = any(view.quarantine_state for view in views)
    for view in views:
        if view.record is None or view.record.created_at_ms is None:
            continue
        if view.record.created_at_ms > last_ms:
            may_spare_copy = True
        elif view.record.generation:
            # The tombstone would lose to this record, so the node must be rebuilt first.
            unread_nodes.add(NodeId(view.node))
        else:
            has_copy = True
    remaining = plan.report.remaining
    if may_spare_copy or unread_nodes:
        remaining = remaining or None
    plan = replace(
        plan,
        report=replace(plan.report, remaining=remaining),
        unread_nodes=plan.unread_nodes | unread_nodes,
    )
    if not has_copy:
        return plan
    end_ms = last_ms + 1
    expired = Tombstone(
        end_ms,
        end_ms,
        erased=True,
        created_at_ms=max(1, last_ms),
        expires_at_ms=end_ms,
        ending=tombstone.ending,
    )
    tombstones = plan.tombstones | {plan.stored_id: expired}
    return replace(plan, tombstones=tombstones, erases_only_stale_copies=True)


def _recovers_selected_document(
    newest: Record, selector: DocumentToErase, clock: PlanningClock
) -> bool:
    """Return whether a key's newest document has the content of the one to erase (rule 3)."""
    if newest.create is None or not (recovery := recovery_in(newest.create.attributes)):
        return False
    generation, until_ms = selector.generation, selector.created_until_ms
    return (
        generation is None or recovery.first_generation <= generation <= newest.generation
    ) and (until_ms is None or recovery.first_created_at_ms - clock.tolerance_ms <= until_ms)


def _predates_later_documents(
    plan: DocumentPlan, copy: RecoveredCopy, clock: PlanningClock
) -> bool:
    """Return whether a copy was recovered before any of the key's documents that are spared."""
    until_ms, tombstone = plan.selector.created_until_ms, plan.tombstones.get(plan.stored_id)
    if copy.recovered_ms >= plan.newest.created_at_ms:
        return False
    if until_ms is not None:
        return copy.recovered_ms <= until_ms + clock.tolerance_ms
    return tombstone is not None and tombstone.generation + 1 == plan.newest.generation


def _existed_by_ms(record: Record, now_ms: int) -> int:
    """Return a time at which a record's document had already been created (rule 6)."""
    return min(now_ms, record.tombstone.deleted_at_ms) if record.tombstone else now_ms


def _name_generation(
    tombstone: Tombstone, newest: Record, generation: int | None, *, is_poll: bool
) -> Tombstone:
    """Return a key's tombstone, named for the generation to erase. Raises AdminRequestRefused."""
    # The erasure has reached the replicas before any poll, so other content is a later document.
    may_be_later = is_poll and not (newest.tombstone and newest.tombstone.erased)
    if generation is None:
        generation = max(0, newest.generation - may_be_later)
        if generation < newest.generation and newest.created_at_ms < tombstone.deleted_at_ms:
            raise AdminRequestRefused(
                f"this erasure may have missed generation {newest.generation} of the key, which is "
                "dated before it; poll with the receipt's generation, or if the receipt has none, "
                "omit erased_at_ms to erase that document"
            )
    if generation > newest.generation and not is_poll:
        raise _unknown_generation_error(generation, newest.generation)
    if generation != newest.generation:
        return replace(tombstone.naming(None), generation=generation)
    if may_be_later and newest.created_at_ms > tombstone.deleted_at_ms:
        raise AdminRequestRefused(
            "cannot report the progress of this erasure, because the key has a newer document with "
            f"the same generation ({generation}); to erase that document, omit erased_at_ms"
        )
    return tombstone.naming(newest)


def _unknown_generation_error(generation: int, newest: int) -> AdminRequestRefused:
    return AdminRequestRefused(
        f"nothing was erased, because no responding node has generation {generation}; the newest "
        f"is {newest}, so check the number on the earlier receipt"
    )
