"""``ErasureOrders`` stores this node's erasure orders, and how far it has carried out each.

``kvnode.model.erasure_order`` defines an order. The services that spread and execute orders are in
``kvnode.services.removal``.

Rules
-----
1. From the moment an order is added, the replica stores no content that the order covers. So a
   node's confirmation stays true, whatever the nodes that still lack the order send it.
2. A node with a slow clock could date a later document before an order's cutoff. The coordinator
   rejects such a create, which the replicas would acknowledge and then erase.
3. An order that is older than one that has expired here is not added again. Nodes would otherwise
   pass expired orders back and forth forever.
4. The limits apply only to new requests. If they also applied to orders from other nodes, those
   orders would never be carried out here.
5. Once the cluster's limit is reached, each tenant may still use an equal share of that limit. So
   neither tenants nor operators can use up another's erasures.
6. A document that an order *spares* belongs to its subject or tenant, but is dated after its
   cutoff. Only a clock says that it is a later document, so the order's state records it. Its
   content may be in the files even after the document has gone.
7. Once no durable row has content that an order covers, that *drop* gets the next number of this
   process. A backup's follower uses the numbers (``kvnode.services.backup.followed``).
8. An order's search cannot find a document that only a backup has. If a restore adds such a
   document and the order spares it, it may be an earlier one from a fast clock.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

import msgspec

from kvnode.errors import CorruptRecord, Overloaded
from kvnode.model.attributes import decode_attributes, may_be_recovered, subjects_in
from kvnode.model.codec import decode_without_verifying, lifetime_of
from kvnode.model.endings import Cause
from kvnode.model.erasure_order import Coverage, ErasureOrder
from kvnode.model.record import Create, Tombstone
from kvnode.model.recovery import original_date_ms
from kvnode.model.subjects import SUBJECT_PREFIX_BYTES
from kvnode.storage.commit import Engine
from kvnode.storage.keys import ERASURE_ORDER_PREFIX, scan_prefix_skipping_corruption

#: The limits on retained orders, at which requests are rejected (rule 5).
ORDERS_PER_TENANT_MAX: Final = 50_000
APPLICATION_ORDERS_MAX: Final = 100_000
ORDERS_MAX: Final = 110_000


class OrderState(msgspec.Struct, array_like=True):
    """An order and this node's progress, as stored."""

    order: ErasureOrder
    #: When no file had covered content any more, on this node's clock.
    confirmed_at_ms: int | None = None
    #: The kinds of rows from which content was dropped.
    locations: list[str] = []
    #: By partition, the number of erased records. A subject's are all counted for partition 0.
    erased_counts: dict[int, int] = {}
    #: For a tenant, the number of records that name no tenant, by partition.
    unattributed_counts: dict[int, int] = {}
    rewritten_bytes: int = 0
    #: Why this node can never confirm the order; normally empty.
    failure: str = ""
    #: By partition, the documents that the order has spared (rule 6). None if it has met none so
    #: far but has yet to finish, or if an earlier release has carried it out.
    spared_counts: dict[int, int] | None = None

    @property
    def has_found_documents(self) -> bool:
        """Whether this order, or an earlier order for the same documents, has found any."""
        return bool(self.order.found_count or self.order.has_predecessor or self.locations)


class Arrival(NamedTuple):
    """When this process got a new order (``kvnode.services.removal.repeats``)."""

    at_ms: int
    monotonic_s: float
    membership: bytes


