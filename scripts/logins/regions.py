"""Checks that logins outlast the loss of a region (``scripts.failover --only logins``).

The *application* is one Python client with the load balancer's URL, and names no region. A login
creates a secret, and takes it a moment later. In each case, one region is killed or hung, declared
gone, started or resumed, and brought back.

Rules
-----
1. Every login succeeds that starts once the load balancer and the other region have noticed the
   failure. Some logins of each phase wait with their take until the region is back.
2. No ticket works twice. Used tickets are sent again throughout, to both regions. Each region also
   issues tickets before it fails, so that they have both homes.
3. A forged or expired ticket, or a used one whose home is up, gets 404 or 410. These requests are
   sent without the client, whose retries would hide a 503. The application itself sends tickets of
   the failed region, which must not use up its retries. A region's last takes may be lost with it,
   so some of its unused tickets stand in for those, and first arrive when the other region is down.
4. All these tickets are sent only in every second period. The latencies of valid requests in the
   two kinds of period are compared.
"""

import asyncio
import logging
import random
import signal
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing, suppress
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any, Final

import aiohttp
import msgspec
from rich.console import Console

from cluster.commands.tables import AutoFitTable
from docservice.client import AsyncClient, CreatedSecret, SteleError
from scripts.stage.balancers import ENVOY, Balancer, balancer_for, missing
from scripts.stage.cluster import LocalCluster, wait_until
from scripts.stage.expect import expect
from scripts.stage.quantile import quantile
from scripts.stage.report import print_raw, say

#: The fault and the region of each case.
CASES: Final = tuple(product(("killed", "hung"), "ab"))
_PURPOSE: Final = "login"
_TTL_S: Final = 3600
_LOGINS_PER_S: Final = 10
#: Every this many logins, one waits with its take until the region is back.
_WAITING_LOGIN_PERIOD: Final = 10
#: The longest time between the create and the take of the other logins.
_TYPING_S: Final = 1.0
_BAD_TICKETS_PER_S: Final = 50
_PERIOD_S: Final = 1.0
_PHASE_S: Final = 4.0
#: How many used, unused and expiring tickets each region issues before a fault.
_EARLIER_TICKETS: Final = 5
_POLL_S: Final = 0.1
_RETURN_TIMEOUT_S: Final = 300.0
_REQUEST_TIMEOUT_S: Final = 15.0
#: Bad tickets may raise the median latency by this factor plus this time, which allows for noise.
_SLOWDOWN_MAX, _SLOWDOWN_MARGIN_MS = 1.5, 5.0
_FAILURES_SHOWN_MAX: Final = 20
_UNDETECTED: Final = "undetected"
_EXPECTED_CODES: Final = {
    "forged": "invalid-ticket",
    "expired": "ticket-expired",
    "used": "deleted",
}
_COLUMNS: Final = ("logins", "failed", "across", "bad tickets", "wrong", "twice")


class _Tickets:
    """The tickets of all cases so far."""

    def __init__(self) -> None:
        #: By home, the secrets that no login will take any more.
        self.used: defaultdict[str, list[CreatedSecret]] = defaultdict(list)
        self.expired: list[CreatedSecret] = []
        #: By home, unused secrets from before the home was declared gone (rule 3).
        self.lost: defaultdict[str, list[CreatedSecret]] = defaultdict(list)
        self.wins: Counter[str] = Counter()


