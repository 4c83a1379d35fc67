"""Operators and applications that erase sets, subjects and tenants while other clients work.

Operators run the driver of ``stele erase``, and applications follow the protocol of ``POST
/subjects/erase``, through any machine. ``checker.receipts`` judges what they are told.

Rules
-----
1. An operator replays an incomplete receipt, as ``stele erase --receipt`` does.
2. Some orders are not polled until the end, because nodes must carry them out by themselves.
3. An operator confirms a disk as wiped only if it has really been replaced.
4. Some people return right after their erasure, and store new documents.
"""

import asyncio
import contextlib
from collections import deque
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from cluster.admin.cluster import ClusterUnreachable
from cluster.erasure import driver, output, replay
from cluster.errors import CommandError
from kvnode.admin import actions, erasure_routes
from kvnode.admin.reports import report_backup_info
from kvnode.errors import StoreError
from kvnode.model.record import Create
from kvnode.topology.ids import format_document_id, is_derived_from_key, parse_document_id
from kvnode.views.erasure_targets import DocumentTarget, SubjectTarget, TenantTarget
from kvnode.views.former_disks import GONE, LEFT, RETIRED
from tests.simulation.checker.history import Kind, NoAnswer, Violation
from tests.simulation.checker.receipts import ReceiptWatch
from tests.simulation.clients import TIMEOUT_S
from tests.simulation.commands import FAILURES, run_blocking, run_on, wait_for
from tests.simulation.labels import SUBJECTS, TENANTS, Label, hasher_of, masked
from tests.simulation.plan import Trouble
from tests.simulation.ports import START_MS

_MIX = {"set": 4, "subject": 4, "application": 3, "tenant": 1}
_PAUSE_S = (0.0, 4.0)
_POLL_S = (0.02, 0.1, 0.5)
_RETRY_S = 1.0
#: The values of ``--timeout-s``.
_TIMEOUTS_S = (2.0, 20.0)
_RETURNING_SHARE = 0.5
_UNPOLLED_SHARE = 0.25
_SET_SIZE_MAX = 6
#: A set has the documents of this many recent requests.
_RECENT = 60
#: Every erasure is complete this long after the replicas have converged.
_COMPLETE_S = 40.0
#: An application's erasure is polled only if the regular pass comes within this time.
_DEADLINE_MAX_S = 30.0
#: Every clock has passed an order's cutoff by then.
_CUTOFF_AHEAD_S = 15.0


