"""Disasters that are not clean, under load: ``python -m scripts.recovery.disasters``.

Three tenants use the node of ``stele serve --backup``. It is rolled back, corrupted, replaced, or
lost together with a file of its backup, and then checked against the tenants' ledgers. During each
start, a client keeps requesting a person whose erasure was ``backed_up``. Afterwards the healthy
host is killed again and again. It must then start without an alarm, and have every write.

Exit codes: 0 no violation; 1 a violation, or a command failed; 2 invalid usage; 130 interrupted.
"""

import logging
import secrets
import shutil
import tempfile
import time
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from enum import StrEnum
from importlib.util import find_spec
from itertools import cycle, islice
from math import inf
from pathlib import Path
from random import Random
from threading import Event
from typing import Annotated, Any, Final

import typer

from cluster.backup.format.reading import open_backup
from cluster.backup.locations import parse_s3_url, storage_at
from cluster.backup.storage.backends import MANIFEST_FILE
from cluster.deployment.operator_file import CA_KEY_FILE
from cluster.errors import EXIT_DEGRADED, EXIT_USAGE, CommandError
from docservice.client.errors import SteleError
from kvnode.storage.disk import replace_file
from scripts.command import run
from scripts.recovery.application import Application
from scripts.recovery.hosts import ServedHost
from scripts.recovery.ledger import Ledger, Restored, Rule, find_violations
from scripts.recovery.losses import kill_under_load, read_backup
from scripts.recovery.witnesses import Witnesses
from scripts.stage.cluster import REUSE_CONFIG, ClusterError, wait_until
from scripts.stage.expect import expect
from scripts.stage.report import print_raw, say
from scripts.stage.s3 import running_minio


class Place(StrEnum):
    """Where the backup is."""

    DIRECTORY = "directory"
    S3 = "s3"


_TENANTS: Final = ("", "shop", "clinic")
_CONFIG: Final = f"{REUSE_CONFIG}[lifecycle]\npurge_bucket_s = 10\n"
#: A killed follower's lock in S3 lasts for 90 s.
_TIMEOUT_S: Final = 300.0
#: A little more than the follower's interval, so that a kill can hit any step of an update.
_KILL_WITHIN_S: Final = 6.0
_VIOLATIONS_SHOWN_MAX: Final = 10
#: What the output of a start has if it doubts the directory.
_ALARMS: Final = ("older than its backup", "is restored", "is not updated", "node.outdated")


