"""Checks that the receipts of erasures are true, and that erasures remove nothing else.

An erasure *covers* the documents that it selects and whose create was acknowledged before its
request. A disk *holds* a document if one of its rows, or an old value that LevelDB would still have
in a file, has the document's checksum or fingerprint. Every copy of a content has its checksum.
A sealed value counts until its sealing key is destroyed, with any node key that the disk ever had.

Rules
-----
I43  From the moment when a receipt is complete, no disk holds a document that it covers. A
     subject's hash is stored nowhere but in documents. With ``remaining: 0``, that holds for any
     clocks.
I44  If an erasure reports that it certainly found nothing, or that nothing remains, no row
     has a document that it covers. If it is ``unreadable``, no record, hint or queued write has
     one, whatever the clocks show.
I45  An erasure removes no other document. Each document that it may remove gets an *implied delete*
     with an unknown outcome, and all other checks then apply. Neither an order nor a repeated
     erasure of a key removes a document that was sent after the first response.
I46  After the faults, every node carries out every order without a further request, every
     receipt completes, and erased subjects and tenants can store documents again (``erasers``).

``scripts.exemptions`` has all exceptions.
"""

import re
from collections import Counter
from math import inf

import msgspec

from kvnode.model.attributes import StoredAttributes
from kvnode.model.endings import decode_traces, encode_traces
from kvnode.model.erasure_order import ErasureOrder
from kvnode.model.record import Create, Tombstone
from kvnode.rpc.operations import Op
from kvnode.storage.keys import ERASURE_ORDER_PREFIX, HINT_PREFIX, OUTBOX_PREFIX, RECORD_PREFIX
from kvnode.store import WriteOptions
from kvnode.topology.ids import DocumentId
from tests.simulation.checker.generations import is_expiry, names
from tests.simulation.checker.history import Kind, Operation, Violation
from tests.simulation.erasure_marks import CONTENT_PREFIXES
from tests.simulation.messages import ids_by_sent_content, sent_creates

#: A conflict's row has only this much of a fingerprint.
_TRACE_BYTES = 8
#: Only the leaves of the Merkle trees are larger.
_ROW_BYTES_MAX = 2048
#: Both rounds of an application's search end within its deadline.
_SEARCH_S_MAX = 2.0
#: The rows that a read returns, or that become such a row.
_SERVED = RECORD_PREFIX, HINT_PREFIX, OUTBOX_PREFIX
_EVERYWHERE = WriteOptions(3, sloppy=False, quorum_in_each_region=True)


class Document(msgspec.Struct, frozen=True):
    """An acknowledged document, and the machine whose clock dated it."""

    document_id: DocumentId
    create: Create
    via: str

    @property
    def traces(self):
        hashes = (self.create.checksum, self.create.fingerprint)
        return [value[:_TRACE_BYTES] for value in hashes if any(value)]

    def __str__(self):
        return f"{self.create.content!r} of {self.create.created_at_ms}, via {self.via}"


class IssuedOrder(msgspec.Struct):
    """An order, with what its coordinator was asked for."""

    order: ErasureOrder
    issued_s: float
    tenant: str
    subject_hash: bytes | None
    #: The cutoff, or an earlier one that the request has specified.
    created_until_ms: int
    #: How far the fastest of the clocks that its coordinator had read was ahead.
    fastest_ahead_s: float
    #: Whether the request has specified the cutoff, as a replay does.
    is_replay: bool
    #: Whether all running nodes had started with their clocks ahead.
    have_all_booted_ahead: bool
    #: When its client first had a response.
    responded_s: float = inf
    #: Since when each node's present disk has had the order.
    stored_s: dict[str, float] = {}
    #: Whether a node has failed the order because of a document that is dated in the future.
    found_future_date: bool = False


