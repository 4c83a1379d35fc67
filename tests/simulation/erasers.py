"""Operators and applications that erase sets, subjects and tenants while other clients work.

They follow the protocol of ``stele erase`` and of ``POST /subjects/erase``, through any machine.
``checker.receipts`` judges what they are told.

Rules
-----
1. An operator repeats an erasure that has failed or was interrupted. The repeat has the first
   attempt's cutoff and generations.
2. Some orders are not polled until the end, because nodes must carry them out by themselves.
3. An operator confirms a disk as wiped only if it has really been replaced.
4. No request is sent while all running nodes have started with their clocks ahead. They cannot tell
   that from downtime, which docs/deletion.md lists as a limit.
"""

import asyncio
import contextlib
from math import inf

import msgspec

from kvnode.admin import actions, erasures
from kvnode.errors import AdminRequestRefused, StoreError
from kvnode.record import Create
from kvnode.topology.ids import format_document_id, is_derived_from_key
from kvnode.views.erasure import (
    DocumentToErase,
    EraseDocumentsRequest,
    EraseSubjectRequest,
    EraseTenantRequest,
    ErasureStatusRequest,
)
from kvnode.views.former_disks import GONE, LEFT
from tests.simulation.checker.history import Kind, NoAnswer, Violation
from tests.simulation.checker.receipts import ReceiptWatch
from tests.simulation.clients import TIMEOUT_S, ignore_late_answer
from tests.simulation.labels import SUBJECTS, TENANTS, Label, hasher_of, masked
from tests.simulation.plan import Trouble
from tests.simulation.ports import START_MS

_MIX = {"set": 4, "subject": 4, "application": 3, "tenant": 1}
_PAUSE_S = (0.0, 2.5)
_POLL_S = (0.02, 0.1, 0.5)
_RETRY_S = 1.0
#: An operator's request has several rounds, each with its own timeout.
_PATIENCE_S = 30.0
_UNPOLLED_SHARE = 0.25
_SET_SIZE_MAX = 6
_PAGE_SIZE = 3
#: A set has the documents of this many recent requests.
_RECENT = 60
#: Every erasure is complete this long after the replicas have converged.
_COMPLETE_S = 40.0
#: An application's erasure is polled only if the regular pass comes within this time.
_DEADLINE_MAX_S = 30.0
#: Every clock has passed an order's cutoff by then.
_CUTOFF_AHEAD_S = 15.0
_FAILURES = (StoreError, AdminRequestRefused, NoAnswer)


class Erasure(msgspec.Struct, eq=False):
    """One request of a person, a customer or an auditor, with all attempts to serve it."""

    kind: str
    requested_s: float
    #: The documents that it covers.
    documents: list
    tenant: str = ""
    subject: str | None = None
    #: Of a set, each document's selector by its stored id.
    selectors: dict = {}
    #: The first attempt's cutoff, and when that attempt ended.
    created_until_ms: int | None = None
    first_ended_s: float | None = None
    #: The keys whose generation the first attempt did not learn. The command waits for those.
    unpinned: set = set()
    order_id: bytes | None = None
    #: The last status, and whether nothing more is expected of the erasure.
    status: object = None
    is_over: bool = False

    @property
    def subject_hash(self):
        return self.subject and hasher_of(self.tenant).hash(self.subject)

    def __str__(self):
        whose = "" if self.selectors else f" {self.subject or 'all'} of {self.tenant!r}"
        until = f"cutoff {self.created_until_ms}"
        return f"{self.kind} erasure{whose}, requested at {self.requested_s:.4f} s, {until}"


