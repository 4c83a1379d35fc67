"""The benchmark command: ``python -m scripts.bench``, ``make bench``.

Exit codes: 0 success; 1 a cluster, a request or the soak failed; 2 bad arguments; 130 interrupted.
In every case, all started processes are stopped.
"""

from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Final

import msgspec
import typer
import uvloop

from scripts.bench import scaling
from scripts.bench.ageing.history import measure_history
from scripts.bench.ageing.logins import measure_logins
from scripts.bench.ageing.soak import measure_soak
from scripts.bench.databases import measure_databases
from scripts.bench.erasure import requests as sealing
from scripts.bench.growth import measure_growth
from scripts.bench.kinds import DEFAULT_CLUSTER, KINDS, Kind, with_baselines
from scripts.bench.large import measure_large
from scripts.bench.latency import measure_latency
from scripts.bench.new_region import measure_new_region
from scripts.bench.node_loss import measure_node_loss
from scripts.bench.operations import measure_operations
from scripts.bench.peers import table as peers
from scripts.bench.regions import measure_regions
from scripts.bench.repair import measure_repair
from scripts.bench.requests import ROWS
from scripts.bench.results import ROOT, PageError, Table, is_in_docs, machine, write_to_docs
from scripts.bench.rounds import BULK_WEIGHT, DOCUMENTS, ROUNDS_MIN
from scripts.bench.routing import measure_routing
from scripts.bench.secrets import measure as secrets
from scripts.bench.subjects import measure_subjects
from scripts.bench.tables import balancers_table, default_table, requests_table
from scripts.bench.traffic import Plan, measure_kinds
from scripts.bench.uploads import measure_uploads
from scripts.bench.verbs import breadth
from scripts.bench.verbs import table as verbs
from scripts.bench.versions import THIS_TREE, check_out
from scripts.command import run
from scripts.stage.balancers import missing
from scripts.stage.cluster import ClusterError

#: Pairs of (rounds, requests per burst). Detecting a small difference needs many rounds. Measuring
#: throughput or an operation's full cost needs long bursts, to include compactions and replication.
_REQUESTS: Final = (15, 1_000)
_DEFAULT: Final = (5, 6_000)
_OPERATIONS: Final = (20, 2_000)
_OPERATIONS_COMPARED: Final = (60, 600)
_SEALING: Final = (12, 3_000)
_PEER_ROUNDS: Final = 6
_QUICK: Final = (3, 600)
_QUICK_DOCUMENTS: Final = 2_000
_LATENCY_RATE_MIN: Final = 100
#: The names of the rows in each table.
_TABLES: Final = {
    "default": [kind.name for kind in DEFAULT_CLUSTER],
    "requests": [kind.name for kind in KINDS],
    "operations": [row.name for row in ROWS],
    "peers": list(peers.ROWS_BY_NAME),
    "secrets": secrets.ROWS,
    "scaling": list(scaling.ROWS_BY_NAME),
    "verbs": ["verbs"],
    "node-loss": ["node-loss"],
    "sealing": [*sealing.ROWS_BY_NAME, sealing.START_ROW],
}
#: The tables that are measured if the command line names no row.
_DEFAULT_TABLES: Final = ("default", "requests", "operations")
#: A benchmark. It takes an empty directory, and the number of documents (None for its default).
_Measure = Callable[[Path, int | None], Coroutine[Any, Any, Table | list[Table]]]
_STANDALONE_TABLES: Final[dict[str, _Measure]] = {
    "regions": measure_regions,
    "new-region": measure_new_region,
    "sessions": partial(measure_regions, behind=False),
    "repair": measure_repair,
    "subjects": measure_subjects,
    "databases": measure_databases,
    "growth": measure_growth,
    "routing": measure_routing,
    "history": measure_history,
    "logins": measure_logins,
    "large": measure_large,
    "uploads": measure_uploads,
    "breadth": breadth.measure_breadth,
}
_ONLY_HELP: Final = " ".join(
    (
        "Measure only this table or row; may be repeated.",
        *(f"Table {table}: {', '.join(rows)}." for table, rows in _TABLES.items()),
        f"Other tables: {', '.join(_STANDALONE_TABLES)}.",
    )
)


def _say(message: str) -> None:
    typer.echo(message, err=True)


