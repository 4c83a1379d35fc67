"""Measures the whole life of a login code, with each of Stele's recipes.

Rules
-----
1. Each client sends the requests of one code after another. One code in five is never taken.
2. In each round, the clusters get the same codes, in bursts that take turns in random order. The
   round ends when no cluster has a record or unerased content left, so it includes expiry, purge
   and erasure. All work outside a cluster's bursts counts as deferred.
3. No round includes a scrub (``scripts.bench.node_hook``).
4. The sealed rows are counted in LevelDB's logs, so that any version can be measured. That happens
   before the first round, with codes that are all taken.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from random import Random
from secrets import token_hex
from statistics import fmean
from typing import Final

from kvnode.storage.sealing.values import MAGIC
from scripts.bench.ageing.logins import (
    LIFECYCLE_CONFIG,
    PARTITIONS,
    TTL_S,
    bucket_note,
    is_used,
    wait_for_record_count,
)
from scripts.bench.clusters import Stele
from scripts.bench.load import Endpoint, LoadError, connected, high_priority
from scripts.bench.requests import Request, http, succeeds
from scripts.bench.results import Line, Table, above_noise, machine
from scripts.bench.rounds import ratio
from scripts.bench.secrets import stele
from scripts.bench.servers import Servers
from scripts.bench.versions import THIS_TREE
from scripts.stage.cluster import REUSE_CONFIG, LocalCluster

CODES: Final = 2_400
ROUNDS: Final = 3
_CLIENTS_PER_ENDPOINT: Final = 4
_BURST_CODES: Final = 300
_IDLE_WAITS: Final = 5
_QUIET_S: Final = 3.0
_CONFIG: Final = f"[replication]\npartitions = {PARTITIONS}\n{REUSE_CONFIG}{LIFECYCLE_CONFIG}"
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
    return [Request(http("POST", "/documents", body, key=key), succeeds)]


def _withdraw_and_put(key: str, user: str, ttl_s: int) -> list[Request]:
    """Store a code under its user's key, after a take that withdraws any earlier code."""

    def finds_nothing(received: bytes) -> bool | None:
        return None if succeeds(received) is None else received[9:12] == b"404"

    headers = [f"Stele-TTL: {ttl_s}", f"Stele-Subject: {user}", "If-None-Match: *", _nonce()]
    put = Request(http("PUT", f"/objects/{key}", b"12345678", headers=headers), succeeds)
    return [_take(key)._replace(judge=finds_nothing), put]


def _life_of_code(
    store: Callable[[str, str, int], list[Request]], number: int
) -> Iterator[Request]:
    key = f"code-{number}"
    yield from store(key, f"user-{number}", TTL_S)
    if is_used(number):
        yield _take(key)


def _life_of_secret(number: int, token: str = "") -> Iterator[Request]:
    responses: list[bytes] = []

    def keep_response(received: bytes) -> bool | None:
        if succeeded := succeeds(received):
            responses.append(received)
        return succeeded

    yield stele.store_secret(f"user-{number}", TTL_S, token)._replace(judge=keep_response)
    if responses and is_used(number):
        yield stele.take_secret(responses[0], token)


_KEYED_RECIPE: Final = "a key per code"
_TICKET_RECIPE: Final = "a secret"
_LIVES: Final[dict[str, _Life]] = {
    _KEYED_RECIPE: partial(_life_of_code, _create),
    "a key per user": partial(_life_of_code, _withdraw_and_put),
    _TICKET_RECIPE: _life_of_secret,
}