class Erasers(Trouble):
    """Starts erasures until it is stopped. They continue until they are complete."""

    stream = "erasers"

    def __init__(self, cluster):
        super().__init__(cluster)
        self.receipts = cluster.watch.receipts = ReceiptWatch(cluster)
        self.all = []
        #: The node that gets all requests. By default, each goes to a random machine.
        self.via = None
        self._tasks = []
        self._may_poll_all = asyncio.Event()

    async def run(self):
        self._stopped = False
        self._cluster.labels.chance = self._cluster.loop.stream("labels")
        while not self._stopped:
            (kind,) = self._chance.choices(list(_MIX), list(_MIX.values()))
            self.start(kind, is_polled=self._chance.random() > _UNPOLLED_SHARE)
            await asyncio.sleep(self._chance.uniform(*_PAUSE_S))
        self._cluster.labels.chance = None

    def start(self, kind, *, is_polled=True, tenant=None, subject=None):
        """Start an erasure in the background, and return it."""
        chance, cluster = self._chance, self._cluster
        erasure = Erasure(kind, cluster.now_s(), [])
        if kind == "set":
            self._select_set(erasure)
        else:
            tenants = TENANTS[1:] if kind == "tenant" else TENANTS
            erasure.tenant = chance.choice(tenants) if tenant is None else tenant
            erasure.subject = None if kind == "tenant" else subject or chance.choice(SUBJECTS)
            erasure.documents = self.receipts.documents_acknowledged(
                lambda op: cluster.labels.by_content[op.content].is_selected_by(
                    erasure.tenant, erasure.subject_hash
                )
            )
        self.all.append(erasure)
        serve = self._as_application if kind == "application" else self._as_operator
        self._tasks.append(cluster.loop.create_task(serve(erasure, is_polled)))
        return erasure

    async def finish(self):
        """Check that all erasures complete (I46). Call this once the faults have ended."""
        cluster = self._cluster
        await cluster.until_none(self._unexecuted_orders, _COMPLETE_S, _RETRY_S)
        self._may_poll_all.set()
        await asyncio.wait(self._tasks, timeout=_COMPLETE_S)
        for erasure, task in zip(self.all, self._tasks, strict=True):
            if task.done():
                task.result()
            else:
                task.cancel()
                if self._has_reported_future_document(erasure):
                    continue
                what = f"{erasure} does not complete: {erasure.status}"
                cluster.watch.violations.append(Violation("I46", what))
        cluster.watch.violations += self.receipts.judge_repeats()
        labels = (Label(one.tenant, (one.subject or SUBJECTS[0],)) for one in self.all)
        await asyncio.gather(*map(self._create_later_document, dict.fromkeys(labels)))

    async def _create_later_document(self, label):
        """Check that an erased subject or tenant can store documents again."""
        cluster, content = self._cluster, f"a later document of {label}"
        cluster.labels.by_content[content], give_up_s = label, cluster.now_s() + _CUTOFF_AHEAD_S
        while cluster.now_s() < give_up_s:
            with contextlib.suppress(StoreError, NoAnswer):
                await cluster.create(next(iter(cluster.rings.nodes)), content, write=3)
                return
            await asyncio.sleep(_RETRY_S)
        cluster.watch.violations.append(Violation("I46", f"{content} cannot be created"))

    def _unexecuted_orders(self):
        """List the copies that acknowledged orders have yet to remove."""
        return [
            f"I46: {document}: {what}: {erasure}"
            for erasure in self.all
            # The only disks with an order may have been wiped.
            if erasure.order_id and self.receipts.orders[erasure.order_id].stored_s
            if not erasure.is_over and not self._has_reported_future_document(erasure)
            for what, document in self.receipts.copies(
                erasure.documents, in_files=self._reaches_files(erasure)
            )
        ]

    def _has_reported_future_document(self, erasure):
        """Whether an order has failed because a wrong clock dated a document after it."""
        cluster, issued = self._cluster, self.receipts.orders.get(erasure.order_id)
        now_ms = START_MS + 1000 * cluster.now_s()
        return bool(issued and issued.found_future_date) and any(
            isinstance(part, Create) and part.created_at_ms > now_ms
            for parts in cluster.watch.stored_s.values()
            for part in parts
        )

    def _reaches_files(self, erasure):
        deadline_s = self._cluster.settings.lifecycle.erasure_deadline_s
        return erasure.kind != "application" or deadline_s <= _DEADLINE_MAX_S

    def _select_set(self, erasure):
        cluster, chance = self._cluster, self._chance
        recent = [op for op in cluster.history[-_RECENT:] if op.kind is Kind.CREATE]
        ids = list(dict.fromkeys(op.document_id for op in recent if op.document_id))
        for stored_id in chance.sample(ids, min(len(ids), chance.randint(1, _SET_SIZE_MAX))):
            tenant = cluster.tenant_of(stored_id)
            text = format_document_id(masked(stored_id, tenant))
            erasure.selectors[stored_id] = DocumentToErase(text, tenant=tenant)
        erasure.documents = self.receipts.documents_acknowledged(
            lambda op: op.document_id in erasure.selectors
        )

    # Operators ----------------------------------------------------------------------------

    async def _as_operator(self, erasure, is_polled):
        send = self._send_set if erasure.kind == "set" else self._send_order
        while not erasure.is_over:
            with contextlib.suppress(*_FAILURES):
                if (request := await send(erasure)) is None:
                    erasure.is_over = True
                    return
                if erasure.order_id and not is_polled:
                    await self._may_poll_all.wait()
                await self._poll(erasure, request)
                if self._has_reported_future_document(erasure):
                    return
            await asyncio.sleep(_RETRY_S)

    async def _send_order(self, erasure):
        """Send an order. Returns the request that polls it, or None if nothing was found."""
        until_ms = erasure.created_until_ms
        fields = {"tenant": erasure.tenant, "created_until_ms": until_ms}
        if erasure.subject is None:
            status = await self._ask(erasures.erase_tenant, EraseTenantRequest(**fields), "")
        else:
            request = EraseSubjectRequest(erasure.subject, **fields, missing_ok=bool(until_ms))
            status = await self._ask(erasures.erase_subject, request, "")
        if status.erasure is None:
            self.receipts.found_nothing(erasure, erasure.documents)
            return None
        self._ordered(erasure, bytes.fromhex(status.erasure))
        return ErasureStatusRequest(status.erasure)

    def _ordered(self, erasure, order_id):
        if erasure.order_id is None:
            erasure.documents = self.receipts.covered_by(order_id, erasure.documents)
            erasure.created_until_ms = self.receipts.orders[order_id].created_until_ms
        erasure.order_id = order_id

    async def _send_set(self, erasure):
        """Send a set's pages. Returns the request that polls it, or None if nothing was found."""
        selectors, receipts = erasure.selectors, self.receipts
        if erasure.first_ended_s is None:
            for stored_id, found, at_ms in await self._send_pages(
                erasure, self._new_id(), dry_run=True
            ):
                selectors[stored_id].generation = found.generation
                selectors[stored_id].created_until_ms = at_ms if found.generation is None else None
        erasure_id, page_count = self._new_id(), -(-len(selectors) // _PAGE_SIZE)
        results = await self._send_pages(erasure, erasure_id, dry_run=False)
        if errors := [found.error for _, found, _ in results if found.result is None]:
            erasure.status = errors
            raise AdminRequestRefused(errors[0])
        for stored_id, found, _ in results:
            if selectors[stored_id].generation is None:
                selectors[stored_id].generation = found.generation
        if erasure.first_ended_s is None:
            erasure.first_ended_s = self._cluster.now_s()
            erasure.unpinned = {id_ for id_, item in selectors.items() if item.generation is None}
            for stored_id, found, at_ms in results:
                until_ms = selectors[stored_id].created_until_ms or at_ms
                selectors[stored_id].created_until_ms = erasure.created_until_ms = until_ms
                if found.result == "not_found" and not found.unchecked_nodes:
                    missing = [one for one in erasure.documents if one.document_id == stored_id]
                    receipts.found_nothing(erasure, missing)
                    erasure.documents = [one for one in erasure.documents if one not in missing]
                    del selectors[stored_id]
        return ErasureStatusRequest(erasure_id, page_count) if selectors else None

    async def _send_pages(self, erasure, erasure_id, *, dry_run):
        """Return each document's stored id, its result, and the time of its page."""
        ids, results, is_repeat = list(erasure.selectors), [], erasure.first_ended_s is not None
        for number, start in enumerate(range(0, len(ids), _PAGE_SIZE)):
            page = ids[start : start + _PAGE_SIZE]
            documents = [msgspec.structs.replace(erasure.selectors[one]) for one in page]
            request = EraseDocumentsRequest(
                erasure_id, number, documents, missing_ok=is_repeat, dry_run=dry_run
            )
            for stored_id in () if dry_run else page:
                self.receipts.deleting(stored_id)
            response = await self._ask(erasures.erase_documents, request, "")
            for stored_id, found in zip(page, response.documents, strict=True):
                results.append((stored_id, found, response.erased_at_ms))
                if is_repeat and is_derived_from_key(stored_id):
                    wait_s = (
                        2 * response.clock_tolerance_ms / 1000 * (stored_id in erasure.unpinned)
                    )
                    self.receipts.repeated(
                        stored_id,
                        response.erased_at_ms,
                        found.generation,
                        erasure.first_ended_s + wait_s,
                    )
        return results

    async def _poll(self, erasure, request):
        """Poll until the receipt is complete, or until the erasure must be repeated."""
        confirmed, pause_s = set(), self._chance.choice(_POLL_S)
        while True:
            await asyncio.sleep(pause_s)
            pause_s = min(1.5 * pause_s, _RETRY_S)
            try:
                status = await self._ask(erasures.erasure_status, request)
            except _FAILURES:
                continue
            confirmed |= {node.node for node in status.nodes if node.state == "confirmed"}
            pending = [node for node in status.nodes if node.node not in confirmed]
            erasure.status = [*pending, *status.unwiped_nodes]
            if not erasure.status:
                self._completed(erasure)
                return
            if any(node.state in ("interrupted", "failed") for node in pending):
                self.receipts.met["erasure repeated"] += 1
                return
            if status.unwiped_nodes:
                await self._confirm_wiped_disks()

    async def _confirm_wiped_disks(self):
        """Confirm the former disks of the members whose disk was replaced (rule 3)."""

        async def confirm(node):
            unwiped = [disk for disk in node.former_disks.all() if not disk.wiped_at_s]
            in_use = {disk.node for disk in unwiped if disk.cause in (LEFT, GONE)}
            for name in dict.fromkeys(disk.node for disk in unwiped if disk.node not in in_use):
                await actions.confirm_wiped(node, name, "")

        with contextlib.suppress(*_FAILURES):
            await self._ask(confirm)

    def _completed(self, erasure):
        erasure.is_over = True
        self.receipts.met[f"{erasure.kind} erasure completed"] += 1
        self.receipts.completed(erasure)

    # Applications -------------------------------------------------------------------------

    async def _as_application(self, erasure, is_polled):
        subject_hash, state = erasure.subject_hash, None
        while not erasure.is_over:
            with contextlib.suppress(*_FAILURES):
                if state is None:
                    state = await self._ask_eraser("erase_subject", erasure.tenant, subject_hash)
                    if state is None:
                        self.receipts.found_nothing(erasure, erasure.documents)
                        erasure.is_over = True
                        return
                    self._limit_to_earlier_order(erasure, self.receipts.orders[state.erasure_id])
                    self._ordered(erasure, state.erasure_id)
                elif is_polled or self._may_poll_all.is_set():
                    state = await self._ask_eraser(
                        "subject_erasure", erasure.tenant, state.erasure_id
                    )
                erasure.status = state
            if state is None and erasure.order_id:
                # The order has expired, or was lost with its disks.
                return
            if state and state.is_complete:
                self._completed(erasure)
            elif state and state.unwiped_node_count:
                await self._confirm_wiped_disks()
            elif state and not self._reaches_files(erasure):
                return
            await asyncio.sleep(self._chance.choice(_POLL_S[1:]))

    def _limit_to_earlier_order(self, erasure, issued):
        """A response with an earlier erasure claims of later documents only that none was found."""
        if issued.issued_s < erasure.requested_s:
            until_ms = issued.created_until_ms
            later = [doc for doc in erasure.documents if doc.create.created_at_ms > until_ms]
            self.receipts.found_nothing(erasure, later)
            erasure.documents = [doc for doc in erasure.documents if doc not in later]

    # Requests -----------------------------------------------------------------------------

    def _new_id(self):
        return self._chance.randbytes(16).hex()

    def _require_detectable_clock_faults(self):
        """Raise NoAnswer as long as rule 4 applies."""
        since_s = self._cluster.watch.ahead_since_s
        running = [node for node in self._cluster.nodes.values() if not node.process.dead]
        if running and all(since_s.get(node.name, inf) < node.starts_s[-1] for node in running):
            raise NoAnswer("all nodes have started with their clocks ahead")

    async def _ask(self, route, *arguments):
        """Send an admin request to a random member."""
        self._require_detectable_clock_faults()
        name = self.via or self._chance.choice(list(self._cluster.rings.nodes))
        machine = self._cluster.nodes[name]
        return await _run_on(machine, lambda: route(machine.serving, *arguments))

    async def _ask_eraser(self, method, *arguments):
        """Call a ``SubjectEraser`` on a random machine."""
        self._require_detectable_clock_faults()
        machines = self._cluster.machines
        machine = machines[self.via or self._chance.choice(list(machines))]
        deadline_s = machine.clock.monotonic_s() + TIMEOUT_S
        return await _run_on(
            machine, lambda: getattr(machine.subject_eraser, method)(*arguments, deadline_s)
        )


async def _run_on(machine, call):
    """Run a coroutine in a machine's process, and return its result. Raises NoAnswer."""
    if machine.documents is None or machine.process.dead:
        raise NoAnswer(f"{machine.name} does not listen")
    task = machine.loop.spawn(machine.process, call())
    await asyncio.wait(
        [task, machine.gone], timeout=_PATIENCE_S, return_when=asyncio.FIRST_COMPLETED
    )
    if task.done():
        return task.result()
    task.add_done_callback(ignore_late_answer)
    raise NoAnswer(f"{machine.name} did not answer")
