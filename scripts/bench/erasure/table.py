"""Measures erasure beside two sizes of cold data. Costs that follow the job have a ratio near 1.

Rules
-----
1. The clusters take turns. Each round starts after the previous round's tombstones are purged.
2. Other versions erase one person, at the larger size. They may rewrite all their data for that.
3. An hour of logins is extrapolated from two runs, each of which lasts until its documents are
   swept and purged. Logins at the real rate show what the logs and key files get, which depends on
   batching. An hour's logins at full speed show the tables, which depend on the volume.
4. Those two figures are not added. An hour's logins fill only a part of a write buffer, so the
   tables are either none, or a flush and perhaps a merge of what the load has written.
"""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from docservice.client import Client
from scripts.bench.ageing.logins import log_in
from scripts.bench.erasure.cluster import DOCUMENTS_PER_PERSON, TAKES, ColdCluster, Erasure
from scripts.bench.erasure.exposure import exposure_s
from scripts.bench.results import Line, Table, machine
from scripts.bench.versions import THIS_TREE

ROUNDS: Final = 3
_DOCUMENTS: Final = 500_000
_SIZE_RATIO: Final = 10
_SECRETS_PER_ROUND: Final = 3
_HOUR_S: Final = 3_600
#: Logins repeat their pattern after this many.
_LOGIN_PERIOD: Final = 10
_PACED_LOGINS: Final = 4 * _LOGIN_PERIOD
_CLIENTS: Final = 12
_MB: Final = 1e6

#: Figures by row.
_Column = dict[str, float]


async def measure_erasure(
    directory: Path,
    documents: int | None,
    *,
    say: Callable[[str], None],
    versions: Mapping[str, Path],
    rounds: int,
) -> Table:
    """Measure all rows in new clusters. Raises ClusterError."""
    notes = list(machine(directory))
    larger = max(documents or _DOCUMENTS, _SIZE_RATIO * DOCUMENTS_PER_PERSON * rounds)
    sizes = larger // _SIZE_RATIO, larger
    with ExitStack() as running:
        clusters = []
        for size in sizes:
            say(f"loading {size:,} documents ...")
            cluster = ColdCluster(directory / str(size), versions[THIS_TREE], size)
            clusters.append(running.enter_context(closing(cluster)))
            await cluster.start_and_load()
        small, large = await _measure_columns(clusters, rounds, larger, say)
    lines: list[Line] = [
        {
            "": name,
            f"{sizes[0]:,}": small[name],
            f"{larger:,}": large[name],
            "ratio": large[name] / small[name] if small[name] else "",
        }
        for name in small
    ]
    others = list(versions)[1:]
    for number, version in enumerate(others):
        say(f"{version}: loading {larger:,} documents ...")
        with closing(
            ColdCluster(directory / f"other-{number}", versions[version], larger)
        ) as other:
            await other.start_and_load()
            theirs = erasure_column([await other.erase_after_takes()])
        for line in lines:
            line[version] = theirs.get(str(line[""]), "")
    return Table("erasure", lines, [*_method(rounds, larger), *notes], terminal_only=others)


async def _measure_columns(
    clusters: Sequence[ColdCluster], rounds: int, documents: int, say: Callable[[str], None]
) -> list[_Column]:
    erasures: list[list[Erasure]] = [[] for _ in clusters]
    exposures_s: list[list[float]] = [[] for _ in clusters]
    for _ in range(rounds):
        for cluster, done, took_s in zip(clusters, erasures, exposures_s, strict=True):
            done.append(await cluster.erase_after_takes())
            took_s += [exposure_s(cluster) for _ in range(_SECRETS_PER_ROUND)]
            say(f"{cluster.people * DOCUMENTS_PER_PERSON:,} documents: {done[-1]}")
        for cluster in clusters:
            cluster.wait_until_purged()
    say("sending logins ...")
    logins = await asyncio.gather(
        *(asyncio.to_thread(_login_column, cluster, documents) for cluster in clusters)
    )
    return [
        erasure_column(done)
        | {"taken until no key opens it, s": median(took_s), "the slowest take, s": max(took_s)}
        | login_column
        for done, took_s, login_column in zip(erasures, exposures_s, logins, strict=True)
    ]


def erasure_column(erasures: Sequence[Erasure]) -> _Column:
    written_mb = [erasure.written_bytes / _MB for erasure in erasures]
    return {
        "erase a person, s": median(erasure.seconds for erasure in erasures),
        "its CPU time, s": median(erasure.cpu_s for erasure in erasures),
        "its writes, MB": median(written_mb),
        "the most in any round, MB": max(written_mb),
        "tables written during the takes, MB": max(e.takes_table_bytes for e in erasures) / _MB,
    }


def _login_counts(documents: int) -> tuple[int, int]:
    """Return the logins at the real rate and at full speed. A small benchmark sends fewer."""
    share = min(1.0, documents / _DOCUMENTS)
    paced, fast = (max(_LOGIN_PERIOD, round(share * n)) for n in (_PACED_LOGINS, _HOUR_S))
    return paced // _LOGIN_PERIOD * _LOGIN_PERIOD, fast


def _login_column(cluster: ColdCluster, documents: int) -> _Column:
    paced, fast = _login_counts(documents)
    before_bytes, started_s = cluster.written_bytes(), time.monotonic()
    with cluster.watching_tables() as early_tables, Client(cluster.http_urls) as client:
        for number in range(paced):
            time.sleep(max(0.0, started_s + number - time.monotonic()))
            log_in(client, number)
        cluster.wait_until_purged()
        paced_bytes = cluster.written_bytes() - before_bytes
    with cluster.watching_tables() as tables, ThreadPoolExecutor(_CLIENTS) as pool:
        shares = (range(paced + first, paced + fast, _CLIENTS) for first in range(_CLIENTS))
        [*pool.map(partial(_send_logins, cluster), shares)]
        cluster.wait_until_purged()
    early_bytes = sum(early_tables.values())
    rows_mb = (paced_bytes - early_bytes) * _HOUR_S / paced / _MB
    tables_mb = (early_bytes + sum(tables.values())) * _HOUR_S / (paced + fast) / _MB
    return {"logs and keys of an hour, MB": rows_mb, "tables written meanwhile, MB": tables_mb}


def _send_logins(cluster: ColdCluster, numbers: range) -> None:
    with Client(cluster.http_urls) as client:
        for number in numbers:
            log_in(client, number)


def _method(rounds: int, documents: int) -> list[str]:
    paced, fast = _login_counts(documents)
    return [
        "The columns are the numbers of cold documents of 1 KB on three nodes. Bytes and CPU time "
        "are summed over the nodes. The bytes are those passed to write() for databases and keys, "
        "including the zeros that preallocate LevelDB's log.",
        f"In each of {rounds} rounds, {TAKES} codes are stored and taken, and `stele erase` erases "
        f"a person with {DOCUMENTS_PER_PERSON} documents. Its time includes the start of the "
        f"command. Then {_SECRETS_PER_ROUND} secrets are taken. The figures are medians; the "
        "tables during the takes are the most in any round.",
        f"The hour is extrapolated: logs and keys from {paced} logins at one a second, and tables "
        f"from {fast:,} more at full speed. Both runs include the sweep and the purge, which come "
        "after seconds instead of days.",
    ]