class _Case:
    """The load during the loss and the return of one region, and its results."""

    def __init__(
        self, store: AsyncClient, session: aiohttp.ClientSession, tickets: _Tickets, region: str
    ) -> None:
        self._store, self._session, self._tickets, self._region = store, session, tickets, region
        #: Empty before the fault. The thread that injects the fault sets it.
        self.phase = ""
        self.counts: Counter[str] = Counter()
        self.failures: Counter[str] = Counter()
        #: The latencies of valid requests, by whether bad tickets were being sent.
        self.latencies_ms: dict[bool, list[float]] = {False: [], True: []}
        self._is_over = asyncio.Event()

    async def run(self, regions: list[str], meanwhile: Callable[[], None]) -> None:
        """Send the load while ``meanwhile`` runs in a thread, and wait for all responses."""
        for region in regions:
            await self._issue_earlier_tickets(region)
        await asyncio.sleep(2 * _PERIOD_S)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._repeat(tasks, _LOGINS_PER_S, self._log_in))
            send = partial(self._send_bad_ticket, regions)
            tasks.create_task(self._repeat(tasks, _BAD_TICKETS_PER_S, send))
            await asyncio.to_thread(meanwhile)
            self._is_over.set()
        for secret in self._tickets.used[self._region]:
            await self._take_once(secret, random.choice(regions))

    async def _repeat(
        self, tasks: asyncio.TaskGroup, per_s: int, send: Callable[[], Coroutine[Any, Any, None]]
    ) -> None:
        while not self._is_over.is_set():
            tasks.create_task(send())
            await asyncio.sleep(random.expovariate(per_s))

    @property
    def _is_judged(self) -> bool:
        return self.phase not in ("", _UNDETECTED)

    def _fail(self, column: str, message: str) -> None:
        self.counts[column] += 1
        self.failures[f"{self.phase}: {message}"] += 1

    # Logins -------------------------------------------------------------------------------------

    async def _log_in(self) -> None:
        secrets, is_judged = self._store.secrets, self._is_judged
        user = f"user-{random.getrandbits(64):x}"
        self.counts["logins"] += is_judged
        waits = is_judged and not self.counts["logins"] % _WAITING_LOGIN_PERIOD
        made = None
        try:
            create = secrets.create(user, purpose=_PURPOSE, ttl_seconds=_TTL_S, subjects=[user])
            made, created_in = await self._timed(create), self.phase
            await (self._is_over.wait() if waits else asyncio.sleep(random.random() * _TYPING_S))
            taken = await self._timed(secrets.take(made.ticket, purpose=_PURPOSE))
        except SteleError as error:
            if is_judged:
                request = f"take of home {made.home}" if made else "create"
                self._fail("failed", f"{request}: {type(error).__name__}: {error}")
        else:
            self._count_win(made)
            self.counts["across"] += is_judged and created_in != self.phase == "back"
            if taken.content != user:
                self._fail("failed", "a take returned another content")
        if made is not None:
            self._tickets.used[made.home].append(made)

    async def _timed[T](self, request: Awaitable[T]) -> T:
        started_s, is_judged = time.monotonic(), self._is_judged
        result = await request
        if is_judged:
            latency_ms = 1000 * (time.monotonic() - started_s)
            self.latencies_ms[_has_bad_tickets(started_s)].append(latency_ms)
        return result

    def _count_win(self, secret: CreatedSecret) -> None:
        self._tickets.wins[secret.ticket] += 1
        if self._tickets.wins[secret.ticket] > 1:
            self._fail("twice", f"a ticket of home {secret.home} has worked twice")

    # Other tickets ------------------------------------------------------------------------------

    async def _issue_earlier_tickets(self, region: str) -> None:
        """Create secrets in a region, as another application would, and take a third of them."""

        async def create(ttl_s: int) -> CreatedSecret:
            body = {"content": "earlier", "purpose": _PURPOSE, "ttl_seconds": ttl_s}
            headers = {"Stele-Region": region}
            async with self._session.post("/secrets", json=body, headers=headers) as response:
                text = await response.text()
            expect(response.ok, f"region {region} creates a secret, but it responds {text}")
            return msgspec.json.decode(text, type=CreatedSecret)

        for _ in range(_EARLIER_TICKETS):
            used, unused = await create(_TTL_S), await create(_TTL_S)
            expect(used.home == region, f"the load balancer sends creates to region {region}")
            await self._take_once(used, region)
            self._tickets.used[region] += used, unused
            if region == self._region:
                self._tickets.lost[region].append(await create(_TTL_S))
            self._tickets.expired.append(await create(1))

    async def _send_bad_ticket(self, regions: list[str]) -> None:
        if not _has_bad_tickets(time.monotonic()):
            return
        tickets, home, is_judged = self._tickets, random.choice(regions), self._is_judged
        kind, secret = random.choice([*_EXPECTED_CODES, "used"]), random.choice(tickets.used[home])
        if kind == "used" and home == self._region and self.phase != "back":
            is_judged = False
            if random.random() < 0.5:
                with suppress(SteleError):
                    await self._store.secrets.take(secret.ticket, purpose=_PURPOSE)
                    self._count_win(secret)
                return
        if kind == "used" and self.phase == "down" and home != self._region and tickets.lost[home]:
            code = await self._take_once(tickets.lost[home].pop(), home)
        elif kind == "used":
            # The first take of a ticket that was abandoned may win.
            is_judged &= secret.ticket in tickets.wins
            code = await self._take_once(secret, random.choice(regions))
        else:
            ticket = random.choice(tickets.expired).ticket if kind == "expired" else _forged(secret)
            code = await self._post_take(ticket, random.choice(regions))
        self.counts["bad tickets"] += is_judged
        if is_judged and code != _EXPECTED_CODES[kind]:
            self._fail("wrong", f"a {kind} ticket of home {home} got {code or 'the content'}")

    async def _take_once(self, secret: CreatedSecret, region: str) -> str:
        if not (code := await self._post_take(secret.ticket, region)):
            self._count_win(secret)
        return code

    async def _post_take(self, ticket: str, region: str) -> str:
        """Send one take, preferably to a region. Returns the error's code, or "" if it has won."""
        body, headers = {"ticket": ticket, "purpose": _PURPOSE}, {"Stele-Region": region}
        try:
            async with self._session.post("/secrets/take", json=body, headers=headers) as response:
                return "" if response.ok else str((await response.json(content_type=None))["code"])
        except (aiohttp.ClientError, TimeoutError) as error:
            return repr(error)


