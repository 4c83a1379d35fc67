"""Runs the real ``Replica`` on a database of one row.

The model keeps a replica's whole state in a ``Cell``, and loads it into a ``Replica`` for each
step. A *row* is an encoded record, or None.
"""

from contextlib import suppress
from functools import cache, partial
from types import MappingProxyType, SimpleNamespace
from typing import NamedTuple

from kvnode.errors import StaleCopy
from kvnode.model import codec
from kvnode.model.erasure_order import ErasureOrder
from kvnode.model.record import Record, Status, merge_oldest_first, merge_responses
from kvnode.replica.copies import PendingDocumentCopy
from kvnode.replica.lifecycle import PurgeState
from kvnode.replica.replica import Replica
from kvnode.services.removal.erased_copy_cleaner import ErasedCopyCleaner
from kvnode.state.node_state import NodeState
from kvnode.topology.ids import id_from_idempotency_key
from tests.model.timeline import BUCKET_MS, RETENTION_MS, Clock, format_time
from tests.support.handcranked import HandCrankedLoop
from tests.support.memory import MemoryDisk, MemoryEngine
from tests.support.replicas import disk_failed, node_state_of, seeded_entropy

CLUSTER_ID, KEY = bytes(16), "key"
ID = id_from_idempotency_key(CLUSTER_ID, "", KEY)
#: Every document names this subject.
SUBJECT = bytes(range(16))

encode = partial(codec.encode, ID)


@cache
def decode(row):
    return row and codec.decode(ID, row)


def value_of(row, now_ms):
    """Return the content of a row's document if it is live, or else None."""
    record = decode(row)
    is_live = record is not None and record.status(now_ms) is Status.ACTIVE
    return record.create.content.decode() if is_live else None


def purge_time_of(row):
    """Return the purge time of a row's tombstone, or None if it has none."""
    return row and decode(row).tombstone and decode(row).tombstone.purge_at_ms


def combine(rows, now_ms):
    """Return the row that a request gets from replicas with these rows."""
    records = [decode(row) for row in rows if row]
    return encode(merge_responses(records, now_ms)) if records else None


def format_row(row):
    if row is None:
        return "-"
    record = decode(row)
    parts = [record.create.content.decode()] if record.create else []
    if tombstone := record.tombstone:
        parts.append(f"{tombstone.ending.cause.name} until {format_time(tombstone.purge_at_ms)}")
    return f"{', '.join(parts)} (generation {record.generation})"


class Node(NamedTuple):
    """What a replica knows besides its row. A time of 0 means none."""

    #: Tombstones with an earlier purge time are purged, or promised to be.
    purged_ms: int = 0
    promised_ms: int = 0
    #: The cutoff of the subject's erasure, once the order has arrived.
    order_ms: int = 0
    has_returned: bool = False


class Cell(int):
    """A replica's ``row`` and ``node``. As a number, it is quick to hash and to sort."""