class _Clients:
    """An iterator of requests in which a code's next request follows its last response (rule 1)."""

    def __init__(self, lives: Iterator[Iterator[Request]]) -> None:
        self._lives = lives
        self._responded = deque[Iterator[Request]]()

    def __iter__(self) -> _Clients:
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
    """One recipe on one cluster, and its CPU microseconds per code in each round."""

    def __init__(
        self,
        name: str,
        cluster: LocalCluster,
        servers: Servers,
        endpoints: Sequence[Endpoint],
        life: _Life,
    ) -> None:
        self.name, self.servers, self._endpoints = name, servers, endpoints
        self.cluster, self._life = cluster, life
        #: This has an entry for each burst.
        self.requests_us: list[float] = []
        self.total_us: list[float] = []
        self._started_s = 0.0
        #: What the benchmark's polls add to the servers' idle use.
        self.polling_cores = 0.0
        self.sealed_rows = 0.0

    def start_round(self) -> None:
        self._started_s = self.servers.busy_s()

    async def send(self, numbers: Sequence[int]) -> None:
        """Send the requests of these codes. Raises LoadError."""
        async with connected(self._endpoints, _CLIENTS_PER_ENDPOINT) as load:
            before_s = self.servers.busy_s()
            (await load.send(_Clients(map(self._life, numbers)))).require_success()
            self.requests_us.append(1e6 * (self.servers.busy_s() - before_s) / len(numbers))

    async def warm_up(self) -> None:
        """Send some logins, and count the rows that they seal (rule 4). Raises LoadError."""
        numbers, before = [*filter(is_used, range(-_BURST_CODES, 0))], self._count_sealed_rows()
        await self.send(numbers)
        self.requests_us.clear()
        await self.servers.settle()
        self.sealed_rows = (self._count_sealed_rows() - before) / len(numbers)

    def _count_sealed_rows(self) -> int:
        directories = map(self.cluster.var.node_directory, self.cluster.nodes)
        logs = (log for directory in directories for log in directory.glob("[0-9]*.log"))
        return sum(log.read_bytes().count(MAGIC) for log in logs)

    def finish_round(self, codes: int, polled_s: float) -> None:
        busy_s = self.servers.busy_s() - self._started_s - self.polling_cores * polled_s
        self.total_us.append(1e6 * busy_s / codes)


async def measure_codes(
    directory: Path,
    codes: int | None,
    *,
    say: Callable[[str], None],
    versions: Mapping[str, Path],
    rounds: int,
    secure: bool = False,
) -> Table:
    """Measure each recipe on each version. Raises ClusterError.

    With ``secure``, this tree's secrets are also measured with TLS.
    """
    notes, codes = list(machine(directory)), codes or CODES
    with ExitStack() as running:
        lanes: list[_Lane] = []
        for version, source in versions.items():
            for title, life in _LIVES.items():
                if title == _TICKET_RECIPE and not (source / "kvnode/model/secrets.py").exists():
                    continue
                cluster = Stele(directory / f"cluster-{len(lanes)}", source, config=_CONFIG)
                running.enter_context(closing(cluster)).up()
                name = f"{'Stele' if version == THIS_TREE else version}, {title}"
                lanes.append(_Lane(name, cluster, *cluster.serving(), life))
        if secure:
            nodes = stele.start(directory / "secure", versions[THIS_TREE], running, _CONFIG)
            life = partial(_life_of_secret, token=nodes.token)
            name = f"Stele, {_TICKET_RECIPE}, with TLS"
            lanes.append(_Lane(name, nodes.cluster, nodes.servers, nodes.endpoints, life))
        lanes = await _warm_up(lanes, say)
        sending_s = await _measure_rounds(lanes, [lane.cluster for lane in lanes], codes, rounds)
    method = (
        f"Milliseconds of CPU time per code, summed over three servers, minus their idle use; the "
        f"mean of {rounds} rounds of {codes:,} codes from {3 * _CLIENTS_PER_ENDPOINT} clients. "
        "The clusters have no other documents. One code in five expires. The ratio is the median "
        "within a round, ± its standard error. The sealed rows are those of a code that is taken.",
        *_comparisons(lanes),
        "Deferred work is the expiry, the purge and the erasure from the files.",
        bucket_note(codes, sending_s),
    )
    lines = [_line(lane, lanes[0]) for lane in lanes]
    compared = [f"{version}, {title}" for version in [*versions][1:] for title in _LIVES]
    return Table("codes", lines, [*method, *notes], terminal_only=compared)


