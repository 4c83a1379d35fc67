"""Runs the code of ``stele`` commands in virtual time.

The erasure driver blocks while it waits. It runs in a greenlet, which hands each wait to the task
that started it, so the driver needs no thread and the run stays deterministic.
"""

import asyncio
from contextlib import contextmanager, suppress
from types import SimpleNamespace

import pytest
from greenlet import getcurrent, greenlet
from msgspec.structs import replace

from cluster.backup.nodes.client import NodeFailed
from cluster.backup.restore import restoring
from cluster.backup.storage.backends import BackupError
from cluster.backup.writer import taking, target
from cluster.erasure import driver
from kvnode.admin.reports import report_backup_info
from kvnode.errors import AdminRequestRefused, ReadFailed, StoreError
from kvnode.views import routes
from kvnode.views.backup import combine_reports
from tests.simulation.checker.history import NoAnswer
from tests.simulation.clients import ignore_late_answer

FAILURES = (StoreError, AdminRequestRefused, NoAnswer)
#: An operator's request has several rounds, each with its own timeout.
_PATIENCE_S = 30.0
_QUERY_TIMEOUT_S = 10.0
#: The one-way latency between the command and a node, which makes a backup take a while.
LATENCY_S = 0.01
_FOLLOWER_METHODS = {
    routes.FOLLOW: "follow",
    routes.FOLLOWER_MARK: "mark",
    routes.FOLLOWER_RESERVE: "reserve",
    routes.FOLLOWER_CONFIRM: "confirm",
    routes.FOLLOWER_GATE: "apply_gate_order",
}
_PAGE_SIZE = 3
#: Every poll reaches every node, so the real interval would take most of a history's CPU time.
_POLL_INTERVAL_S = 0.7


def virtual_time(loop):
    """Return a substitute for the module ``time``."""
    return SimpleNamespace(monotonic=loop.time, sleep=lambda for_s: wait_for(asyncio.sleep(for_s)))


@contextmanager
def in_virtual_time(loop):
    """Give the commands a simulation's clock and randomness, and let them take any client."""
    chance = loop.stream("commands")
    secrets = SimpleNamespace(
        token_hex=lambda size: chance.randbytes(size).hex(), randbelow=chance.randrange
    )
    with pytest.MonkeyPatch.context() as patch:
        for module in (driver, restoring):
            patch.setattr(module, "time", virtual_time(loop))
        for module in (driver, target):
            patch.setattr(module, "secrets", secrets)
        names = SimpleNamespace(token_bytes=loop.stream("layer names").randbytes)
        patch.setattr(taking, "secrets", names)
        patch.setattr(driver, "DOCUMENTS_PER_PAGE_MAX", _PAGE_SIZE)
        patch.setattr(driver, "_POLL_INTERVAL_S", _POLL_INTERVAL_S)
        patch.setattr(driver, "ErasureClient", lambda client: client)
        yield


async def run_blocking(function, *arguments):
    """Call a function that blocks in ``wait_for``, and return its result."""
    command = greenlet(function)
    command.gr_context = getcurrent().gr_context
    step = command.switch(*arguments)
    while not command.dead:
        try:
            result = await step
        # The command gets every exception, so it also unwinds when the simulation ends.
        except BaseException as error:  # noqa: BLE001
            step = command.throw(error)
        else:
            step = command.switch(result)
    return step


def wait_for(coroutine):
    """Block a function that ``run_blocking`` has called until a coroutine has its result."""
    return getcurrent().parent.switch(coroutine)


async def run_on(machine, call):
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


def _ignore_late_rejection(task):
    """Discard the 400 that a node sends after the command has given up. Other errors are bugs."""
    if not task.cancelled():
        with suppress(ValueError, AdminRequestRefused):
            task.result()


class SimNodes:
    """The nodes of a simulated cluster, with the interface that a backup uses."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._chance = cluster.loop.stream("backup")
        self.refresh()

    def refresh(self):
        cluster = self._cluster
        self.errors_by_node = {}
        reports = [report_backup_info(one.serving) for one in cluster.alive() if one.documents]
        if not reports:
            raise BackupError("no node responds")
        self.cluster_info = replace(
            combine_reports(reports),
            awaits_follower=any(report.awaits_follower for report in reports),
        )

    def available_nodes(self):
        return [machine.name for machine in self._cluster.alive()]

    async def query(self, node, question, _):
        return await self._send(
            node, lambda serving: serving.background.backup_reader.handle_decoded_request(question)
        )

    async def call(self, node, request):
        async def handle(serving):
            if request.route is routes.FOLLOWED_BACKUP:
                return serving.followed_backup.report()
            method = getattr(serving.followed_backup, _FOLLOWER_METHODS[request.route])
            return await method(request.body)

        return await self._send(node, handle)

    async def _send(self, node, handle):
        machine = self._cluster.nodes[node]
        await asyncio.sleep(self._chance.uniform(0.0, LATENCY_S))
        if machine.process.dead or machine.documents is None:
            raise NodeFailed("it does not listen")
        task = self._cluster.loop.spawn(machine.process, handle(machine.serving))
        await asyncio.wait(
            [task, machine.gone], timeout=_QUERY_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED
        )
        await asyncio.sleep(self._chance.uniform(0.0, LATENCY_S))
        if not task.done():
            task.add_done_callback(_ignore_late_rejection)
            self.errors_by_node[node] = "it does not answer"
            raise NodeFailed(self.errors_by_node[node])
        try:
            return task.result()
        except (ValueError, ReadFailed, AdminRequestRefused) as error:
            raise NodeFailed(str(error)) from error
