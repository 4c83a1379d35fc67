"""Measures the whole life of a login code, by recipe, and beside PostgreSQL and Valkey.

Rules
-----
1. Each client sends the requests of one code after another. One code in five is never taken.
2. In each round, the stores get the same codes, in bursts that take turns in random order. The
   round ends when no cluster has a record or unerased content left, so it includes expiry, purge
   and erasure. All work outside a store's bursts counts as deferred.
3. A round is much shorter than the scrub's interval, so it includes no scrub.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from random import Random
from secrets import token_hex
from statistics import fmean
from typing import Final

import msgspec

from scripts.bench.ageing.logins import LIFECYCLE_CONFIG, TTL_S, is_used, wait_for_record_count
from scripts.bench.clusters import Stele
from scripts.bench.load import Endpoint, LoadError, connected, high_priority
from scripts.bench.peers import postgres, valkey
from scripts.bench.peers.hosting import CodeRecipe, Host
from scripts.bench.requests import Request, contents, http, succeeds
from scripts.bench.results import Line, Table, machine
from scripts.bench.rounds import ratio
from scripts.bench.servers import Servers
from scripts.bench.versions import THIS_TREE

CODES: Final = 2_400
ROUNDS: Final = 3
_CLIENTS_PER_ENDPOINT: Final = 4
_BURST_CODES: Final = 300
_IDLE_POLLS: Final = 5
_CONFIG: Final = "[documents]\nreuse_deleted_keys = true\n" + LIFECYCLE_CONFIG
_ELECTION: Final = "Prefer: election"
_PURPOSE: Final = "login"
#: Yields the requests of the code with a number. Each may depend on the previous one's response.
_Life = Callable[[int], Iterator[Request]]


def _nonce() -> str:
    return f"Request-Nonce: {token_hex(16)}"


def _take(key: str) -> Request:
    return Request(http("POST", f"/documents/take?key={key}", headers=[_nonce()]), succeeds)


def _create(key: str, user: str, ttl_s: int) -> list[Request]:
    """Store a code under a fresh key, with the headers that the clients send."""
    body = {"content": f"12345678 {user}", "ttl_seconds": ttl_s, "subjects": [user]}
    body["attributes"] = {"home": "a"}
    return [Request(http("POST", "/documents", body, key=key, headers=[_ELECTION]), succeeds)]


def _withdraw_and_put(key: str, user: str, ttl_s: int) -> list[Request]:
    """Store a code under its user's key, after a take that withdraws any earlier code."""

    def finds_nothing(received: bytes) -> bool | None:
        return None if succeeds(received) is None else received[9:12] == b"404"

    headers = [f"Stele-TTL: {ttl_s}", f"Stele-Subject: {user}", "If-None-Match: *", _nonce()]
    put = Request(http("PUT", f"/objects/{key}", b"12345678", headers=headers), succeeds)
    return [_take(key)._replace(judge=finds_nothing), put]


def _life_of_code(recipe: CodeRecipe, number: int) -> Iterator[Request]:
    key = f"code-{number}"
    yield from recipe.store(key, f"user-{number}", TTL_S)
    if is_used(number):
        yield recipe.take(key)


def _life_of_secret(number: int) -> Iterator[Request]:
    user, tickets = f"user-{number}", list[str]()

    def keep_ticket(received: bytes) -> bool | None:
        if succeeded := succeeds(received):
            tickets.append(msgspec.json.decode(received.partition(b"\r\n\r\n")[2])["ticket"])
        return succeeded

    body = {"content": f"12345678 {user}", "ttl_seconds": TTL_S, "subjects": [user]}
    yield Request(http("POST", "/secrets", body | {"purpose": _PURPOSE}), keep_ticket)
    if tickets and is_used(number):
        take = {"ticket": tickets[0], "purpose": _PURPOSE}
        yield Request(http("POST", "/secrets/take", take, headers=[_nonce()]), succeeds)


_TICKET_RECIPE: Final = "a secret"
_LIVES: Final[dict[str, _Life]] = {
    "a key per code": partial(_life_of_code, CodeRecipe([], _create, _take)),
    "a key per user": partial(_life_of_code, CodeRecipe([], _withdraw_and_put, _take)),
    _TICKET_RECIPE: _life_of_secret,
}


class _Clients:
    """An iterator of requests in which a code's next request follows its last response (rule 1)."""

    def __init__(self, lives: Iterator[Iterator[Request]]) -> None:
        self._lives = lives
        self._responded = deque[Iterator[Request]]()

    def __iter__(self) -> "_Clients":
        return self

    def __next__(self) -> Request:
        while True:
            life = self._responded.popleft() if self._responded else next(self._lives)
            if request := next(life, None):
                return request._replace(judge=partial(self._judge, life, request))

    def _judge(self, life: Iterator[Request], request: Request, received: bytes) -> bool | None:
        succeeded = request.judge(received)
        if succeeded is not None:
            self._responded.append(life)
        return succeeded


class _Lane:
    """One recipe on one store, and its CPU microseconds per code in each round."""

    def __init__(
        self,
        name: str,
        servers: Servers,
        endpoints: Sequence[Endpoint],
        life: _Life,
        clean_up: Sequence[Request] = (),
    ) -> None:
        self.name, self.servers, self._endpoints = name, servers, endpoints
        self._life, self._clean_up = life, clean_up
        #: This has an entry for each burst.
        self.requests_us: list[float] = []
        self.total_us: list[float] = []
        self._started_s = 0.0

    def _busy_s(self) -> float:
        return self.servers.cpu_s() - self.servers.idle_cores * time.monotonic()

    def start_round(self) -> None:
        self._started_s = self._busy_s()

    async def send(self, numbers: range) -> None:
        """Send the requests of these codes. Raises LoadError."""
        async with connected(self._endpoints, _CLIENTS_PER_ENDPOINT) as load:
            before_s = self._busy_s()
            (await load.send(_Clients(map(self._life, numbers)))).require_success()
            self.requests_us.append(1e6 * (self._busy_s() - before_s) / len(numbers))

    async def finish_round(self, codes: int) -> None:
        """Run the store's clean-up, and count all work of the round."""
        if self._clean_up:
            async with connected(self._endpoints[:1], 1) as load:
                (await load.send(iter(self._clean_up))).require_success()
            await self.servers.settle()
        self.total_us.append(1e6 * (self._busy_s() - self._started_s) / codes)


