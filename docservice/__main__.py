"""``python -m docservice`` serves the document API in a process without a database.

It reads the cluster file, keeps a connection to every node of its region, and sends each request to
a node with a replica of the document. Any number of these processes may run, on any machine.
"""

import argparse
import asyncio
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from cluster.commands.streams import attach
from cluster.config.nodefile import ProcessCredentials, read_credentials
from cluster.errors import UsageError
from docservice.process import Process
from kvnode.admin.health import INSECURE, Check, Weight, troubles
from kvnode.admin.listener import Route
from kvnode.admin.traces import ASK_WITHIN_S, TraceViews
from kvnode.client import ClusterClient
from kvnode.process import Program, run_program
from kvnode.security.certificates import CHECK_INTERVAL_S
from kvnode.topology.rings import rings_of
from kvnode.topology.settings import is_loopback
from kvnode.tracing import Tracer


def _arguments(argv: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m docservice", description=__doc__)
    parser.add_argument("--cluster-file", type=Path, required=True)
    parser.add_argument("--secret-file", type=Path, help="default: the secret is in a node's file")
    parser.add_argument("--region", help="which region to serve; default: the file's first")
    parser.add_argument("--host", help="where to listen; default: what the file says, or loopback")
    parser.add_argument("--port", type=int, required=True, help="of the document API")
    parser.add_argument("--ops-port", type=int, required=True, help="of /readyz and /metrics")
    return parser.parse_args(argv)


def _host(arguments: argparse.Namespace, credentials: ProcessCredentials) -> str:
    """Return where to listen. Raises UsageError if that is open to more than it should be."""
    host = str(arguments.host or credentials.listen or "127.0.0.1")
    if not (credentials.certificates or credentials.settings.insecure or is_loopback(host)):
        msg = (
            f"--host {host}: without TLS only loopback addresses are taken, such as 127.0.0.1; "
            "`stele cluster new` makes a secure cluster."
        )
        raise UsageError(msg)
    return host


def _client(process: Process, region: str, file: Path) -> ClusterClient:
    """The store behind a document service. Raises UsageError if there is no such region."""
    settings, certificates = process.settings, process.certificates
    nodes = settings.region_nodes(region)
    if not nodes:
        raise UsageError(f"{file}: there is no region {region!r}; check --region.")
    return ClusterClient(
        cluster_id=settings.cluster_id,
        secret=process.secret,
        rings=rings_of(settings),
        region=region,
        addresses={node.node_id: (node.host, node.rpc_port) for node in nodes},
        lifecycle=settings.lifecycle,
        clock=process.clock,
        entropy=process.entropy,
        log=process.log,
        release=process.release,
        tls=certificates.contexts if certificates else None,
    )


def _checks(process: Process, is_draining: bool, client: ClusterClient) -> list[Check]:
    shown, settings, is_ready = process.certificates, process.settings, client.ready
    ends = shown.trouble(process.clock.wall_ms() / 1000) if shown else ""
    return [
        Check("draining", Weight.UNREADY, "draining" * is_draining),
        Check("quorum", Weight.UNREADY, "" if is_ready else "most of the ring can't be reached"),
        Check("time", Weight.UNREADY, client.clock_guard.trouble),
        Check("capacity", Weight.WARNING, process.capacity.trouble),
        Check("certificate", Weight.WARNING, ends),
        Check("provider", Weight.WARNING, shown.provider_warning() if shown else ""),
        Check("openness", Weight.WARNING, INSECURE if settings.insecure else ""),
    ]


async def _run(arguments: argparse.Namespace, program: Program) -> None:
    file, log = arguments.cluster_file, program.log
    given = read_credentials(file, None, arguments.secret_file, log)
    host, certificates = _host(arguments, given), given.certificates
    process = Process(program, given.settings, given.secret, certificates, tables=False)
    settings = process.settings
    region = arguments.region or settings.node[0].region
    client = _client(process, region, file)
    draining, stop = asyncio.Event(), asyncio.Event()

    def checks() -> list[Check]:
        return _checks(process, draining.is_set(), client)

    def status() -> dict[str, Any]:
        reasons = troubles(checks(), Weight.UNREADY)
        return {
            "region": region,
            "ready": not reasons,
            "reasons": reasons,
            "warnings": troubles(checks(), Weight.WARNING),
            "capacity": msgspec.to_builtins(process.capacity.view()),
        }

    name, peers = f"docservice-{arguments.port}", settings.region_nodes(region)
    tracer = Tracer(name, settings.trace, process.clock, process.entropy)
    try:
        async with process.serving(
            client,
            client.access,
            TraceViews(tracer, client.asker(ASK_WITHIN_S), lambda: [one.node_id for one in peers]),
            region=region,
            host=host,
            ports=(arguments.port, arguments.ops_port),
            checks=checks,
            routes=[Route("GET", "status", status)],
            home=file.parent,
            drain=draining.set,
            stop=stop.set,
        ) as data:
            data.shed_clients_while(draining.is_set)
            redis_port = settings.redis.port(data.port)
            more = {} if redis_port is None else {"redis_port": redis_port}
            log.info("docservice.started", port=data.port, **more)
            while not stop.is_set():
                with suppress(TimeoutError):
                    async with asyncio.timeout(CHECK_INTERVAL_S):
                        await stop.wait()
                if certificates is not None:
                    certificates.reload_if_changed()
    finally:
        await client.close()
    log.info("docservice.stopped")


def main() -> int:
    """Serve until told to stop; the exit code is 0, or 1 with a last line that says why."""
    attach()
    arguments = _arguments(sys.argv[1:])
    serve = partial(_run, arguments)
    return run_program("docservice", str(arguments.port), serve, refusal=UsageError)


if __name__ == "__main__":
    sys.exit(main())