class Erasure(msgspec.Struct, eq=False):
    """One request of a person, a customer or an auditor, with all attempts to serve it."""

    kind: str
    requested_s: float
    #: The documents that it covers.
    documents: list
    tenant: str = ""
    subject: str | None = None
    #: Of a set, each document's target by its stored id.
    targets: dict = {}
    #: The first order's cutoff.
    created_until_ms: int | None = None
    #: When the client first had an order's response, or the end of a set's first run.
    responded_s: float = inf
    first_order_id: bytes | None = None
    order_id: bytes | None = None
    #: The last status, and whether nothing more is expected of the erasure.
    status: object = None
    is_over: bool = False
    #: What the complete receipt has reported.
    remaining: int | None = None
    #: Whether its person stores new documents right after the response.
    returns: bool = False

    @property
    def subject_hash(self):
        return self.subject and hasher_of(self.tenant).hash(self.subject)

    def __str__(self):
        whose = "" if self.targets else f" {self.subject or 'all'} of {self.tenant!r}"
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
        #: Called with an erasure and its documents whenever it is reported as backed up.
        self.on_backed_up = lambda erasure, documents: None
        self._tasks, self._returns = [], []
        self._may_poll_all = asyncio.Event()

    async def run(self):
        self._cluster.labels.chance = self._cluster.loop.stream("labels")
        while not self._stopped:
            (kind,) = self._chance.choices(list(_MIX), list(_MIX.values()))
            erasure = self.start(kind, is_polled=self._chance.random() > _UNPOLLED_SHARE)
            erasure.returns = self._chance.random() < _RETURNING_SHARE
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
        await asyncio.gather(*self._returns)
        # A run that has already failed may wait for the follower until its timeout.
        await asyncio.wait(self._tasks, timeout=max(_TIMEOUTS_S) + _COMPLETE_S)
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
        cluster.watch.violations += self.receipts.judge_removals()
        labels = (Label(one.tenant, (one.subject or SUBJECTS[0],)) for one in self.all)
        await asyncio.gather(*map(self._create_later_document, dict.fromkeys(labels)))

    async def _create_later_document(self, label):
        """Check that an erased subject or tenant can store documents again."""
        cluster, content = self._cluster, f"a later document of {label}"
        cluster.labels.by_content[content], give_up_s = label, cluster.now_s() + _CUTOFF_AHEAD_S
        while cluster.now_s() < give_up_s:
            try:
                await cluster.create(next(iter(cluster.rings.nodes)), content, write=3)
            except (StoreError, NoAnswer) as error:
                reason = str(error)
            else:
                return
            await asyncio.sleep(_RETRY_S)
        cluster.watch.violations += self.receipts.judge_blocked(content, reason)

    async def _return(self, erasure, via):
        """Store a document for a subject whose erasure has just responded (rule 4)."""
        cluster, content = self._cluster, f"back after erasure {self.all.index(erasure)} via {via}"
        cluster.labels.by_content[content] = Label(
            erasure.tenant, (erasure.subject or SUBJECTS[0],)
        )
        await asyncio.sleep(self._chance.uniform(0.0, _RETRY_S / 2))
        # The history has recorded the failure.
        with contextlib.suppress(StoreError, NoAnswer):
            await cluster.create(via, content)

    def _unexecuted_orders(self):
        """List the copies that acknowledged orders have yet to remove."""
        return [
            f"I46: {document}: {what}: {erasure}"
            for erasure in self.all
            # The only disks with an order may have been wiped.
            if erasure.order_id and self.receipts.orders[erasure.order_id].stored_s
            if not erasure.is_over and not self._has_reported_future_document(erasure)
            for _, what, document in self.receipts.copies(
                erasure.documents, in_files=self._reaches_files(erasure)
            )
            # Waiting would not help. Such a copy is judged when its receipt is complete.
            if not self.receipts.is_misdated(document, erasure)
        ]

    def _has_reported_future_document(self, erasure):
        """Whether an order has failed because a wrong clock dated a document after it."""
        cluster, issued = self._cluster, self.receipts.orders.get(erasure.order_id)
        now_ms = START_MS + 1000 * cluster.now_s()
        return bool(issued and issued.found_future_date) and any(
            cluster.watch.exempt(document_id, future_date=part.created_at_ms > now_ms)
            for document_id, parts in cluster.watch.stored_s.items()
            for part in parts
            if isinstance(part, Create)
            and cluster.label_of(part).is_selected_by(erasure.tenant, erasure.subject_hash)
        )

    def _reaches_files(self, erasure):
        deadline_s = self._cluster.settings.lifecycle.erasure_deadline_s
        return erasure.kind != "application" or deadline_s <= _DEADLINE_MAX_S

    def _select_set(self, erasure):
        cluster, chance = self._cluster, self._chance
        recent = [*cluster.history[-_RECENT:], *cluster.secrets.history[-_RECENT:]]
        recent = [op for op in recent if op.kind is Kind.CREATE]
        ids = list(dict.fromkeys(op.document_id for op in recent if op.document_id))
        for stored_id in chance.sample(ids, min(len(ids), chance.randint(1, _SET_SIZE_MAX))):
            tenant = cluster.tenant_of(stored_id)
            text = format_document_id(masked(stored_id, tenant))
            erasure.targets[stored_id] = DocumentTarget(id=text, tenant=tenant)
        erasure.documents = self.receipts.documents_acknowledged(
            lambda op: op.document_id in erasure.targets
        )

    # Operators ----------------------------------------------------------------------------

    async def _as_operator(self, erasure, is_polled):
        receipt, pause_s = None, _RETRY_S
        erasure.is_over = erasure.kind == "set" and not erasure.targets
        while not (erasure.is_over or self._has_reported_future_document(erasure)):
            waits = is_polled or self._may_poll_all.is_set() or erasure.kind == "set"
            timeout_s = self._chance.choice(_TIMEOUTS_S[receipt is not None :]) if waits else 0.0
            # If no node responds at the start, there is no new receipt.
            with contextlib.suppress(ClusterUnreachable):
                receipt = await run_blocking(self._run_driver, erasure, receipt, timeout_s)
            if erasure.is_over:
                return
            if erasure.order_id and not waits:
                await self._may_poll_all.wait()
            if receipt and receipt.unwiped_nodes:
                await self.confirm_wiped_disks()
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _PAUSE_S[1])

    def _run_driver(self, erasure, earlier, timeout_s):
        """Run ``stele erase``, or replay its earlier receipt. Returns the receipt to replay."""
        client = _AdminClient(self, self._cluster, erasure)
        run = driver.Erasure(client) if earlier is None else _replay(client, earlier)
        erasure.status = earlier, run.observations
        # The length of the real user's name would change the course of the run.
        run.requested_by = "operator"
        if earlier is not None:
            self.receipts.met["erasure repeated"] += 1
            for target in run.observations.targets:
                target.missing_ok = True
        elif erasure.targets:
            run.add_targets(erasure.targets.values())
        elif erasure.subject:
            run.add_targets([SubjectTarget(subject=erasure.subject, tenant=erasure.tenant)])
        else:
            run.add_targets([TenantTarget(tenant=erasure.tenant, unattributed_ok=True)])
        error = run.run(timeout_s, lambda *_: None)
        receipt = run.build_receipt()
        if erasure.targets and earlier is None:
            erasure.targets = dict(zip(erasure.targets, receipt.documents, strict=True))
            self._first_run_ended(erasure, has_waited=not error and timeout_s == max(_TIMEOUTS_S))
        # Unlike a subject, a set or a tenant is backed up even if its cutoff has spared documents.
        if receipt.backed_up and (receipt.subjects or receipt.remaining == 0):
            self.on_backed_up(erasure, erasure.documents)
        # The nodes' part is checked here, and the follower's by ``following``, once it has healed.
        if receipt.obstacles <= {"unsaved"}:
            self._completed(erasure, receipt.remaining)
        elif receipt.orders and receipt.orders[0].is_missing and not erasure.order_id:
            self.receipts.found_nothing(erasure, erasure.documents)
            erasure.is_over = True
        return receipt

    def _first_run_ended(self, erasure, *, has_waited):
        erasure.responded_s = self._cluster.now_s()
        if not has_waited and any(
            t.has_key and t.generation is None for t in erasure.targets.values()
        ):
            # The replay then selects by creation time, so the operator must wait instead.
            erasure.responded_s += 2 * self._cluster.settings.lifecycle.clock_skew_max_s
        for stored_id, target in erasure.targets.items():
            if target.is_left_alone:
                missing = [one for one in erasure.documents if one.document_id == stored_id]
                self.receipts.found_nothing(erasure, missing)

    def ordered(self, erasure, order_id):
        """Record that an erasure's client has received the response with an order."""
        cluster, issued = self._cluster, self.receipts.orders[order_id]
        if erasure.order_id is None:
            erasure.first_order_id = order_id
            erasure.created_until_ms, erasure.responded_s = issued.created_until_ms, cluster.now_s()
            if erasure.returns and not self._may_poll_all.is_set():
                returns = (self._return(erasure, via) for via in cluster.machines)
                self._returns += map(cluster.loop.create_task, returns)
        issued.responded_s = min(issued.responded_s, erasure.responded_s)
        erasure.order_id = order_id

    async def confirm_wiped_disks(self):
        """Confirm the former disks of the members whose disk was replaced (rule 3)."""

        async def confirm(node):
            unwiped = [disk for disk in node.former_disks.all() if not disk.wiped_at_s]
            in_use = {disk.node for disk in unwiped if disk.cause in (LEFT, GONE, RETIRED)}
            for name in dict.fromkeys(disk.node for disk in unwiped if disk.node not in in_use):
                await actions.confirm_wiped(node, name, "")

        with contextlib.suppress(*FAILURES):
            machine = self._cluster.nodes[self.members()[0]]
            await run_on(machine, lambda: confirm(machine.serving))

    def _completed(self, erasure, remaining):
        erasure.is_over, erasure.remaining = True, remaining
        self.receipts.met[f"{erasure.kind} erasure completed"] += 1
        self.receipts.completed(erasure, remaining)

    # Applications -------------------------------------------------------------------------

    async def _as_application(self, erasure, is_polled):
        subject_hash, state = erasure.subject_hash, None
        # An order that has failed for a future date stays failed after that date has passed.
        while not (erasure.is_over or self._has_reported_future_document(erasure)):
            with contextlib.suppress(*FAILURES):
                if state is None:
                    state = await self._ask_eraser("erase_subject", erasure.tenant, subject_hash)
                    if state is None:
                        self.receipts.found_nothing(erasure, erasure.documents)
                        erasure.is_over = True
                        return
                    if state.settles_in_ms:
                        await asyncio.sleep(state.settles_in_ms / 1000)
                    self.ordered(erasure, state.order.id)
                elif is_polled or self._may_poll_all.is_set():
                    state = await self._ask_eraser(
                        "subject_erasure", erasure.tenant, state.erasure_id
                    )
                is_new, erasure.status = state is not erasure.status, state
                if state and is_new and state.dropped_node_count == state.node_count:
                    self.receipts.unreadable(erasure)
                if state and state.is_backed_up:
                    self.on_backed_up(erasure, erasure.documents)
                if state and state.remaining_count == 0:
                    self.receipts.found_nothing(erasure, erasure.documents)
            if state is None and erasure.order_id:
                # The order has expired, or was lost with its disks.
                return
            if state and state.is_complete:
                self._completed(erasure, state.remaining_count)
            elif state and state.unwiped_node_count:
                await self.confirm_wiped_disks()
            elif state and not self._reaches_files(erasure):
                return
            await asyncio.sleep(self._chance.choice(_POLL_S[1:]))

    # Requests -----------------------------------------------------------------------------

    def members(self):
        """Return the nodes in the order in which a command tries them."""
        names = list(self._cluster.rings.nodes)
        return [self.via] if self.via else self._chance.sample(names, len(names))

    async def _ask_eraser(self, method, *arguments):
        """Call a ``SubjectEraser`` on a random machine."""
        machines = self._cluster.machines
        machine = machines[self.via or self._chance.choice(list(machines))]
        deadline_s = machine.clock.monotonic_s() + TIMEOUT_S
        return await run_on(
            machine, lambda: getattr(machine.subject_eraser, method)(*arguments, deadline_s)
        )


