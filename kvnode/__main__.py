"""``python -m kvnode run`` runs a node, with the document API on top of it.

``python -m kvnode.storage`` must have made the node's database before.
"""

import argparse
import asyncio
import os
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

from cluster.commands.streams import attach
from cluster.config.nodefile import only_name, read_credentials
from cluster.config.topology import node_named
from cluster.errors import UsageError
from cluster.local.vardir import VarDirectory
from docservice.process import Process
from kvnode.admin.actions import routes
from kvnode.admin.console.pages import Console
from kvnode.admin.health import check
from kvnode.admin.metrics.families import MetricCollector
from kvnode.admin.metrics.node import node_metrics
from kvnode.admin.metrics.requests import CoordinatorMetrics
from kvnode.admin.traces import ASK_WITHIN_S, TraceViews
from kvnode.errors import CannotStart, CorruptBlock
from kvnode.log import Log
from kvnode.node import Node
from kvnode.process import Program, run_program
from kvnode.rpc.requests import Requester
from kvnode.rpc.timers import COALESCING_S, Coalescing
from kvnode.storage.database import is_corruption, is_full, text_of
from kvnode.storage.disk import DiskGuard
from kvnode.storage.identity import Identity
from kvnode.storage.leveldb import ClosedWhileFull, LevelDBEngine
from kvnode.storage.recovery.mapped import BUS_ERROR, last_fault, unreadable_table, watch_for_faults
from kvnode.storage.recovery.replacement import (
    has_set_aside,
    mark_corrupt,
    replace_if_corrupt,
    truncate_torn_writes,
)
from kvnode.system import SystemClock
from kvnode.topology.rings import rings_of
from kvnode.topology.settings import StorageSettings
from kvnode.views.nodes import DrainState
from kvnode.views.pasting import RemoteTyping


