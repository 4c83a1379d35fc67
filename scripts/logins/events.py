"""Runs both shipped clients through one event at a time (``scripts.failover --only clients``).

A Python and a JavaScript application run at once, one with the URLs of all nodes and one with that
of Envoy. They then swap on a new cluster, because four applications would saturate two cores. Their
clients have default settings. No login may fail, except one whose ticket a failed region has
issued. Failed documents are only reported, because one replica acknowledges them.
"""

import asyncio
import re
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from itertools import cycle, islice, permutations
from pathlib import Path
from subprocess import PIPE
from typing import Final
from urllib.parse import urlsplit

import msgspec
from rich.console import Console

from cluster.commands.tables import AutoFitTable
from scripts.logins.application import Result
from scripts.stage.balancers import ENVOY, Balancer, missing
from scripts.stage.cluster import LocalCluster, wait_until
from scripts.stage.expect import expect
from scripts.stage.proxy import Link, lossy_proxy
from scripts.stage.report import print_raw, say

_LOGINS_PER_S: Final = 30
_KILLS, _HANGS = 20, 10
_HANG_S: Final = 8.0
_PHASE_S: Final = 4.0
#: Both clients send a request's head in one piece, and give each take its own nonce.
_TAKE_PATTERN: Final = re.compile(rb"(?is)POST /secrets/take .*?\r\nRequest-Nonce: (\S+)")
_TAKES_PER_DROP: Final = 10
_POLL_S: Final = 0.5
_RECOVERY_TIMEOUT_S: Final = 300.0
_APPLICATION_TIMEOUT_S: Final = 60.0
_FAILURES_SHOWN_MAX: Final = 20
_PROGRAMS: Final = {
    "Python": (sys.executable, "-m", "scripts.logins.application"),
    "JS": ("node", str(Path(__file__).with_name("application.mjs"))),
}


def wait_until_recovered(cluster: LocalCluster) -> None:
    """Wait until all nodes are ready, connected and in the load balancer's rotation."""
    balancer = Balancer(ENVOY, cluster.var.settings())

    def is_recovered() -> bool:
        time.sleep(_POLL_S)
        return {*cluster.nodes} <= {*balancer.rotation()} and not cluster.unready_reasons()

    wait_until(is_recovered, _RECOVERY_TIMEOUT_S)


def _restart(cluster: LocalCluster) -> None:
    cluster.stele("restart", "--all")


def _add_and_leave(cluster: LocalCluster) -> None:
    # On one machine, these two commands do the work of `stele add`.
    cluster.stele("layout", "stage", "--add", "a4")
    cluster.stele("layout", "commit")
    cluster.stele("leave", "a1")
    cluster.nodes[0] = cluster.regions["a"][0] = "a4"


def _kill(cluster: LocalCluster) -> None:
    for node in islice(cycle(cluster.regions["a"]), _KILLS):
        cluster.kill(node)
        cluster.start(node)
        wait_until_recovered(cluster)


def _hang(cluster: LocalCluster) -> None:
    for node in islice(cycle(cluster.regions["a"]), _HANGS):
        cluster.send_signal(node, signal.SIGSTOP)
        time.sleep(_HANG_S)
        cluster.send_signal(node, signal.SIGCONT)
        wait_until_recovered(cluster)


def _lose_region(region: str, cluster: LocalCluster) -> None:
    cluster.kill(*cluster.regions[region])
    time.sleep(_PHASE_S)
    cluster.stele("region", "gone", region, "--yes")
    cluster.start_in_background(*cluster.regions[region])
    time.sleep(2 * _PHASE_S)
    # Under load, the rebuild can outlast the usual timeout of a command.
    code = cluster.start_command("region", "back", region).wait(_RECOVERY_TIMEOUT_S)
    expect(code == 0, f"region {region} comes back")


class Event(msgspec.Struct, frozen=True):
    """Something that happens while the applications run."""

    cause: Callable[[LocalCluster], None]
    lost_region: str | None = None
    drops_responses: bool = False


EVENTS: Final[Mapping[str, Event]] = {
    # These come first, because a rebuild takes longer with every earlier login.
    **{f"region-{name}": Event(partial(_lose_region, name), name) for name in "ab"},
    "drop": Event(lambda _: time.sleep(2 * _PHASE_S), drops_responses=True),
    "restart": Event(_restart),
    "kill": Event(_kill),
    "hang": Event(_hang),
    "add-leave": Event(_add_and_leave),
}