async def measure_codes(
    directory: Path,
    codes: int | None,
    *,
    say: Callable[[str], None],
    versions: Mapping[str, Path],
    rounds: int,
) -> Table:
    """Measure each recipe on each version, and the installed stores. Raises ClusterError."""
    notes, codes = list(machine(directory)), codes or CODES
    with ExitStack() as running:
        lanes: list[_Lane] = []
        clusters: list[Stele] = []
        for version, source in versions.items():
            for title, life in _LIVES.items():
                if title == _TICKET_RECIPE and not (source / "docservice/secrets.py").exists():
                    continue
                cluster = Stele(directory / f"cluster-{len(clusters)}", source, config=_CONFIG)
                clusters.append(running.enter_context(closing(cluster)))
                cluster.up()
                name = f"{'Stele' if version == THIS_TREE else version}, {title}"
                lanes.append(_Lane(name, *cluster.serving(), life))
        lanes += await _start_peers(Host(directory, [*contents(1, Random(1))], running), say)
        lanes = await _warm_up(lanes, say)
        await _measure_rounds(lanes, clusters, codes, rounds)
    method = (
        f"Milliseconds of CPU time per code, summed over three servers, minus their idle use; the "
        f"mean of {rounds} rounds of {codes:,} codes from {3 * _CLIENTS_PER_ENDPOINT} clients. "
        "The stores have no other documents. One code in five expires. The ratio is the median "
        "within a round, ± its standard error.",
        _compare_secret(lanes),
        "Stele's deferred work is the expiry, the purge and the erasure from the files. That of "
        "PostgreSQL is a `DELETE` of the expired codes and a `VACUUM`, and that of Valkey is the "
        "expiry. Neither removes the codes from its files, and Valkey has no index of subjects.",
    )
    lines = [_line(lane, lanes[0]) for lane in lanes]
    compared = [f"{version}, {title}" for version in [*versions][1:] for title in _LIVES]
    return Table("codes", lines, [*method, *notes], terminal_only=compared)


async def _start_peers(host: Host, say: Callable[[str], None]) -> list[_Lane]:
    lanes = []
    for module in (postgres, valkey):
        if reason := module.missing():
            say(f"{reason}.")
        else:
            stores = await module.start(host)
            for store in stores:
                if recipe := store.codes:
                    life = partial(_life_of_code, recipe)
                    lanes += [
                        _Lane(store.name, store.servers, recipe.endpoints, life, recipe.clean_up)
                    ]
    return lanes


def _compare_secret(lanes: Sequence[_Lane]) -> str:
    keyed, secret = lanes[0], lanes[[*_LIVES].index(_TICKET_RECIPE)]
    return (
        f"A secret takes {ratio(secret.total_us, keyed.total_us)} of the total of a key per code, "
        f"and {ratio(secret.requests_us, keyed.requests_us)} of its requests' time. The second "
        f"figure is the median of {len(keyed.requests_us)} pairs of bursts."
    )


async def _warm_up(lanes: Sequence[_Lane], say: Callable[[str], None]) -> list[_Lane]:
    """Return the lanes that accept their recipe. A release before 0.5 has no homes."""
    accepting = []
    for lane in lanes:
        try:
            await lane.send(range(-100, 0))
        except LoadError as error:
            if lane.name.startswith("Stele"):
                raise
            say(f"skipping {lane.name}: {error}")
        else:
            lane.requests_us.clear()
            accepting.append(lane)
    return accepting


async def _measure_rounds(
    lanes: Sequence[_Lane], clusters: Sequence[Stele], codes: int, rounds: int
) -> None:
    await wait_for_record_count(clusters, 0)
    started_s, before_s = time.monotonic(), [lane.servers.cpu_s() for lane in lanes]
    for _ in range(_IDLE_POLLS):
        await wait_for_record_count(clusters, 0)
    for lane, cpu_s in zip(lanes, before_s, strict=True):
        lane.servers.idle_cores = (lane.servers.cpu_s() - cpu_s) / (time.monotonic() - started_s)
    random, bursts = Random(1), max(1, codes // _BURST_CODES)
    for number in range(rounds):
        for lane in lanes:
            lane.start_round()
        bounds = [number * codes + burst * codes // bursts for burst in range(bursts + 1)]
        with high_priority():
            for first, end in pairwise(bounds):
                for lane in random.sample(lanes, len(lanes)):
                    await lane.send(range(first, end))
        await asyncio.sleep(TTL_S)
        await wait_for_record_count(clusters, 0)
        for lane in lanes:
            await lane.finish_round(codes)


def _line(lane: _Lane, first: _Lane) -> Line:
    return {
        "CPU ms per code": lane.name,
        "requests": fmean(lane.requests_us) / 1000,
        "deferred work": (fmean(lane.total_us) - fmean(lane.requests_us)) / 1000,
        "total": fmean(lane.total_us) / 1000,
        "first row to this": "" if lane is first else str(ratio(first.total_us, lane.total_us)),
    }