class _Site:
    """One host with its backup and its tenants. Methods raise ClusterError."""

    def __init__(self, root: Path, host: ServedHost, random: Random, s3: Any) -> None:  # noqa: ANN401 (a client of boto3)
        self._root, self._host, self._random, self._s3 = root, host, random, s3
        self._applications = [Application(tenant, Random(random.random())) for tenant in _TENANTS]
        self._target = self._new_target()
        self._serve()
        self._key = Path(shutil.copy(host.var.recovery_key_file, root))
        ca_key = shutil.copy(host.credentials / CA_KEY_FILE, root)
        self._restore_options = f"--backup-key={self._key}", f"--ca-key={ca_key}"

    @property
    def disasters(self) -> list[Callable[[], None]]:
        return [
            *(self.roll_back, self.corrupt_database, self.replace_host),
            *(self.damage_backup, self.roll_back_during_outage, self.rehearse),
        ]

    def roll_back(self) -> None:
        witnesses, reported_s = self._roll_back()
        with witnesses.watching():
            self._serve()
        self._check_ledgers(reported_s)

    def roll_back_during_outage(self) -> None:
        witnesses, reported_s = self._roll_back()
        with witnesses.watching():
            with self._without_manifest():
                self._host.launch_node("--backup", self._target)
                wait_until(lambda: "follower.warned" in self._errors(), _TIMEOUT_S)
            self._host.wait_until_announced()
        self._check_ledgers(reported_s)

    def corrupt_database(self) -> None:
        witnesses = Witnesses(self._host)
        reported_s, database = self._kill_after(witnesses), self._host.var.node_directory("a1")
        for path in database.glob("MANIFEST-*"):
            path.write_bytes(self._random.randbytes(path.stat().st_size))
        with witnesses.watching():
            self._serve()
        self._check_ledgers(reported_s)
        (aside,) = database.glob("damaged-*")
        shutil.rmtree(aside)

    def replace_host(self) -> None:
        witnesses, var = Witnesses(self._host), self._host.var.root
        old, new = self._take_snapshot(), self._root / "new"
        reported_s = self._kill_after(witnesses)
        with witnesses.watching():
            shutil.rmtree(var)
            self._serve(*self._restore_options)
            self._host.close()
            var.rename(new)
            old.rename(var)
            expect("has taken" in self._refusal(EXIT_USAGE), "the replaced host stops")
            shutil.rmtree(var)
            new.rename(var)
            self._serve_without_alarm()
        self._check_ledgers(reported_s)

    def damage_backup(self) -> None:
        witnesses = Witnesses(self._host)
        reported_s = self._kill_after(witnesses)
        layers = open_backup(self._target).manifest.layers
        name = self._random.choice([part.data.name for layer in layers for part in layer.parts])
        with witnesses.watching():
            shutil.rmtree(self._host.var.root)
            self._write(name, b"damaged")
            expect("--salvage" in self._refusal(EXIT_USAGE, *self._restore_options), "advice")
            output = self._refusal(EXIT_DEGRADED, *self._restore_options, "--salvage")
            expect("withheld" in output and "complete" not in output, f"honest counts: {output}")
            self._target = self._new_target()
            self._serve()
        self._check_ledgers(reported_s, allowed=[Rule.LOST])

    def rehearse(self) -> None:
        trial = ServedHost(self._root / "trial", "")
        with closing(trial), self._load():
            wait_until(lambda: self._host.followed_s() > 0, _TIMEOUT_S)
            writer = open_backup(self._target).manifest.following
            trial.serve("--backup", self._target, f"--backup-key={self._key}", "--rehearse")
            witnesses = Witnesses(self._host)
            witnesses.end()
        trial.delete_files()
        state = open_backup(self._target).manifest.following
        expect(state and writer and state.writer == writer.writer, "the backup keeps its writer")
        self._serve_without_alarm()
        self._check_ledgers(time.time())

    def kill_healthy_host(self) -> None:
        with self._load():
            time.sleep(self._random.uniform(0, _KILL_WITHIN_S))
        self._serve_without_alarm()
        self._check_ledgers(time.time())

    def verify_backup(self) -> None:
        since_s = time.time()
        wait_until(lambda: self._host.followed_s() > since_s, _TIMEOUT_S)
        self._host.stele("backup", "verify", self._target, "--live", f"--backup-key={self._key}")

    def _new_target(self) -> str:
        name = f"backup-{self._random.randbytes(4).hex()}"
        return f"s3://backups/{name}" if self._s3 else str(self._root / name)

    def _serve(self, *options: str) -> None:
        self._host.serve("--backup", self._target, "--allow-same-disk", *options)

    def _serve_without_alarm(self) -> None:
        self._serve()
        errors = self._errors()
        expect(not any(alarm in errors for alarm in _ALARMS), f"no false alarm in\n{errors}")

    def _errors(self) -> str:
        return (self._host.directory / "node.err").read_text()

    def _refusal(self, exit_code: int, *options: str) -> str:
        """Return the errors of a start that must exit."""
        with suppress(ClusterError):
            self._serve(*options)
        code = self._host.processes["node"].poll()
        expect(code == exit_code, f"a start exits with {exit_code}, not {code}:\n{self._errors()}")
        return self._errors()

    @contextmanager
    def _load(self) -> Iterator[None]:
        """Run the tenants during a ``with`` block, and kill the host at its end."""
        host, lost = self._host, Event()
        with ThreadPoolExecutor(len(self._applications)) as threads, ExitStack() as stack:
            runs = []
            for application in self._applications:
                client = stack.enter_context(host.client(host.new_token(application.tenant)))
                runs.append(threads.submit(application.run, client, lost))
            try:
                yield
            finally:
                lost.set()
                host.close()
        for finished in runs:
            finished.result()

    def _take_snapshot(self) -> Path:
        """Copy the directory as a crash leaves it, and let the host continue."""
        with self._load():
            time.sleep(self._random.uniform(0, _KILL_WITHIN_S))
        snapshot = Path(shutil.copytree(self._host.var.root, self._root / "snapshot"))
        self._serve_without_alarm()
        self._check_ledgers(time.time())
        return snapshot

    def _kill_after(self, witnesses: Witnesses) -> float:
        """Kill the host under load, and return the time up to which its backup is complete."""
        witnesses.end()
        loss = kill_under_load(self._host, self._applications, self._random)
        return max(loss.followed_s, read_backup(self._target, self._key)[0])

    def _roll_back(self) -> tuple[Witnesses, float]:
        witnesses, snapshot = Witnesses(self._host), self._take_snapshot()
        reported_s = self._kill_after(witnesses)
        shutil.rmtree(self._host.var.root)
        snapshot.rename(self._host.var.root)
        return witnesses, reported_s

    def _write(self, name: str, content: bytes) -> None:
        if self._s3:
            key = f"{parse_s3_url(self._target)[1]}/{name}"
            self._s3.put_object(Bucket="backups", Key=key, Body=content)
        else:
            replace_file(Path(self._target, name), content)

    @contextmanager
    def _without_manifest(self) -> Iterator[None]:
        """Make the target unreadable during a ``with`` block."""
        with storage_at(self._target).open(MANIFEST_FILE) as file:
            content = file.read()
        if self._s3:
            key = f"{parse_s3_url(self._target)[1]}/{MANIFEST_FILE}"
            self._s3.delete_object(Bucket="backups", Key=key)
        else:
            Path(self._target, MANIFEST_FILE).unlink()
        yield
        self._write(MANIFEST_FILE, content)

    def _check_ledgers(self, reported_s: float, allowed: Collection[Rule] = ()) -> None:
        """Check every key. A ticket may work, because a disk keeps its waiting secrets."""
        for application in self._applications:
            application.ledger.tickets.clear()
            with self._host.client(self._host.new_token(application.tenant)) as client:
                restored = application.read_back(client, ())
            found = find_violations(application.ledger, reported_s, restored)
            violations = [violation for violation in found if violation.rule not in allowed]
            for rule, detail in violations[:_VIOLATIONS_SHOWN_MAX]:
                print_raw(f"WRONG: {rule}: {detail}")
            expect(not violations, f"tenant {application.tenant!r} agrees with its ledger")
            _continue_from(application.ledger, restored)