class Replicas:
    """The operations of a cluster's replicas, as functions from cells to cells."""

    def __init__(self, settings):
        self.settings, self.clock = settings, Clock()
        self._cells = {}
        # Results depend only on the arguments, and most calls repeat earlier ones.
        for name in ("_new_replica", "store", "sweep", "erase", "rebuild", "forms_of_hint"):
            setattr(self, name, cache(getattr(self, name)))

    def cell(self, row, node):
        if (cell := self._cells.get((row, node))) is None:
            cell = self._cells[row, node] = Cell(len(self._cells))
            cell.row, cell.node = row, node
        return cell

    def load(self, cell, now_ms, position=0, *, is_fenced=False):
        """Return the ``Replica`` of one of the cluster's nodes, with the state of a cell."""
        node, self.clock.at_ms = cell.node, now_ms
        replica = self._new_replica(position, node.order_ms)
        # Other keys of the partition are deleted all the time.
        newest_deleted_ms = node.purged_ms and node.purged_ms - RETENTION_MS - 1
        buckets = node.purged_ms // BUCKET_MS, node.promised_ms // BUCKET_MS
        # Only a step back makes the replica forget the maxima of its previous state.
        for state in (PurgeState(), PurgeState(*buckets, newest_deleted_ms, is_fenced)):
            replica.states.set_purge_state_in_memory(0, state)
        replica.records.row = cell.row
        return replica

    def store(self, cell, row, now_ms, *, vouched=False):
        """Return a cell after it has received a row."""
        replica = self.load(cell, now_ms)
        _merge(replica, row, vouched=vouched)
        return self.cell(replica.records.row, cell.node)

    def sweep(self, cell, now_ms):
        replica = self.load(cell, now_ms)
        replica.remove_if_expired_or_purged(
            ID,
            None,
            expiring=replica.lifecycle.first_retained_ttl_bucket(),
            deleted=cell.node.purged_ms // BUCKET_MS,
        )
        return self.cell(replica.records.row, cell.node)

    def erase(self, cell, order_ms, now_ms):
        """Return a cell after it has received an erasure order, and has carried it out."""
        node, record = cell.node._replace(order_ms=order_ms), decode(cell.row)
        replica = self.load(self.cell(cell.row, node), now_ms)
        if record and (erased := replica.erasure_filter.filter_record(ID, record)) is not record:
            replica.erase_stored_record(ID, erased.tombstone)
        return self.cell(replica.records.row, node)

    def rebuild(self, cell, peer_rows, now_ms):
        """Return a fenced cell after a repair from its peers, in the steps of ``RepairSession``."""
        replica = self.load(cell, now_ms, is_fenced=True)
        for row in peer_rows:
            if row is None:
                replica.quarantine_if_maybe_purged(ID)
            elif replica.stored_record_overrules(ID, decode(row)):
                stayed = merge_oldest_first(decode(other) for other in peer_rows if other)
                replica.quarantine_if_overruling(ID, stayed)
                _merge(replica, encode(stayed), vouched=True)
            else:
                _merge(replica, row, vouched=True)
        rebuilt = self.cell(replica.records.row, cell.node)
        # The replica counts toward no majority until its probation has repaired it once more.
        for row in filter(None, peer_rows):
            rebuilt = self.store(rebuilt, row, now_ms, vouched=True)
        return rebuilt

    def forms_of_hint(self, hint, holder, now_ms):
        """Return what a node may deliver for a hint: the hint, or what its clean-ups leave."""
        replica, record = self.load(holder, now_ms), decode(hint)
        forms = [hint, replica.erasure_filter.filter_copy(ID, hint)]

        def replace_by(tombstone):
            forms.append(tombstone and encode(Record(tombstone=tombstone)))

        if record.create is not None:
            cleaner = object.__new__(ErasedCopyCleaner)
            cleaner._replica, cleaner._lifecycle = replica, replica.lifecycle
            cleaner._node_state = node_state_of(replica)
            copy = PendingDocumentCopy("hint", ID, hint, replace_by)
            cleaner._drop_if_retention_ended(copy, record)
            if holder.row is not None:
                cleaner._drop_if_erased(copy, record, decode(holder.row))
        return [*dict.fromkeys(filter(None, forms))]

    def _new_replica(self, position, order_ms):
        settings, engine = self.settings, _Engine()
        region = settings.node[position].region
        others = [name for name in settings.region_names if name != region]
        state = NodeState(engine, self.clock, region=region, regions=others)
        replica = Replica(
            engine, self.clock, seeded_entropy(), settings, state, lambda _: True, regions=others
        )
        replica.records, replica.promises = _OneRow(), _NoPromises()
        replica.votes = replica.format5_votes = _NoVotes()
        for part in ("orphan_traces", "erasure_marks", "quarantine", "conflicts"):
            setattr(replica, part, _Ignored())
        if order_ms:
            order = ErasureOrder(bytes(16), "", order_ms, order_ms)
            replica.erasure_orders.add(order.for_subject(SUBJECT))
        return replica


def _merge(replica, row, *, vouched):
    """Merge a row in the background, where a replica that rejects it just keeps its own."""
    with suppress(StaleCopy):
        replica.merge_verified(ID, row, vouched=vouched)


class _Engine(MemoryEngine):
    """An engine on which everything is durable at once."""

    def __init__(self):
        super().__init__(MemoryDisk(), HandCrankedLoop(), failed=disk_failed)

    def call_when_durable(self, done, **_):
        done()


class _Ignored:
    """Stands for a part of a replica that does not affect its record."""

    fingerprinted_ids = ()

    def __getattr__(self, _):
        return lambda *_, **__: None


class _NoVotes(_Ignored):
    """Elections run one at a time and to their end, so a replica need not keep its votes."""

    open, may_have_votes = MappingProxyType({}), False

    def has_vote(self, _):
        return False


class _NoPromises(_Ignored):
    def new_ballot(self):
        return 1

    def get(self, _):
        return 0, None


class _OneRow(_Ignored):
    """Stands for ``RecordStore``."""

    row = None
    forest = SimpleNamespace(partitions=1)

    def get_durable(self, _):
        return self.row

    get_including_uncommitted = get_durable

    def get_small(self, document_id, *_, **__):
        return self.get_durable(document_id)

    def put(self, _, encoded, *__):
        self.row = encoded

    def remove(self, *_):
        self.row = None

    def merge_fast_path(self, pairs, *_, **__):
        return range(len(pairs))