@asynccontextmanager
async def _running(program: Sequence[str], urls: Sequence[str]) -> AsyncIterator[list[Result]]:
    """Run an application. The list has its results once the ``with`` block has ended."""
    process = await asyncio.create_subprocess_exec(
        *(*program, str(_LOGINS_PER_S), *urls),
        stdin=PIPE,
        stdout=PIPE,
        cwd=Path(__file__).parents[2],
        # Linux can divide CPU time by session, and each node has its own.
        start_new_session=True,
    )
    assert process.stdin is not None
    assert process.stdout is not None
    results: list[Result] = []
    try:
        first = await asyncio.wait_for(process.stdout.readline(), _APPLICATION_TIMEOUT_S)
        rest = asyncio.ensure_future(process.stdout.read())
        yield results
        process.stdin.close()
        code = await asyncio.wait_for(process.wait(), _APPLICATION_TIMEOUT_S)
        expect(code == 0, f"{program[-1]} exits with code 0")
        results += msgspec.json.Decoder(Result).decode_lines(first + await rest)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


def _loses_response(nonces: set[bytes], request: bytes) -> bool:
    """Select the first attempt of every tenth take of one application."""
    if (take := _TAKE_PATTERN.match(request)) is None or take[1] in nonces:
        return False
    nonces.add(take[1])
    return not len(nonces) % _TAKES_PER_DROP


async def _run_event(
    cluster: LocalCluster, event: Event, order: Sequence[str]
) -> dict[str, list[Result]]:
    """Return the results of each application. ``order`` has their routes."""
    routes = {"direct": [*map(cluster.http_url, cluster.nodes)], "Envoy": [cluster.edge_url]}
    results, links_by_application = {}, list[list[Link]]()
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        for language, route in zip(_PROGRAMS, order, strict=True):
            urls = routes[route]
            if event.drops_responses:
                loses = partial(_loses_response, set())
                ports = (urlsplit(url).port or 80 for url in urls)
                proxies = [stack.enter_context(lossy_proxy(port, loses)) for port in ports]
                urls = [f"http://127.0.0.1:{port}" for port, _ in proxies]
                links_by_application.append([link for _, link in proxies])
            results[f"{language} {route}"] = await enter(_running(_PROGRAMS[language], urls))
        await asyncio.to_thread(event.cause, cluster)
        await asyncio.to_thread(wait_until_recovered, cluster)
        await asyncio.sleep(_PHASE_S)
    for links in links_by_application:
        expect(any(link.lost_replies for link in links), "each application has lost a response")
    return results


def _report(name: str, results: Mapping[str, list[Result]]) -> bool:
    """Print an event's results, and return whether no login has failed that should not."""
    numbers = ("logins", "failed", "home lost", "slowest", "documents", "errors")
    table, errors = AutoFitTable((name, *numbers), numbers=numbers), Counter[str]()
    is_correct = True
    for application, own in results.items():
        logins = [result for result in own if result.kind == "login"]
        judged = [
            result for result in own if not result.error or result.home != EVENTS[name].lost_region
        ]
        failures = [result for result in judged if result.error]
        failed = Counter(result.kind for result in failures)
        errors.update(f"{application}, {result.kind}: {result.error}" for result in failures)
        is_correct &= not failed["login"]
        table.add_row(
            application,
            *(f"{count:,}" for count in (len(logins), failed["login"], len(own) - len(judged))),
            f"{max(login.seconds for login in logins):.2f} s",
            *(f"{count:,}" for count in (len(own) - len(logins), failed["document"])),
        )
    Console().print(table)
    for error, count in errors.most_common(_FAILURES_SHOWN_MAX):
        print_raw(f"FAILED: {count} x {error}")
    return is_correct


def measure(names: Sequence[str]) -> bool:
    """Run these events. Returns whether the logins have outlasted them all."""
    expect(not missing(ENVOY) and shutil.which("node"), "Envoy and Node.js are installed")
    is_correct = True
    for order in permutations(("direct", "Envoy")):
        with (
            tempfile.TemporaryDirectory() as directory,
            closing(LocalCluster(Path(directory), regions=2, edge=True)) as cluster,
        ):
            cluster.up()
            wait_until_recovered(cluster)
            for name in names:
                say(f"event: {name}")
                is_correct &= _report(name, asyncio.run(_run_event(cluster, EVENTS[name], order)))
    if is_correct:
        print_raw("No login failed, unless its ticket's home was lost.")
    return is_correct