def _continue_from(ledger: Ledger, restored: Restored) -> None:
    """Adopt a state. A disk keeps the vote for an interrupted put, which may take effect later."""
    last = {key: writes[-1] for key, writes in ledger.writes.items() if not restored.values[key]}
    ledger.continue_from(restored.values)
    for key, write in last.items():
        if write.value and write.acknowledged_s == inf:
            ledger.writes[key].append(write)


def _play(place: Place, root: Path, count: int, kills: int, random: Random) -> None:
    with ExitStack() as stack:
        s3 = stack.enter_context(running_minio(root)) if place is Place.S3 else None
        if s3:
            s3.create_bucket(Bucket="backups")
        host = stack.enter_context(closing(ServedHost(root / "host", _CONFIG)))
        site = _Site(root, host, random, s3)
        steps = [*islice(cycle(site.disasters), count), *[site.kill_healthy_host] * kills]
        for number, step in enumerate(steps, 1):
            started_s = time.monotonic()
            step()
            name = step.__name__.replace("_", " ")
            say(f"{place} {number} of {len(steps)}: {name}, {time.monotonic() - started_s:.0f} s")
        site.verify_backup()


def disasters(
    count: Annotated[int, typer.Option(min=0, help="Number of disasters, over all places.")] = 30,
    kills: Annotated[int, typer.Option(min=0, help="Number of kills of a healthy host.")] = 100,
    only: Annotated[list[Place] | None, typer.Option(help="Keep the backup only here.")] = None,
    seed: Annotated[int | None, typer.Option(help="Seed of the requests and the kills.")] = None,
) -> None:
    """Strike a temporary host under load, and check it against a ledger after each start."""
    places = [*dict.fromkeys(only or Place)]
    if Place.S3 in places and not (shutil.which("minio") and find_spec("boto3")):
        raise typer.BadParameter("the place s3 needs minio and boto3. Install them, or use --only.")
    seed = secrets.randbelow(10**6) if seed is None else seed
    say(f"seed {seed}")
    # Every kill would print the clients' warnings about their servers.
    logging.getLogger("stele.client").setLevel(logging.ERROR)
    for number, place in enumerate(places):
        root = Path(tempfile.mkdtemp(prefix="stele-disasters-"))
        shares = (len(range(number, total, len(places))) for total in (count, kills))
        try:
            _play(place, root, next(shares), next(shares), Random(f"{seed} {place}"))
        except (ClusterError, CommandError, SteleError, OSError) as error:
            print_raw(f"FAILED: {place}: {error}\nIts files are in {root}.")
            raise typer.Exit(1) from error
        shutil.rmtree(root)
    say(f"PASSED: {count} disasters and {kills} kills had no violation and no false alarm")


if __name__ == "__main__":
    run("disasters", disasters)