def _has_bad_tickets(at_s: float) -> bool:
    return bool(at_s // _PERIOD_S % 2)


def _forged(secret: CreatedSecret) -> str:
    return secret.ticket[:-1] + ("A" if secret.ticket[-1] != "A" else "B")


def _lose_and_bring_back(
    cluster: LocalCluster, balancer: Balancer, case: _Case, fault: str, region: str
) -> None:
    failed = cluster.regions[region]
    others = [node for node in cluster.nodes if node not in failed]

    def enter(phase: str, lasts_s: float = _PHASE_S) -> None:
        case.phase = phase
        say(f"region {region}, {fault}: {phase}")
        time.sleep(lasts_s)

    def send_signal(number: signal.Signals) -> None:
        for node in failed:
            cluster.send_signal(node, number)

    def is_detected() -> bool:
        time.sleep(_POLL_S)
        return balancer.rotation() == others and not any(
            cluster.view(node, "regions")["regions"][region]["connected"] for node in others
        )

    def is_back() -> bool:
        time.sleep(_POLL_S)
        return balancer.rotation() == cluster.nodes and not cluster.unready_reasons()

    time.sleep(2 * _PERIOD_S)
    enter(_UNDETECTED, 0.0)
    if fault == "hung":
        send_signal(signal.SIGSTOP)
    else:
        cluster.kill(*failed)
    wait_until(is_detected)
    enter("down")
    cluster.stele("region", "gone", region, "--yes")
    enter("declared gone")
    enter("running while gone", 0.0)
    if fault == "hung":
        send_signal(signal.SIGCONT)
    else:
        cluster.start_in_background(*failed)
    time.sleep(_PHASE_S)
    enter("returning", 0.0)
    cluster.stele("region", "back", region)
    wait_until(is_back, _RETURN_TIMEOUT_S)
    enter("back")


async def _run_cases(cluster: LocalCluster, balancer: Balancer) -> dict[str, _Case]:
    timeout, tickets, cases = aiohttp.ClientTimeout(total=_REQUEST_TIMEOUT_S), _Tickets(), {}
    connector = aiohttp.TCPConnector(limit=0)
    async with (
        AsyncClient(balancer.url) as store,
        aiohttp.ClientSession(balancer.url, timeout=timeout, connector=connector) as session,
    ):
        for fault, region in CASES:
            case = cases[f"{region} {fault}"] = _Case(store, session, tickets, region)
            steps = partial(_lose_and_bring_back, cluster, balancer, case, fault, region)
            await case.run([*cluster.regions], steps)
    return cases


def _print_report(cases: dict[str, _Case]) -> bool:
    """Print the results of all cases, and return whether they keep the rules."""
    numbers = (*_COLUMNS, "ms without", "ms with")
    table, failures = AutoFitTable(("region", *numbers), numbers=numbers), Counter[str]()
    for name, case in cases.items():
        for column in ("logins", "across", "bad tickets"):
            expect(case.counts[column], f"the case {name!r} has {column}")
        samples = [sorted(latencies_ms) for latencies_ms in case.latencies_ms.values()]
        latencies = (f"{median(sample):.1f}/{quantile(sample, 0.99):.0f}" for sample in samples)
        table.add_row(name, *(f"{case.counts[column]:,}" for column in _COLUMNS), *latencies)
        failures.update({f"{name}, {text}": count for text, count in case.failures.items()})
        without_ms, with_ms = map(median, samples)
        if with_ms > _SLOWDOWN_MAX * without_ms + _SLOWDOWN_MARGIN_MS:
            failures[f"{name}: bad tickets slow the valid requests"] += 1
    Console().print(table)
    print_raw("across: the logins whose create and take straddle the region's return")
    print_raw("ms: the median/p99 of valid creates and takes, without and with bad tickets")
    for failure, count in failures.most_common(_FAILURES_SHOWN_MAX):
        print_raw(f"WRONG: {count} x {failure}")
    if not failures:
        print_raw("Every login succeeded, and no ticket worked twice.")
    return not failures


def measure() -> bool:
    """Run all cases on a cluster like that of ``make up``. Returns whether they keep the rules."""
    expect(not missing(ENVOY), "Envoy is installed")
    # The client's warnings about the failed region would clutter the report.
    logging.disable()
    with (
        tempfile.TemporaryDirectory() as directory,
        closing(LocalCluster(Path(directory), regions=2, edge=True)) as cluster,
    ):
        cluster.up()
        with balancer_for(cluster, ENVOY) as balancer:
            return _print_report(asyncio.run(_run_cases(cluster, balancer)))