def _replay(client, receipt):
    with TemporaryDirectory() as directory:
        path = Path(directory, "receipt.json")
        path.write_bytes(msgspec.json.encode(output.receipt_as_json(receipt, [])))
        return replay.read_receipts(client, [path])


class _AdminClient:
    """Stands in for ``ErasureClient``: it calls the admin routes of simulated nodes in turn."""

    def __init__(self, erasers, cluster, erasure):
        self._erasers, self._cluster, self._erasure = erasers, cluster, erasure
        self._nodes = deque(erasers.members())

    def fetch_cluster_info(self):
        async def report(node):
            return report_backup_info(node)

        return self._send(report)

    def fetch_followed_backups(self):
        nodes = [machine.serving for machine in self._cluster.alive() if machine.documents]
        if not nodes:
            raise ClusterUnreachable("no node responds")
        return [node.followed_backup.report() for node in nodes]

    def erase_documents(self, request):
        receipts, first_ended_s = self._erasers.receipts, self._erasure.responded_s
        ids = [masked(parse_document_id(one.id), one.tenant) for one in request.documents]
        for stored_id in () if request.dry_run else ids:
            receipts.deleting(stored_id)
        sent_s = self._cluster.now_s()
        response = self._send(erasure_routes.erase_documents, request, "")
        for stored_id, found in zip(ids, response.documents, strict=True):
            if found.remaining is None and not request.dry_run:
                self._cluster.watch.unread_erasures.add((stored_id, response.erased_at_ms))
            # With coarse clocks, another request's tombstone may have this one's timestamp.
            if is_derived_from_key(stored_id) and receipts.has_sent_tombstone(request, stored_id):
                receipts.repeated(
                    stored_id, response.erased_at_ms, found.generation, first_ended_s, sent_s
                )
                if request.is_replay:
                    self._cluster.watch.replayed(stored_id, response.erased_at_ms, found)
        return response

    def order_erasure(self, request):
        is_tenant = self._erasure.kind == "tenant"
        route = erasure_routes.erase_tenant if is_tenant else erasure_routes.erase_subject
        status = self._send(route, request, "")
        # The order of a set only rewrites files.
        if status.erasure and self._erasure.kind != "set":
            self._erasers.ordered(self._erasure, bytes.fromhex(status.erasure))
        return status

    def poll(self, request):
        return self._send(erasure_routes.erasure_status, request)

    def _send(self, route, *arguments):
        rejections = []
        for _ in range(len(self._nodes)):
            machine = self._cluster.nodes[self._nodes[0]]
            try:
                return wait_for(run_on(machine, lambda m=machine: route(m.serving, *arguments)))
            except FAILURES as error:
                rejections += [] if isinstance(error, NoAnswer) else [CommandError(str(error))]
            self._nodes.rotate(-1)
        raise rejections[0] if rejections else ClusterUnreachable("no node responds")