class ErasureOrders:
    """The durable set of erasure orders, indexed by what they cover."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.states: dict[bytes, OrderState] = {}
        #: Called with each order that is added.
        self.on_added: list[Callable[[OrderState], None]] = []
        #: Called with each order that must drop a new vote.
        self.on_reopened: list[Callable[[OrderState], None]] = []
        #: The serial number of the last order that was added in this process.
        self.last_serial = 0
        #: The number of the latest drop, and of each order's drop by its id (rule 7).
        self.drop_count = 0
        self.drop_numbers: dict[bytes, int] = {}
        #: By id, the orders that this process got from their coordinator.
        self.arrivals: dict[bytes, Arrival] = {}
        self._serials_and_ids: list[tuple[int, bytes]] = []
        #: The request time of the newest order that has expired (rule 3).
        self._expired_until_ms = -1
        self._by_tenant_and_prefix: dict[tuple[str, bytes], list[ErasureOrder]] = {}
        self._count_by_tenant: Counter[str] = Counter()
        self._count_by_request_time: Counter[int] = Counter()
        self._urgent_count = 0
        #: No order covers a document that was created after this time.
        self.created_until_ms = -1
        #: No order for a tenant covers a document that was created after this time.
        self.tenants_created_until_ms = -1

    def covering(self, create: Create | None) -> ErasureOrder | None:
        """Return an order that covers a document, or None."""
        if create is None or not create.attributes or not self.states:
            return None
        if (date_ms := original_date_ms(create)) > self.created_until_ms:
            return None
        try:
            attributes = decode_attributes(create.attributes)
        except CorruptRecord:
            return None
        for subject_hash in (b"", *attributes.subjects):
            key = attributes.tenant or "", subject_hash[:SUBJECT_PREFIX_BYTES]
            for order in self._by_tenant_and_prefix.get(key, ()):
                if date_ms <= order.created_until_ms and order.concerns(attributes):
                    return order
        return None

    def has_derived(self, tombstone: Tombstone) -> bool:
        """Return whether a tombstone erases its document at the time of a retained order."""
        times, ending = self._count_by_request_time, tombstone.ending
        return tombstone.erased and (
            tombstone.deleted_at_ms in times
            or (ending is not None and ending.cause is Cause.ERASED and ending.at_ms in times)
        )

    def note_arrival(self, create: Create | None) -> None:
        """Record an uncovered document in the orders for its subjects (rule 6)."""
        if create is None or not self.states or not subjects_in(create.attributes):
            return
        for state, subject_hash in self._candidates_for(create):
            if not state.spared_counts and state.order.is_for_subject(subject_hash):
                state.spared_counts = {0: 1}
                self.save(state)

    def note_restored(self, create: Create) -> None:
        """Withdraw the total coverage of the orders that spare a restored document (rule 8)."""
        for state, subject_hash in self._candidates_for(create) if self.states else ():
            if state.order.coverage is Coverage.TOTAL and state.order.is_for_subject(subject_hash):
                state.order = msgspec.structs.replace(state.order, coverage=Coverage.UNKNOWN)
                self.save(state)

    def _candidates_for(self, create: Create) -> Iterator[tuple[OrderState, bytes]]:
        """Yield each order that has the prefix of a document's subject, with the subject's hash."""
        attributes = decode_attributes(create.attributes)
        for subject_hash in attributes.subjects:
            key = attributes.tenant or "", subject_hash[:SUBJECT_PREFIX_BYTES]
            for order in self._by_tenant_and_prefix.get(key, ()):
                yield self.states[order.id], subject_hash

    def note_vote(self, create: Create) -> None:
        """Withdraw the confirmations of the orders that cover a new vote, in the current batch.

        A vote cannot be filtered: another replica's vote for it may have been chosen.
        """
        if self.covering(create) is None:
            return
        attributes, date_ms = decode_attributes(create.attributes), original_date_ms(create)
        for subject_hash in (b"", *attributes.subjects):
            key = attributes.tenant or "", subject_hash[:SUBJECT_PREFIX_BYTES]
            for order in self._by_tenant_and_prefix.get(key, ()):
                if date_ms <= order.created_until_ms and order.concerns(attributes):
                    state = self.states[order.id]
                    state.confirmed_at_ms = None
                    state.locations = [*dict.fromkeys((*state.locations, "vote"))]
                    self.save(state)
                    for call in self.on_reopened:
                        call(state)

    def covers_new_document(self, encoded: bytes) -> bool:
        """Return whether an order covers a document that a client is creating (rule 2)."""
        is_later = lifetime_of(encoded).created_at_ms > self.created_until_ms
        if is_later and not may_be_recovered(encoded):
            return False
        return self.covering(decode_without_verifying(encoded).create) is not None

    def blocked_until_ms(self, create: Create) -> int:
        """Return the latest cutoff among the orders that cover a document that is not recovered."""
        until_ms = create.created_at_ms - 1
        while order := self.covering(msgspec.structs.replace(create, created_at_ms=until_ms + 1)):
            until_ms = order.created_until_ms
        return until_ms

    def latest_for(self, tenant: str, subject_hash: bytes) -> ErasureOrder | None:
        """Return the latest order that erased a subject, or the tenant if the hash is empty.

        An order that has found nothing is no evidence that the subject existed, and is ignored.
        """
        orders = self._by_tenant_and_prefix.get((tenant, subject_hash[:SUBJECT_PREFIX_BYTES]), ())
        matches = [
            order
            for order in orders
            if (not subject_hash or order.is_for_subject(subject_hash))
            and self.states[order.id].has_found_documents
        ]
        return max(matches, key=lambda order: order.requested_at_ms, default=None)

    def sparing_nothing(self, tenant: str, subject_hash: bytes) -> Iterator[ErasureOrder]:
        """Yield a subject's orders that have met no later document, the last to arrive first."""
        orders = self._by_tenant_and_prefix.get((tenant, subject_hash[:SUBJECT_PREFIX_BYTES]), [])
        for order in reversed(orders):
            if order.is_for_subject(subject_hash) and not self.states[order.id].spared_counts:
                yield order

    def limit_for(self, tenant: str) -> int:
        """Return how many retained orders stop a tenant's applications from adding one (rule 5)."""
        counts = self._count_by_tenant
        unused = APPLICATION_ORDERS_MAX - len(self.states) + counts[tenant]
        share = APPLICATION_ORDERS_MAX // (len(counts) + (tenant not in counts))
        return min(ORDERS_PER_TENANT_MAX, max(unused, share))

    def fullest_tenant(self) -> tuple[str, int, int]:
        """Return the tenant that is nearest to its limit, with its count and that limit."""
        usages = (
            (tenant, count, self.limit_for(tenant))
            for tenant, count in self._count_by_tenant.items()
        )
        unused = "", 0, ORDERS_PER_TENANT_MAX
        return max(usages, key=lambda usage: usage[1] / max(1, usage[2]), default=unused)

    def operators_usage(self) -> tuple[int, int]:
        """Return the number of the operators' orders, and their limit."""
        unused = ORDERS_MAX - len(self.states) + self._urgent_count
        return self._urgent_count, max(unused, ORDERS_MAX - APPLICATION_ORDERS_MAX)

    def require_space(self, tenant: str, *, is_operator: bool) -> None:
        """Raise Overloaded if a new request would exceed a limit."""
        count, limit, who = self._count_by_tenant[tenant], self.limit_for(tenant), "the tenant has"
        if is_operator:
            (count, limit), who = self.operators_usage(), "operators have"
        if count >= limit:
            raise Overloaded(
                f"the erasure was not started, because {who} {count:,} recent ones and the limit "
                f"is {limit:,}; they expire after lifecycle.tombstone_retention_s, so a retry may "
                "fail for days; `stele doctor` shows what an operator can do"
            )

    def add(self, order: ErasureOrder) -> None:
        """Store an order in the current batch, unless it is known or has expired (rule 3)."""
        if order.id in self.states or order.requested_at_ms <= self._expired_until_ms:
            return
        state = OrderState(order)
        self._retain(state)
        self.save(state)
        for call in self.on_added:
            call(state)

    def save(self, state: OrderState) -> None:
        """Store an order's progress in the current batch."""
        self._engine.put(ERASURE_ORDER_PREFIX + state.order.id, msgspec.msgpack.encode(state))

    def added_after(self, serial: int, limit: int) -> list[tuple[int, bytes]]:
        """Return a page of (serial number, id), in the order in which this process added them."""
        start = bisect_right(self._serials_and_ids, serial, key=lambda pair: pair[0])
        return self._serials_and_ids[start : start + limit]

    def expire(self, ids: Iterable[bytes]) -> None:
        """Delete orders, in the current batch. Pass a page at a time, or requests are delayed."""
        expired = [self.states.pop(order_id).order for order_id in ids]
        for order in expired:
            self._expired_until_ms = max(self._expired_until_ms, order.requested_at_ms)
            self._engine.delete(ERASURE_ORDER_PREFIX + order.id)
            self.drop_numbers.pop(order.id, None)
            self.arrivals.pop(order.id, None)
        self._engine.put(ERASURE_ORDER_PREFIX, msgspec.msgpack.encode(self._expired_until_ms))
        self._drop_expired_serials(len(expired))
        self._remove_from_indexes(expired)

    def _drop_expired_serials(self, count: int) -> None:
        # Orders that were added first usually expire first, so the search ends early.
        kept = []
        for position, pair in enumerate(self._serials_and_ids):
            if pair[1] in self.states:
                kept.append(pair)
            elif position + 1 - len(kept) == count:
                self._serials_and_ids[: position + 1] = kept
                return

    def _remove_from_indexes(self, expired: list[ErasureOrder]) -> None:
        for key in dict.fromkeys((order.tenant, order.subject_prefix) for order in expired):
            for order in self._by_tenant_and_prefix.pop(key):
                if order.id in self.states:
                    self._by_tenant_and_prefix.setdefault(key, []).append(order)
                    continue
                self._urgent_count -= order.is_urgent
                self._count_by_tenant[order.tenant] -= 1
                if not self._count_by_tenant[order.tenant]:
                    del self._count_by_tenant[order.tenant]
                self._count_by_request_time[order.requested_at_ms] -= 1
                if not self._count_by_request_time[order.requested_at_ms]:
                    del self._count_by_request_time[order.requested_at_ms]
        if any(
            order.created_until_ms
            == (self.created_until_ms if order.subject_prefix else self.tenants_created_until_ms)
            for order in expired
        ):
            orders = [state.order for state in self.states.values()]
            self.created_until_ms = max((order.created_until_ms for order in orders), default=-1)
            self.tenants_created_until_ms = max(
                (order.created_until_ms for order in orders if not order.subject_prefix), default=-1
            )

    def load_from_disk(self) -> None:
        """Load the orders. Peers send any that are unreadable again."""
        for key, value in scan_prefix_skipping_corruption(self._engine, ERASURE_ORDER_PREFIX):
            try:
                if key == ERASURE_ORDER_PREFIX:
                    self._expired_until_ms = msgspec.msgpack.decode(value, type=int)
                    continue
                state = msgspec.msgpack.decode(value, type=OrderState)
            except msgspec.DecodeError, UnicodeDecodeError:
                self._engine.delete(key)
                continue
            self._retain(state)
            for call in self.on_added:
                call(state)

    def _retain(self, state: OrderState) -> None:
        self.states[state.order.id] = state
        self.last_serial += 1
        self._serials_and_ids.append((self.last_serial, state.order.id))
        self._index(state.order)

    def _index(self, order: ErasureOrder) -> None:
        key, until_ms = (order.tenant, order.subject_prefix), order.created_until_ms
        self._by_tenant_and_prefix.setdefault(key, []).append(order)
        self._count_by_tenant[order.tenant] += 1
        self._count_by_request_time[order.requested_at_ms] += 1
        self._urgent_count += order.is_urgent
        self.created_until_ms = max(self.created_until_ms, until_ms)
        if not order.subject_prefix:
            self.tenants_created_until_ms = max(self.tenants_created_until_ms, until_ms)
