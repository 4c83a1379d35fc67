"""Measures what a served host sends to its bucket: ``python -m scripts.years.bill``. Needs minio.

month     Three hosts run at once, in real time: one idle, and two with a login and a session every
          two seconds, at different intervals. The default duration includes one hourly clean-up.
clean-up  Ten documents of a larger backup are erased. The clean-up is that of a restarted follower,
          which has no local copy of any file.
outage    The bucket fails for two seconds during an update.

Exit codes: 0 all figures are within their targets; 1 otherwise; 130 interrupted.
"""

import json
import secrets
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple
from urllib.parse import urlsplit

import typer

from docservice.client import SteleError
from scripts.bench.results import Line, Table, machine
from scripts.command import run
from scripts.recovery.hosts import ServedHost
from scripts.stage.cluster import ClusterError, wait_until
from scripts.stage.report import print_raw
from scripts.stage.s3 import boto3_pointed_at, running_minio
from scripts.years.application import Shop
from scripts.years.meter import DOWNLOADED, DOWNLOADED_FILES, KINDS, UPLOADED, Meter

_MONTH_S: Final = 30 * 86_400
_LOGIN_INTERVAL_S: Final = 2.0
_USERS: Final = 1000
_ERASED: Final = 10
_OUTAGE_S: Final = 2.0
_IDLE_REQUESTS_MAX: Final = 300
_LAG_MAX_S: Final = 15.0
_WAIT_S: Final = 600.0


class _Site(NamedTuple):
    """A host with its own bucket."""

    host: ServedHost
    meter: Meter
    shop: Shop
    #: Starts the stopped host again.
    boot: Callable[[], None]

    def wait_for_backup(self) -> None:
        now_s = time.time()
        wait_until(lambda: self.host.followed_s() > now_s, _WAIT_S)


@contextmanager
def _site(root: Path, s3: Any, name: str, *options: str) -> Iterator[_Site]:  # noqa: ANN401
    s3.create_bucket(Bucket=name)
    with (
        closing(Meter(urlsplit(s3.meta.endpoint_url).port)) as meter,
        closing(ServedHost(root / name, "")) as host,
    ):

        def boot() -> None:
            with boto3_pointed_at(meter.server_port):
                host.serve("--no-token", "--backup", f"s3://{name}/prod", *options)

        boot()
        with host.client(host.new_token("shop")) as client:
            site = _Site(host, meter, Shop(client), boot)
            site.shop.sign_up(_USERS)
            site.wait_for_backup()
            yield site


def _month(root: Path, s3: Any, seconds: float) -> tuple[Table, bool]:  # noqa: ANN401
    hosts = {"idle": (), "busy": (), "busy-interval-30": ("--interval=30",)}
    with ExitStack() as stack:
        sites = {name: stack.enter_context(_site(root, s3, name, *hosts[name])) for name in hosts}
        before = {name: Counter(site.meter.counts) for name, site in sites.items()}
        started_s = time.monotonic()
        while (now_s := time.monotonic()) < started_s + seconds:
            for site in [*sites.values()][1:]:
                site.shop.log_in(1)
            time.sleep(max(0.0, now_s + _LOGIN_INTERVAL_S - time.monotonic()))
        used = {name: site.meter.counts - before[name] for name, site in sites.items()}
    scale = _MONTH_S / (now_s - started_s)
    lines: list[Line] = [
        {
            "host": name,
            "requests an hour": round(sum(counts[kind] for kind in KINDS) * scale / 720),
            **{kind: round(counts[kind] * scale) for kind in KINDS},
            **{f"GB {kind}": counts[kind] * scale / 1e9 for kind in (UPLOADED, DOWNLOADED)},
        }
        for name, counts in used.items()
    ]
    note = f"The target for the idle host is {_IDLE_REQUESTS_MAX} requests an hour."
    is_met = float(lines[0]["requests an hour"]) <= _IDLE_REQUESTS_MAX
    return Table(f"A month, from {seconds:,.0f} s", lines, [note]), is_met


def _clean_up(root: Path, s3: Any, documents: int) -> tuple[Table, bool]:  # noqa: ANN401
    def cleaned_count() -> int:
        return site.host.var.log_file("a1").read_text().count("removed the erased")

    source = root / "documents.jsonl"
    with source.open("w") as file:
        for key in range(documents):
            file.write(json.dumps({"key": str(key), "content": secrets.token_hex(900)}) + "\n")
    with _site(root, s3, "clean-up") as site:
        site.host.stele("load", str(source), "--tenant", "shop")
        site.wait_for_backup()
        for key in range(_ERASED):
            site.shop.client.delete(key=str(key), erase=True)
        site.wait_for_backup()
        site.host.processes["node"].terminate()
        site.host.processes["node"].wait()
        size = sum(entry["Size"] for entry in s3.list_objects_v2(Bucket="clean-up")["Contents"])
        before, count = site.meter.counts[DOWNLOADED_FILES], cleaned_count()
        site.boot()
        wait_until(lambda: cleaned_count() > count, _WAIT_S)
        downloaded = site.meter.counts[DOWNLOADED_FILES] - before
    line: Line = {"backup, MB": size / 1e6, "downloaded, MB": downloaded / 1e6}
    note = f"The ratio is {downloaded / size:.2f}; the target is 1."
    return Table(f"A clean-up after {_ERASED} erasures", [line], [note]), downloaded <= size


def _outage(root: Path, s3: Any) -> tuple[Table, bool]:  # noqa: ANN401
    lags_s = []
    with _site(root, s3, "outage") as site:
        for _ in range(3):
            site.meter.next_outage_s, lag_s = _OUTAGE_S, 0.0
            site.shop.sign_up(1)
            wait_until(lambda: not site.meter.next_outage_s)
            ends_s = time.time() + _OUTAGE_S
            while (followed_s := site.host.followed_s()) < ends_s:
                lag_s = max(lag_s, time.time() - followed_s)
                time.sleep(0.1)
            lags_s.append(lag_s)
    lines: list[Line] = [{"highest lag, s": lag_s} for lag_s in lags_s]
    table = Table(f"Outages of {_OUTAGE_S:g} s", lines, [f"The target is {_LAG_MAX_S:g} s."])
    return table, max(lags_s) <= _LAG_MAX_S


def bill(
    only: Annotated[str, typer.Option(help="Run only month, clean-up or outage.")] = "",
    seconds: Annotated[float, typer.Option(min=1, help="How long the month's hosts run.")] = 3600,
    documents: Annotated[int, typer.Option(min=_ERASED, help="For the clean-up.")] = 100_000,
) -> None:
    """Measure the requests, bytes and lag of a backup in MinIO."""
    with tempfile.TemporaryDirectory(prefix="stele-bill-") as name, running_minio(Path(name)) as s3:
        root, results = Path(name), []
        parts = {
            "clean-up": lambda: _clean_up(root, s3, documents),
            "outage": lambda: _outage(root, s3),
            "month": lambda: _month(root, s3, seconds),
        }
        if only and only not in parts:
            raise typer.BadParameter(f"choose one of {', '.join(parts)}", param_hint="--only")
        try:
            for part in [only] if only else parts:
                table, is_met = parts[part]()
                print_raw(f"\n{table}\n")
                results.append(is_met)
        except (ClusterError, SteleError) as error:
            typer.echo(f"s3-cost: {error}", err=True)
            raise typer.Exit(1) from error
        print_raw("\n".join(machine(root)))
    if not all(results):
        raise typer.Exit(1)


if __name__ == "__main__":
    run("s3-cost", bill)