def bench(  # noqa: C901, PLR0912, PLR0915 (one branch for each table)
    rounds: Annotated[
        int | None, typer.Option(min=ROUNDS_MIN, help="Measured rounds (3 to 60 by default).")
    ] = None,
    requests: Annotated[
        int | None,
        typer.Option(min=BULK_WEIGHT, help="Requests per row and round (600 to 6,000 by default)."),
    ] = None,
    documents: Annotated[
        int | None,
        typer.Option(min=100, help=f"Documents to load first ({DOCUMENTS:,} for most tables)."),
    ] = None,
    quick: Annotated[
        bool, typer.Option("--quick", help="A short run, to check that the benchmark works.")
    ] = False,
    only: Annotated[list[str] | None, typer.Option(metavar="ROW", help=_ONLY_HELP)] = None,
    against: Annotated[
        list[str] | None,
        typer.Option(metavar="COMMIT", help="Compare this tree with another version."),
    ] = None,
    secure: Annotated[
        bool, typer.Option("--secure", help="Also measure operations with TLS and tokens.")
    ] = False,
    access_log: Annotated[
        bool, typer.Option("--access-log", help="Also measure sealing with the access log on.")
    ] = False,
    nodes: Annotated[
        int | None, typer.Option(min=1, max=9, help="Nodes for the table sealing (3 by default).")
    ] = None,
    with_peers: Annotated[
        bool, typer.Option("--peers", help="Compare with Vault, PostgreSQL, Valkey, etcd and C.")
    ] = False,
    latency: Annotated[
        float | None,
        typer.Option(
            metavar="MINUTES", min=0.2, help="Measure only latency, for this many minutes."
        ),
    ] = None,
    soak: Annotated[
        float | None,
        typer.Option(
            metavar="MINUTES", min=3, help="Only send logins, and check that the nodes level off."
        ),
    ] = None,
    rate: Annotated[
        float | None,
        typer.Option(
            metavar="PER_S",
            min=1,
            help="Request rate for --latency (default: half load), or logins for --soak (6).",
        ),
    ] = None,
    on_page: Annotated[
        bool, typer.Option("--page", help="Write the results into the docs.")
    ] = False,
    directory: Annotated[
        Path, typer.Option(metavar="DIR", help="Directory for data and results (not on tmpfs).")
    ] = Path("bench"),
) -> None:
    """Measure the throughput and the CPU cost of requests.

    Run it on an otherwise idle machine. The default tables are default, requests and operations.
    docs/internals/performance.md describes most tables.

    The table operations has reads, creates, deletes and bulk requests, beside a bare HTTP handler.
    scaling has writes on three, six and twelve nodes, and sealing the requests that seal and open
    rows. large has small reads beside 20 MB/s of large reads or creates. sessions has reads in
    another region, with and without a session.
    """
    _check_timed_run(latency, soak, rate)
    by_default = ["secrets", "peers"] if with_peers else _DEFAULT_TABLES
    if on_page and not with_peers:
        by_default = ["secrets", "peers", "default", "node-loss"]
    names = _row_names(only or by_default, on_page=on_page)
    if against and (soak is not None or _STANDALONE_TABLES.keys() >= set(names)):
        raise typer.BadParameter("this benchmark measures only this tree; omit --against.")
    documents = documents or (_QUICK_DOCUMENTS if quick else None)
    directory.mkdir(parents=True, exist_ok=True)
    versions = {THIS_TREE: ROOT}

    def plan(defaults: tuple[int, int]) -> Plan:
        default_rounds, default_requests = _QUICK if quick else defaults
        size = rounds or default_rounds, requests or default_requests
        return Plan(versions, documents or DOCUMENTS, *size)

    work: list[_Measure] = []
    if kinds := _installed(with_baselines(DEFAULT_CLUSTER, names)):
        work.append(partial(_measure_traffic, kinds, plan(_DEFAULT), [default_table]))
    if kinds := _installed(with_baselines(KINDS, names)):
        tables = [requests_table, balancers_table]
        work.append(partial(_measure_traffic, kinds, plan(_REQUESTS), tables))
    if rows := [row for row in ROWS if row.name in names]:
        size = plan(_OPERATIONS_COMPARED if against or secure else _OPERATIONS)
        work.append(
            partial(
                measure_operations,
                rows=rows,
                say=_say,
                versions=versions,
                secure=secure,
                rounds=size.rounds,
                requests=size.requests,
            )
        )
    if scaling.ROWS_BY_NAME.keys() & names:
        # Each row has its own default number of rounds.
        size = plan((0, scaling.REQUESTS))
        scaling_plan = scaling.Plan(versions, size.rounds or None, size.requests)
        work.append(partial(scaling.measure_scaling, names=names, say=_say, plan=scaling_plan))
    if set(secrets.ROWS) & set(names):
        logins = partial(secrets.measure_secrets, names=names, with_peers=with_peers or on_page)
        count = plan((secrets.ROUNDS, 0)).rounds
        work.append(partial(logins, say=_say, versions=versions, rounds=count))
    if peers.ROWS_BY_NAME.keys() & names:
        for message in peers.missing():
            _say(message)
        count = plan((_PEER_ROUNDS, 0)).rounds
        work.append(
            partial(peers.measure_peers, names=names, say=_say, versions=versions, rounds=count)
        )
    if "verbs" in names:
        count = rounds or verbs.ROUNDS
        work.append(partial(verbs.measure_verbs, say=_say, versions=versions, rounds=count))
    if set(_TABLES["sealing"]) & set(names):
        sealed = partial(sealing.measure_requests, names=names, say=_say, access_log=access_log)
        work.append(partial(sealed, plan=plan(_SEALING), node_count=nodes or 3))
    elif access_log or nodes:
        option = "--access-log" if access_log else "--nodes"
        raise typer.BadParameter(f"{option} applies to the table sealing; add --only sealing.")
    if "node-loss" in names:
        work.append(partial(measure_node_loss, versions=versions))
    work += [measure for name, measure in _STANDALONE_TABLES.items() if name in names]
    if latency is not None:
        work = [
            lambda scratch_directory, _: measure_latency(scratch_directory, latency, rate, versions)
        ]
    if soak is not None:
        work = [lambda scratch_directory, _: measure_soak(scratch_directory, soak, rate)]
    try:
        versions |= {commit: check_out(commit, directory / "versions") for commit in against or ()}
        _run_all(work, directory, documents, on_page=on_page)
    except (ClusterError, PageError) as error:
        _say(f"bench: {error}")
        raise typer.Exit(1) from error