def _arguments(argv: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m kvnode", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    run = commands.add_parser("run", help="serve a database")
    run.add_argument("--cluster-file", type=Path, required=True)
    run.add_argument("--node", help="the node's id in the cluster file; default: whose file it is")
    run.add_argument("--directory", type=Path, required=True, help="its database")
    run.add_argument("--secret-file", type=Path, help="default: the secret is in the node's file")
    return parser.parse_args(argv)


def _open_engine(
    directory: Path, identity: Identity, storage: StorageSettings, disk: DiskGuard, log: Log
) -> LevelDBEngine:
    """Open the node's database, or an empty one in its place if it is damaged.

    Raises CannotStart.
    """

    def failed(error: BaseException) -> None:
        if isinstance(error, ClosedWhileFull):
            # Services that wait for a commit would never finish.
            log.info("node.stopped", detail="the disk is full; unacknowledged writes are dropped")
            os._exit(0)
        # It is no longer known which writes are durable. Only a new start can find out.
        try:
            if is_corruption(error):
                _start_anew(directory, text_of(error), log)
        except OSError as reason:
            detail = f"the database is damaged, which the next start must find by itself: {reason}"
            log.error("database.unmarked", detail=detail)
        finally:
            detail = f"a write failed, this node ends: {text_of(error)}"
            log.error("engine.failed", detail=detail)
            os._exit(1)

    def make_room() -> None:
        log.warning("disk.filled", detail="a write found no space; any ballast is released")
        try:
            disk.release()
        except OSError as error:
            raise CannotStart(f"cannot release the ballast in {directory}: {error}") from error

    def space_changed(is_out: bool) -> None:
        disk.exhausted = is_out
        if is_out:
            detail = f"this node only serves reads until space is freed for {directory}"
            log.error("disk.full_reached", detail=detail)
        else:
            log.warning("disk.full_cleared", detail="the database is writable again")

    try:
        _recover(directory, identity, storage, log)
    except CannotStart as error:
        if not is_full(error):
            raise
        make_room()
        _recover(directory, identity, storage, log)
    return LevelDBEngine(
        directory,
        asyncio.get_running_loop(),
        fsync=storage.fsync,
        failed=failed,
        make_room=make_room,
        space_changed=space_changed,
    )


def _recover(directory: Path, identity: Identity, storage: StorageSettings, log: Log) -> None:
    """Repair what a crash left, or replace a damaged database. Raises CannotStart."""
    _heed_last_fault(directory, log)
    for cut in truncate_torn_writes(directory, synced=storage.fsync == "always"):
        detail = f"a write was under way when this node last ended; {cut} were cut off"
        log.warning("database.mended", detail=detail)
    replaced = replace_if_corrupt(directory, identity, SystemClock().wall_ms())
    if replaced is not None:
        detail = (
            f"the database was damaged and is in {directory / replaced.aside} now; this node "
            "starts with an empty one and gets its documents from its peers; remove the old one "
            "when all nodes are well"
        )
        log.error("database.replaced", reason=replaced.reason, detail=detail)


def _heed_last_fault(directory: Path, log: Log) -> None:
    """Check the tables if the last process ended with SIGBUS (``kvnode.storage.recovery.mapped``).

    Raises CannotStart.
    """
    if not directory.is_dir():
        # There is no database, which ``LevelDBEngine`` will report.
        return
    try:
        if fault := last_fault(directory):
            detail = f"the last process of this node ended by a signal: {fault}"
            if fault == BUS_ERROR:
                detail += "; the disk may have failed to read, so all tables are read first"
            log.error("node.crashed", detail=detail)
        if fault == BUS_ERROR and (damage := unreadable_table(directory)):
            mark_corrupt(directory, damage)
        watch_for_faults(directory)
    except OSError as error:
        raise CannotStart(f"cannot check the database in {directory}: {error}") from error


def _start_anew(directory: Path, reason: str, log: Log) -> None:
    """Mark the database as damaged, and run this process's command again, which puts it aside.

    If a database was put aside before, this only marks the database and returns. Then the disk may
    be failing, and a human must decide whether to trust it.
    """
    before = has_set_aside(directory)
    mark_corrupt(directory, reason)
    if not before:
        log.error("database.damaged", detail=f"this node starts anew: {reason}")
        os.execv(sys.executable, sys.orig_argv)  # noqa: S606 (the command that is running)


async def _start(node: Node, directory: Path, log: Log) -> None:
    try:
        await node.start()
    except CorruptBlock as error:
        try:
            _start_anew(directory, str(error), log)
        except OSError as reason:
            raise CannotStart(
                f"{error}, and the database can't be marked as damaged: {reason}"
            ) from error
        raise CannotStart(
            f"{error}, though a damaged database was put aside before: is the disk sound?"
        ) from error


def _new_node(arguments: argparse.Namespace, process: Process, listen: str) -> Node:
    """Open the node's database, and build the node on it. Raises CannotStart or UsageError."""
    settings, log = process.settings, process.log
    own = node_named(settings, arguments.node)
    directory, storage = arguments.directory, settings.storage
    identity = Identity.new(settings, own.id)
    disk = DiskGuard(
        directory, ballast_bytes=storage.ballast_bytes, low_bytes=storage.disk_low_bytes
    )
    return Node(
        settings,
        own,
        rings_of(settings),
        process.secret,
        engine=_open_engine(directory, identity, storage, disk, log),
        disk=disk,
        clock=process.clock,
        entropy=process.entropy,
        log=log,
        capacity=process.capacity,
        certificates=process.certificates,
        listen=listen,
        release=process.release,
        coalescing=Coalescing(process.entropy.uniform(0.0, COALESCING_S)),
    )


async def _run(arguments: argparse.Namespace, program: Program) -> None:
    if not arguments.node:
        raise UsageError(
            f"{arguments.cluster_file} is not the file of one node; say which with --node."
        )
    given = read_credentials(
        arguments.cluster_file, arguments.node, arguments.secret_file, program.log
    )
    process = Process(program, given.settings, given.secret, given.certificates, tables=True)
    node, home = _new_node(arguments, process, given.listen), arguments.cluster_file.parent
    settings = node.settings
    try:
        await _start(node, arguments.directory, program.log)
        asker = Requester(node.transport, node.clock, ASK_WITHIN_S)
        traces = TraceViews(node.tracer, asker, node.all_peers)
        calls = CoordinatorMetrics(node.coordinator.copies)
        process.registry.register(MetricCollector(partial(node_metrics, node)))
        process.registry.register(calls)
        typing = (
            RemoteTyping("stele", "DIR", settings.node) if settings.secure else VarDirectory(home)
        )
        async with process.serving(
            node.coordinator,
            node.access,
            traces,
            region=node.region,
            host=node.listen,
            ports=(node.own.http_port, node.own.ops_port),
            checks=partial(check, node),
            routes=routes(node, given.settings),
            home=home,
            drain=node.background.draining.leave,
            stop=node.request_stop,
            jobs=node.jobs,
            pages=lambda operators: (
                Console(node, process.traffic, process.events, traces, typing, operators).add_routes
            ),
            directory=arguments.directory,
            counts=calls,
            own=node.coordinator,
        ) as data:
            draining = node.background.draining
            draining.requests = lambda: (int(process.traffic().requests), data.in_flight)
            draining.clients = data.staying
            data.shed_clients_while(lambda: draining.stage is not DrainState.SERVING)
            await node.run()
    finally:
        await node.stop()


def main() -> int:
    attach()
    arguments = _arguments(sys.argv[1:])
    # ``_run`` reports a file that can't be read.
    with suppress(UsageError):
        arguments.node = arguments.node or only_name(arguments.cluster_file)
    serve = partial(_run, arguments)
    return run_program("node", arguments.node or "", serve, refusal=UsageError)


if __name__ == "__main__":
    sys.exit(main())