class ReceiptWatch:
    """Judges the erasures of one cluster."""

    def __init__(self, cluster):
        self._cluster = cluster
        self.orders = {}
        #: The documents of complete receipts, by their traces, each with its erasure.
        self._forbidden = {}
        #: By node, the contents of the old copies that were put into it.
        self._restored = {}
        self._set_deletes = []
        #: The time and the request of each search with which an erasure has started.
        self._searches = []
        #: The time and the order of each final search, which a poll can start much later.
        self._final_searches = []
        #: By id, when a receipt that covers a document was first complete.
        self.erased_s = {}
        #: By id, when an erasure first reported a document as unreadable, or found nothing.
        self.unreadable_s = {}
        #: For each attempt to erase a key again: its id, the attempt's timestamp, its reported
        #: generation, when the first attempt had ended, and when this one was sent.
        self._repeats = []
        #: By a set's id and page number, the ids for which the page has ever had a tombstone.
        self._page_ids = {}
        #: By an order's id, the nodes of gone regions that its latest report has left out.
        self._left_out = {}
        self._creates, self._indexed_count = {}, 0
        self.met = Counter()
        for machine in cluster.nodes.values():
            machine.disk.old_values = {}
            machine.on_built = self._watch

    # Observations -------------------------------------------------------------------------

    def _watch(self, node):
        self._watch_orders(node)
        self._watch_pages(node)
        self._watch_reports(node)
        self._watch_searches(node)

    def _watch_searches(self, node):
        search, search_finally = node.erasures.search, node.erasures.search_finally

        def watched(request, timeout_s, *, is_dry_run=False):
            if not is_dry_run:
                self._searches.append((self._cluster.now_s(), request))
            return search(request, timeout_s, is_dry_run=is_dry_run)

        def watched_finally(order, *arguments):
            self._final_searches.append((self._cluster.now_s(), order))
            return search_finally(order, *arguments)

        node.erasures.search, node.erasures.search_finally = watched, watched_finally

    def _watch_reports(self, node):
        summarize = node.erasures._summarize

        def watched(order, outcomes, deadline_s):
            self._left_out[order.id] = {
                name
                for name, machine in self._cluster.nodes.items()
                if name not in outcomes and node.state.region_states.is_gone(machine.region)
            }
            return summarize(order, outcomes, deadline_s)

        node.erasures._summarize = watched

    def _watch_pages(self, node):
        query_all = node.erasures.query_all

        def watched(op, request, *arguments, **options):
            if op is Op.ERASE_PAGE:
                ids = self._page_ids.setdefault((request.erasure_id.hex(), request.page), set())
                ids.update(stored_id for stored_id, _ in request.tombstones)
            return query_all(op, request, *arguments, **options)

        node.erasures.query_all = watched

    def has_sent_tombstone(self, request, document_id):
        """Whether a node has sent a tombstone for a document on behalf of a set's page."""
        return document_id in self._page_ids.get((request.erasure, request.page), ())

    def _watch_orders(self, node):
        new_order = node.erasures.new_order

        def watched(search, **options):
            order, request = new_order(search, **options), search.request
            until_ms = min(order.created_until_ms, request.created_until_ms or inf)
            fastest_ms = max(order.requested_at_ms, *(one.now_ms for one in search.responses), 0)
            self.orders[order.id] = IssuedOrder(
                *(order, self._cluster.now_s(), request.tenant, request.subject_hash, until_ms),
                self._ahead_s(fastest_ms, self._cluster.now_s()),
                is_replay=request.created_until_ms is not None,
                have_all_booted_ahead=all(map(self._has_booted_ahead, self._cluster.alive())),
            )
            return order

        node.erasures.new_order = watched

    def _ahead_s(self, clock_ms, at_s):
        return (clock_ms - self._cluster.watch.bounds.start_ms) / 1000 - at_s

    @property
    def _margin_s(self):
        return max(1.0, self._cluster.settings.lifecycle.clock_skew_max_s) / 2

    def _has_booted_ahead(self, machine):
        cluster, started_s = self._cluster, max(machine.starts_s + machine.opened_s)
        if cluster.watch.ahead_since_s.get(machine.name, inf) < started_s:
            return True
        # A single node can get its first time from such a start, and keeps it after a correction.
        spans = [span for name, *span in cluster.watch.wrong_clocks if name == machine.name]
        is_wrong = any(since < s < until for since, until in spans for s in machine.opened_s)
        if not (is_wrong and machine.node and len(cluster.nodes) == 1):
            return False
        steady_ms = machine.node.clock.wall_ms() - machine.node.clock.jump_ms
        return self._ahead_s(steady_ms, cluster.now_s()) > 2 * self._margin_s

    def committed(self, disk, changes):
        for key, value in changes.items():
            if value is None:
                continue
            if key.startswith(ERASURE_ORDER_PREFIX) and (issued := self.orders.get(key[1:])):
                issued.stored_s.setdefault(disk.name, self._cluster.now_s())
                issued.found_future_date |= b"in the future" in value
            if self._forbidden and len(value) <= _ROW_BYTES_MAX:
                for trace in filter(value.__contains__, self._forbidden):
                    document, erasure = self._forbidden[trace]
                    if self._is_copy(disk.name, value, document):
                        what = f"{disk.name} stores it again in the row {key[:1]!r}"
                        self._violated("I43", what, document, erasure)

    def disk_replaced(self, name, values):
        self._restored[name] = b"".join(values.values())
        for issued in self.orders.values():
            if ERASURE_ORDER_PREFIX + issued.order.id not in values:
                issued.stored_s.pop(name, None)

    def documents_acknowledged(self, is_selected):
        """Return the documents that have been acknowledged so far, if a create of theirs passes."""
        found = {}
        for op in self._cluster.history:
            if op.kind is Kind.CREATE and op.acknowledged and is_selected(op):
                create = op.answer.stored_document
                found.setdefault(create, Document(op.document_id, create, op.via))
        for secret in self._cluster.secrets.acknowledged:
            if is_selected(secret.create):
                create = self._cluster.secrets.stored_create(secret)
                found[create] = Document(secret.document_id, create, secret.create.via)
        return list(found.values())

    def deleting(self, document_id):
        """Record that a page with a document is being sent, which may store a tombstone."""
        self._set_deletes.append(self._new_delete(document_id, self._cluster.now_s()))

    def repeated(self, document_id, erased_at_ms, generation, first_ended_s, sent_s):
        self._repeats.append((document_id, erased_at_ms, generation, first_ended_s, sent_s))

    # Which documents an order affects -----------------------------------------------------

    def is_misdated(self, document, erasure):
        """Whether clocks have dated one of an erasure's documents after its cutoff.

        A first order allows for a margin. The cutoff of a run that failed is one node's time.
        """
        created_ms = document.create.created_at_ms
        if target := erasure.targets.get(document.document_id):
            tolerance_ms = 2000 * self._margin_s
            return target.has_key and (target.created_until_ms or inf) + tolerance_ms < created_ms
        issued = self.orders.get(erasure.first_order_id)
        if not issued or created_ms <= issued.created_until_ms:
            return False
        ahead_s = self._ahead_s(created_ms, erasure.requested_s)
        return (
            issued.is_replay
            or ahead_s - issued.fastest_ahead_s > self._margin_s
            or (
                self._ahead_s(issued.order.requested_at_ms, issued.issued_s) + 2 * self._margin_s
                < ahead_s
            )
        )

    def may_erase(self, create):
        """Whether an order may remove a document."""
        return self._erasable_since_s(self._origins(create), [create]) < inf

    def secret_erasable_since_s(self, secret):
        """Return from when an order or the erasure of a set may remove a secret."""
        ordered_s = self._erasable_since_s([secret.create], [secret.created])
        return min(ordered_s, self.first_erased_by_id_s(secret.document_id))

    def first_searched_s(self, secret):
        """Return when an erasure first started to search for a secret that existed by then."""
        label = self._cluster.labels.by_content[secret.create.content]
        attributes = StoredAttributes(tenant=label.tenant, subjects=label.subject_hashes)
        times_s = [at_s for at_s, order in self._final_searches if order.concerns(attributes)]
        times_s += [
            at_s
            for at_s, request in self._searches
            if label.is_selected_by(request.tenant, request.subject_hash)
        ]
        since_s = secret.create.invoked_s - _SEARCH_S_MAX
        return min((at_s for at_s in times_s if at_s >= since_s), default=inf)

    def first_erased_by_id_s(self, document_id):
        pages_s = (op.invoked_s for op in self._set_deletes if op.document_id == document_id)
        return min(pages_s, default=inf)

    def _erasable_since_s(self, requests, creates, sent_s=0.0):
        """Return from when an order may remove a content, or infinity if none may.

        Args:
            requests: The creates that have sent it.
            creates: The documents that are known to have it.
            sent_s: Orders whose client had a response by then do not count.
        """
        label = self._cluster.labels.by_content[requests[0].content]
        created_ms = min((create.created_at_ms for create in creates), default=0)
        return min(
            (
                issued.issued_s
                for issued in self.orders.values()
                if label.is_selected_by(issued.tenant, issued.subject_hash)
                and created_ms <= issued.created_until_ms
                and sent_s < issued.responded_s
                and not all(self._knew(issued, op) for op in requests)
            ),
            default=inf,
        )

    def _knew(self, issued, create):
        """Whether the node that coordinated a create had an order by then."""
        names = [create.via] if create.via in self._cluster.nodes else self._members_for(create)
        return all(issued.stored_s.get(name, inf) < create.invoked_s for name in names)

    def _members_for(self, create):
        """Return the nodes to which a document service can have sent a create."""
        cluster = self._cluster
        region = cluster.machines[create.via].region
        # The members at that time may have left since.
        ids = [node.id for node in cluster.settings.region_nodes(region) if not node.joins]
        for at_s, layout in cluster.watch.layouts:
            if layout.region == region and at_s < create.invoked_s:
                ids = layout.ids
        return {*ids, *cluster.region(region)}

    def _origins(self, create):
        """Return the requests that have sent a document's content."""
        if secret := self._cluster.secrets.stored_as(create):
            return [secret.create]
        return self._requests_by_content()[create.content.decode()]

    def _requests_by_content(self):
        history = self._cluster.history
        for op in history[self._indexed_count :]:
            if op.kind is Kind.CREATE:
                self._creates.setdefault(op.content, []).append(op)
        self._indexed_count = len(history)
        return self._creates

    def implied_deletes(self):
        """Return a delete with an unknown outcome for each document that an erasure may remove."""
        implied, watch = list(self._set_deletes), self._cluster.watch
        # An order turns a create into a tombstone as it arrives, so no disk may ever have had it.
        unseen = watch.applied_tombstones.keys() - {
            *watch.contents.values(),
            *(op.document_id for op in self._cluster.history if op.kind is Kind.CREATE),
        }
        sent = ids_by_sent_content(self._cluster, unseen) if unseen and self.orders else {}
        unstored = {}
        for content, requests in self._requests_by_content().items():
            # The client of a failed create has not learned the id.
            stored_id = watch.contents.get(content.encode()) or sent.get(content.encode())
            document_id = requests[0].document_id or stored_id
            stored = watch.stored_s.get(document_id, ())
            known = [part for part in stored if isinstance(part, Create)]
            known += [op.answer.stored_document for op in requests if op.acknowledged]
            if not (document_id and self.orders):
                continue
            if document_id not in unstored:
                unstored[document_id] = self._erased_on_arrival(document_id, known)
            # An order may cover a first attempt, and not its repeat.
            attempts = *known, *unstored[document_id]
            own = [create for create in attempts if create.content.decode() == content]
            if (since_s := self._erasable_since_s(requests, own)) < inf:
                rivals = [
                    rival.content.decode()
                    for rival in known
                    if any(_are_rivals(create, rival) for create in own)
                ]
                for removed in dict.fromkeys([content, *rivals]):
                    implied.append(self._new_delete(document_id, since_s, removed))
        return implied

    def _erased_on_arrival(self, document_id, known):
        """Return the rivals of a key's known documents of which only a tombstone was stored."""
        orphans = [
            one
            for one in self._cluster.watch.applied_tombstones.get(document_id, ())
            if one.erased and one.is_named and not any(names(one, create) for create in known)
            if any(_are_rivals(one, create) for create in known)
        ]
        sent = sent_creates(self._cluster, document_id) if orphans else ()
        return [create for create in sent if any(names(one, create) for one in orphans)]

    def _new_delete(self, document_id, since_s, content=None):
        options = _EVERYWHERE if content else WriteOptions(1, sloppy=True)
        via = next(iter(self._cluster.nodes))
        delete = Operation(0, Kind.DELETE, via, options, since_s, inf, document_id)
        delete.if_match, delete.erases = content, True
        delete.is_implied = delete.disturbed = True
        return delete

    # Judgements ---------------------------------------------------------------------------

    def completed(self, erasure, remaining):
        """Check a receipt at the moment when it becomes complete, and keep checking it (I43)."""
        for _, what, document in self.copies(erasure.documents, in_files=True):
            is_reported = remaining != 0 and self.is_misdated(document, erasure)
            if not self._cluster.watch.exempt(document.document_id, remaining=is_reported):
                when = f"when the receipt is complete, with remaining: {remaining}"
                self._violated("I43", f"{what} {when}", document, erasure)
        for document in erasure.documents:
            if not self.is_misdated(document, erasure):
                self._forbidden |= dict.fromkeys(document.traces, (document, erasure))
                self.erased_s.setdefault(document.document_id, self._cluster.now_s())
        self.met["documents under a receipt with nothing remaining"] += len(erasure.documents) * (
            remaining == 0
        )
        self.met["documents under a complete receipt"] += len(erasure.documents)
        if remaining == 0:
            self._note_unreadable(erasure.documents)
        if hashed := erasure.subject_hash:
            for name, machine in self._cluster.nodes.items():
                for key, value in _rows(machine.disk, in_files=True):
                    if hashed in key or (key[:1] not in CONTENT_PREFIXES and hashed in value):
                        what = f"{name} has the subject's hash in the row {key[:1]!r}"
                        self._violated("I43", what, None, erasure)

    def found_nothing(self, erasure, documents):
        """Check the claim that no node has any of these documents (I44)."""
        self.met["erasure found nothing"] += 1
        self._note_unreadable(documents)
        cluster = self._cluster
        for name, what, document in self.copies(documents, in_files=False):
            # A retired node has a former disk, which keeps a receipt incomplete instead (I43).
            if cluster.nodes[name].region in cluster.rings.layouts:
                self._violated("I44", f"{what}, but nothing was found", document, erasure)

    def unreadable(self, erasure):
        """Check the claim that no read can return any of an erasure's documents (I44)."""
        self.met["documents reported as unreadable"] += len(erasure.documents)
        self._note_unreadable(erasure.documents)
        nodes = self._cluster.nodes
        states = [one.node.state.region_states for one in self._cluster.alive() if one.node]
        # A region may be declared back after the report, while the client waits for the cutoff.
        left_out = self._left_out.get(erasure.status.order.id, ())
        for name, what, document in self.copies(erasure.documents, in_files=False, kinds=_SERVED):
            is_gone = name in left_out or any(state.is_gone(nodes[name].region) for state in states)
            if not self._cluster.watch.exempt(document.document_id, gone_region=is_gone):
                self._violated("I44", f"{what}, although it is unreadable", document, erasure)

    def _note_unreadable(self, documents):
        for document in documents:
            self.unreadable_s.setdefault(document.document_id, self._cluster.now_s())

    def copies(self, documents, *, in_files, kinds=(b"",)):
        """Yield the node, a description and the document for each copy of the documents.

        Args:
            kinds: The prefixes of the rows to search. By default, all rows are searched.
        """
        for name, machine in self._cluster.nodes.items():
            rows = _rows(machine.disk, in_files=in_files)
            rows = [
                row for row in rows if len(row[1]) <= _ROW_BYTES_MAX and row[0].startswith(kinds)
            ]
            joined = b"".join(value for _, value in rows)
            for document in documents:
                # A fingerprint alone is no document, so a search can't be expected to find it.
                for trace in document.traces[: None if in_files else 1]:
                    for key, value in rows if trace in joined else ():
                        if trace in value and self._is_copy(name, value, document):
                            place = "row" if machine.disk.values.get(key) == value else "old value"
                            yield name, f"{name} holds it in the {place} {key[:1]!r}", document

    def judge_removals(self):
        """Yield a violation for each acknowledged document that only a wrong order has removed.

        Such a document has an implied delete, so that the other checks do not report it again.
        """
        cluster, watch = self._cluster, self._cluster.watch
        deletes = [op for op in cluster.requests() if op.may_delete and not op.refused]
        for document in self.documents_acknowledged(lambda _: True):
            document_id, create = document.document_id, document.create
            stored, requests = watch.stored_s.get(document_id, {}), self._origins(create)
            erasures_s = [
                at_s
                for part, at_s in stored.items()
                if isinstance(part, Tombstone) and part.erased and not is_expiry(part)
                if _is_for(part, create) and part.deleted_at_ms < (create.expires_at_ms or inf)
            ]
            causes_s = [self._erasable_since_s(requests, [create], requests[0].invoked_s)]
            causes_s += [
                op.invoked_s for op in deletes + self._set_deletes if op.document_id == document_id
            ]
            if min(causes_s) <= (at_s := min(erasures_s, default=inf)):
                continue
            rivals = [one for one in stored if isinstance(one, Create) and one != create]
            rivals += self._erased_on_arrival(document_id, [create, *rivals])
            ahead_s = self._ahead_s(create.created_at_ms, requests[0].invoked_s)
            orders = self._orders_for(requests[0].content)
            is_slow = any(
                create.created_at_ms <= one.created_until_ms
                and one.fastest_ahead_s - ahead_s > self._margin_s
                for one in orders
            )
            is_later = self._erasable_since_s(requests, [create]) <= at_s
            is_exempt = watch.exempt(
                document_id,
                erased_rival=any(_are_rivals(create, r) and self.may_erase(r) for r in rivals),
                slow_clock=is_later and is_slow,
                blocked_subject=is_later and any(one.have_all_booted_ahead for one in orders),
            )
            if is_later and not is_exempt:
                what = f"an erasure removes a document that followed its response: {requests[0]}"
                yield Violation("I45", what, document_id, at_s)

    def _orders_for(self, content):
        """Return the orders for a content's subjects and tenant."""
        label = self._cluster.labels.by_content[content]
        return [
            issued
            for issued in self.orders.values()
            if label.is_selected_by(issued.tenant, issued.subject_hash)
        ]

    def judge_blocked(self, content, reason):
        """Yield a violation for a create that still fails after all faults and erasures (I46)."""
        is_ahead = any(issued.have_all_booted_ahead for issued in self._orders_for(content))
        has_date = re.search(r"\d{4}-\d\d-\d\dT", reason)
        if not self._cluster.watch.exempt(content, blocked_subject=is_ahead and has_date):
            yield Violation("I46", f"{content} cannot be created: {reason}")

    def judge_repeats(self):
        """Yield a violation for each later document that a repeated erasure has removed (I45)."""
        for document_id, erased_at_ms, generation, first_ended_s, sent_s in self._repeats:
            stored = self._cluster.watch.stored_s.get(document_id, {})
            # A tombstone in a hint that was never delivered has removed nothing.
            tombstones = self._cluster.watch.applied_tombstones.get(document_id, ())
            for create in (part for part in stored if isinstance(part, Create)):
                if generation not in (None, create.generation):
                    # With coarse clocks, another request may have had the same timestamp.
                    continue
                # For that reason too, a tombstone that was stored earlier is another request's.
                times_ms = {
                    one.deleted_at_ms if stored.get(one, inf) >= sent_s else None
                    for one in tombstones
                    if _is_for(one, create) or self._blocks(document_id, one, create)
                }
                is_later = all(op.invoked_s > first_ended_s for op in self._origins(create))
                if not (is_later and times_ms == {erased_at_ms}):
                    continue
                if _was_replaced(stored, create, sent_s):
                    # A replay that meets a later document names its predecessor, which has ended.
                    continue
                is_future = create.created_at_ms > erased_at_ms + 2000 * self._margin_s
                is_first = is_future and not create.generation
                if not self._cluster.watch.exempt(document_id, future_key=is_first):
                    what = f"a repeated erasure removes the later document {create.content!r}"
                    yield Violation("I45", what, document_id)

    def _blocks(self, document_id, tombstone, create):
        """Whether a rival's tombstone, perhaps overdue, was there when a create was stored."""
        watch = self._cluster.watch
        from_s, at_s = (watch.stored_s[document_id].get(part, inf) for part in (tombstone, create))
        purges_s = watch.purged_tombstones_s.get(document_id, {}).values()
        is_purged = any(from_s <= purged_s <= at_s for purged_s in purges_s)
        return from_s < at_s and not is_purged and _are_rivals(tombstone, create)

    def _is_copy(self, name, value, document):
        """Whether a value with a document's trace counts, and is not from a later create of it."""
        created = document.create.created_at_ms.to_bytes(8, "big")
        # A key's later documents inherit the trace of this one's put, which has that time too.
        for inherited in decode_traces(document.create.traces):
            value = value.replace(encode_traces([inherited]), b"")
        is_restored = document.traces[0] in self._restored.get(name, b"")
        is_copy = created in value or len(self._origins(document.create)) == 1
        exempt = self._cluster.watch.exempt
        return is_copy and not exempt(document.document_id, old_disk=is_restored)

    def _violated(self, invariant, what, document, erasure):
        at_s = self._cluster.now_s()
        what = f"{at_s:.4f} s: {document}: {what}: {erasure}"
        violation = Violation(invariant, what, document and document.document_id, at_s)
        self._cluster.watch.violations.append(violation)


def _are_rivals(one, other):
    """Whether two documents of a key have the same generation, and can have been live at once."""
    created_ms = max(one.created_at_ms, other.created_at_ms)
    expires_ms = min(one.expires_at_ms or inf, other.expires_at_ms or inf)
    return one.generation == other.generation and (one.generation > 0 or created_ms < expires_ms)


def _was_replaced(stored, create, by_s):
    """Whether a key's next generation had been stored by a given time."""
    return any(
        isinstance(part, Create) and part.generation > create.generation
        for part, at_s in stored.items()
        if stored[create] < at_s < by_s
    )


def _is_for(tombstone, create):
    """Whether a tombstone names a document, or a rival during the tombstone's retention."""
    is_retained = create.created_at_ms < tombstone.purge_at_ms
    return names(tombstone, create) or (is_retained and _are_rivals(tombstone, create))


def _rows(disk, *, in_files):
    yield from disk.values.items()
    if in_files:
        yield from ((key, value) for key, old in disk.old_values.items() for value in old)