def _check_timed_run(latency: float | None, soak: float | None, rate: float | None) -> None:
    if latency is not None and soak is not None:
        raise typer.BadParameter("--latency and --soak are separate runs; pass one of them.")
    if latency is not None and rate is not None and rate < _LATENCY_RATE_MIN:
        raise typer.BadParameter(f"--latency needs a --rate of at least {_LATENCY_RATE_MIN}.")


def _row_names(wanted: Sequence[str], *, on_page: bool) -> list[str]:
    """Replace the names of tables with the names of their rows. Raises BadParameter."""
    names = [row for name in wanted for row in _TABLES.get(name, [name])]
    if unknown := set(names).difference(_STANDALONE_TABLES, *_TABLES.values()):
        raise typer.BadParameter(f"unknown row {', '.join(sorted(unknown))}; see --help.")
    for table, rows in _TABLES.items():
        if on_page and 0 < len(set(rows) & set(names)) < len(rows):
            raise typer.BadParameter(f"--page replaces whole tables; use --only {table}.")
    return names


def _installed(kinds: Sequence[Kind]) -> list[Kind]:
    """Return the request kinds that can run, and report those whose load balancer is missing."""
    reasons = {kind: missing(kind.balancer) if kind.balancer else "" for kind in kinds}
    for kind, reason in reasons.items():
        if reason:
            _say(f"skipping {kind.name}: {reason}.")
    return [kind for kind, reason in reasons.items() if not reason]


async def _measure_traffic(
    kinds: Sequence[Kind],
    plan: Plan,
    tables: Sequence[Callable[..., Table]],
    directory: Path,
    _documents: int | None,
) -> list[Table]:
    notes = list(machine(directory))
    results = await measure_kinds(directory, kinds, plan, _say)
    return [table for build_table in tables if (table := build_table(results, plan, notes)).rows]


def _run_all(
    work: Sequence[_Measure], directory: Path, documents: int | None, *, on_page: bool
) -> None:
    """Measure and print each table. Continue even if a table cannot be written into the docs."""
    page_errors = []
    for measure in work:
        with TemporaryDirectory(prefix="clusters-", dir=directory) as scratch:
            measured = uvloop.run(measure(Path(scratch).resolve(), documents))
        for table in measured if isinstance(measured, list) else [measured]:
            try:
                _show(table, directory, on_page=on_page)
            except PageError as error:
                page_errors.append(str(error))
            if table.failure:
                raise ClusterError(f"the {table.name} failed: {table.failure}.")
    if page_errors:
        raise PageError("\n".join(page_errors))


def _show(table: Table, directory: Path, *, on_page: bool) -> None:
    """Print a table and save it as JSON. With ``on_page``, also write it into the docs."""
    file = directory / f"{table.name}.json"
    file.write_bytes(msgspec.json.format(msgspec.json.encode(table), indent=2) + b"\n")
    typer.echo(f"{table}\n")
    if on_page and is_in_docs(table.name):
        write_to_docs(table)
    elif on_page:
        _say(f"The docs do not show the table {table.name}; it is saved in {file}.")


if __name__ == "__main__":
    run("bench", bench)
