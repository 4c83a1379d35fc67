"""Applications that repeat the erasure of a subject until it is ``backed_up``.

Each repeat covers all documents that were acknowledged before it. Some erasures follow the take of
a subject's only document, which no node can find but the backup may still have.
"""

import asyncio
from contextlib import suppress

import msgspec

from kvnode.store import SubjectErasure
from tests.simulation.clients import TIMEOUT_S
from tests.simulation.commands import FAILURES, run_on
from tests.simulation.labels import SUBJECTS, TENANTS, Label, hasher_of
from tests.simulation.plan import Trouble

REPEATS = "follower: erasures repeated"
UNKNOWN_ORDERS = "follower: polls of a lost erasure"
_PAUSE_S = (0.5, 5.0)
_POLL_S = (0.05, 1.5)
_REPEATED_SHARE = 0.15


class PendingErasure(msgspec.Struct, eq=False):
    """What an application keeps until an erasure is backed up."""

    tenant: str
    subject: str
    #: The last response, or None after a 404.
    state: SubjectErasure | None = None
    #: The documents that its order covers.
    documents: list | None = None

    @property
    def name(self):
        return self.tenant, hasher_of(self.tenant).hash(self.subject)

    def __repr__(self):
        return f"the erasure of {self.subject} of {self.tenant!r}: {self.state}"


class BackedUpErasures(Trouble):
    """Starts erasures until it is stopped. They continue until they are backed up."""

    stream = "backed-up erasures"

    def __init__(self, cluster, watch):
        super().__init__(cluster)
        self._watch, self._tasks = watch, []
        self.pending = []

    async def run(self):
        chance = self._chance
        while not self._stopped:
            erase = chance.choice([self.erase, self._take_and_erase])
            self.start(erase(chance.choice(TENANTS), chance.choice(SUBJECTS)))
            await asyncio.sleep(chance.uniform(*_PAUSE_S))

    def start(self, erasing):
        self._tasks.append(self._cluster.loop.create_task(erasing))

    def unfinished(self):
        """Describe the erasures that are still running."""
        for task in self._tasks:
            if task.done():
                task.result()
        is_done = all(task.done() for task in self._tasks)
        return [] if is_done else [f"not backed up: {self.pending}"]

    async def _take_and_erase(self, tenant, name):
        cluster, subject = self._cluster, f"{name} {len(self._tasks)}"
        content = f"the only document of {subject}"
        cluster.labels.by_content[content] = Label(tenant, (subject,))
        with suppress(*FAILURES):
            created = await cluster.create(self._via(), content, write=2)
            await asyncio.sleep(self._chance.uniform(*_PAUSE_S))
            await cluster.take(self._via(), created.document_id)
        await self.erase(tenant, subject)

    async def erase(self, tenant, subject):
        """Erase a subject, and return once that is backed up."""
        await self.finish(PendingErasure(tenant, subject))

    async def finish(self, erasure):
        """Poll and repeat an erasure, which may have started in a cluster that is lost."""
        self.pending.append(erasure)
        while True:
            with suppress(*FAILURES):
                await self._poll_or_repeat(erasure)
            state = erasure.state
            if state and state.is_backed_up:
                self._watch.backed_up(erasure, erasure.documents)
                break
            has_failed = state and state.dropped_node_count < state.node_count
            if (
                has_failed
                and state.remaining_count
                and self._watch.has_future_document(*erasure.name)
            ):
                break
            await asyncio.sleep(self._chance.uniform(*_POLL_S))
        self.pending.remove(erasure)

    async def _poll_or_repeat(self, erasure):
        if (state := erasure.state) and self._chance.random() > _REPEATED_SHARE:
            erasure.state = await self._send("subject_erasure", erasure.tenant, state.erasure_id)
            self._cluster.met[UNKNOWN_ORDERS] += erasure.state is None
            return
        self._cluster.met[REPEATS] += erasure.documents is not None
        documents = self._watch.documents_of(*erasure.name)
        erasure.state = await self._send("erase_subject", *erasure.name, record_missing=True)
        erasure.documents = documents

    def _via(self):
        return self._chance.choice(self._cluster.entrances)

    def _send(self, method, *arguments, **options):
        machine = self._cluster.machines[self._via()]
        arguments += (machine.clock.monotonic_s() + TIMEOUT_S,)
        return run_on(
            machine, lambda: getattr(machine.subject_eraser, method)(*arguments, **options)
        )