def _comparisons(lanes: Sequence[_Lane]) -> Iterator[str]:
    """Compare this tree's secret and its key per code with a key per code in each version."""
    keyed, secret = lanes[0], lanes[[*_LIVES].index(_TICKET_RECIPE)]
    for base in (lane for lane in lanes if lane.name.endswith(_KEYED_RECIPE)):
        for lane in (secret,) if base is keyed else (secret, keyed):
            yield (
                f'"{lane.name}" takes {ratio(lane.total_us, base.total_us)} of the total of '
                f'"{base.name}", and {ratio(lane.requests_us, base.requests_us)} of its requests\' '
                f"time. The second figure is the median of {len(base.requests_us)} pairs of bursts."
            )


async def _warm_up(lanes: Sequence[_Lane], say: Callable[[str], None]) -> list[_Lane]:
    """Return the lanes that accept their recipe. A release before 0.5 has no homes."""
    accepting = []
    for lane in lanes:
        try:
            await lane.warm_up()
        except LoadError as error:
            if lane.name.startswith("Stele"):
                raise
            say(f"skipping {lane.name}: {error}")
        else:
            accepting.append(lane)
    return accepting


async def _measure_rounds(
    lanes: Sequence[_Lane], clusters: Sequence[LocalCluster], codes: int, rounds: int
) -> float:
    """Run the rounds, and return the mean duration of a round's bursts."""
    await wait_for_record_count(clusters, 0)
    # The polls cost the nodes as much as idling does, and more with TLS.
    polled = await _cores_during(lanes, lambda: wait_for_record_count(clusters, 0))
    quiet = await _cores_during(lanes, lambda: asyncio.sleep(_QUIET_S))
    for lane, polled_cores, quiet_cores in zip(lanes, polled, quiet, strict=True):
        lane.servers.idle_cores, lane.polling_cores = quiet_cores, polled_cores - quiet_cores
    random, bursts = Random(1), max(1, codes // _BURST_CODES)
    sending_s = []
    for number in range(rounds):
        started_s = time.monotonic()
        for lane in lanes:
            lane.start_round()
        bounds = [number * codes + burst * codes // bursts for burst in range(bursts + 1)]
        with high_priority():
            for first, end in pairwise(bounds):
                for lane in random.sample(lanes, len(lanes)):
                    await lane.send(range(first, end))
        sending_s.append(time.monotonic() - started_s)
        await asyncio.sleep(TTL_S)
        started_s = time.monotonic()
        await wait_for_record_count(clusters, 0)
        polled_s = time.monotonic() - started_s
        for lane in lanes:
            lane.finish_round(codes, polled_s)
    return fmean(sending_s)


async def _cores_during(lanes: Sequence[_Lane], wait: Callable[[], Awaitable[None]]) -> list[float]:
    """Return the cores that each lane's servers use during several waits."""
    started_s, before_s = time.monotonic(), [lane.servers.cpu_s() for lane in lanes]
    for _ in range(_IDLE_WAITS):
        await wait()
    elapsed_s, pairs = time.monotonic() - started_s, zip(lanes, before_s, strict=True)
    return [(lane.servers.cpu_s() - cpu_s) / elapsed_s for lane, cpu_s in pairs]


def _line(lane: _Lane, first: _Lane) -> Line:
    return {
        "CPU ms per code": lane.name,
        "requests": fmean(lane.requests_us) / 1000,
        "deferred work": above_noise((fmean(lane.total_us) - fmean(lane.requests_us)) / 1000),
        "total": fmean(lane.total_us) / 1000,
        "rows sealed": lane.sealed_rows,
        "first row to this": "" if lane is first else str(ratio(first.total_us, lane.total_us)),
    }
