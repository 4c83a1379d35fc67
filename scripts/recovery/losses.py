"""Total losses under load: ``python -m scripts.recovery.losses``.

Three tenants use a secure cluster while a backup follows it. At a random moment, every process is
killed and every file deleted, except the backup and the recovery key. The cluster is restored and
checked against the tenants' ledgers. It then follows the same backup, and is lost again.

Exit codes: 0 no violation; 1 a violation, or a command failed; 2 invalid usage; 130 interrupted.
"""

import logging
import secrets
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from enum import StrEnum
from functools import partial
from importlib.util import find_spec
from itertools import cycle, islice
from math import inf
from pathlib import Path
from random import Random
from threading import Event
from typing import Annotated, Final, NamedTuple

import typer

from cluster.backup.format.reading import open_backup
from cluster.backup.storage.backends import BackupError
from cluster.errors import CommandError
from cluster.keys.key_file import read_keys
from docservice.client.errors import SteleError
from scripts.command import run
from scripts.recovery.application import Application
from scripts.recovery.hosts import Hosts, ServedHost
from scripts.recovery.ledger import count_writes, find_violations
from scripts.stage.cluster import REUSE_CONFIG, ClusterError, wait_until
from scripts.stage.expect import expect
from scripts.stage.report import print_raw, say
from scripts.stage.s3 import running_minio


class Setup(StrEnum):
    """A cluster, and the place of its backup."""

    ONE_NODE = "one-node"
    THREE_NODES = "three-nodes"
    TWO_REGIONS = "two-regions"
    S3 = "s3"


_HOSTS: Final[dict[Setup, Callable[[Path, str], Hosts]]] = {
    Setup.ONE_NODE: ServedHost,
    Setup.THREE_NODES: partial(Hosts, nodes=3),
    Setup.TWO_REGIONS: partial(Hosts, nodes=3, regions=2),
    Setup.S3: ServedHost,
}
_TENANTS: Final = ("", "shop", "clinic")
#: With short buckets, the follower's hourly clean-up runs between most losses.
_CONFIG: Final = f"{REUSE_CONFIG}[lifecycle]\npurge_bucket_s = 10\n"
#: A backup must cover this much of the load before the next loss, or the check would prove little.
_COVERED_S: Final = 3.0
#: The follower's default interval.
_KILL_WITHIN_S: Final = 5.0
#: A killed follower's lock in S3 lasts for 90 s.
_FOLLOW_TIMEOUT_S: Final = 180.0
_POLL_S: Final = 0.2
_VIOLATIONS_SHOWN_MAX: Final = 10


class _Loss(NamedTuple):
    at_s: float
    #: The time up to which the nodes last reported the backup as complete.
    followed_s: float


def _count_erasures(applications: Sequence[Application]) -> int:
    return sum(len(application.ledger.backed_up_subjects) for application in applications)


def kill_under_load(hosts: Hosts, applications: Sequence[Application], random: Random) -> _Loss:
    lost = Event()
    with ThreadPoolExecutor(len(applications)) as threads, ExitStack() as stack:
        clients = [
            stack.enter_context(hosts.client(hosts.new_token(application.tenant), region))
            for application, region in zip(applications, cycle(hosts.regions))
        ]
        stack.callback(lost.set)
        started_s, erasures = time.time(), _count_erasures(applications)
        runs = [
            threads.submit(application.run, client, lost)
            for application, client in zip(applications, clients, strict=True)
        ]

        def wait_for(condition: Callable[[], bool], what: str) -> None:
            try:
                wait_until(lambda: any(r.done() for r in runs) or condition(), _FOLLOW_TIMEOUT_S)
            except ClusterError as error:
                raise ClusterError(f"waiting for {what}: {error}\n{hosts.logs()}") from error

        def is_load_covered() -> bool:
            time.sleep(_POLL_S)
            return hosts.followed_s() > started_s + _COVERED_S

        wait_for(is_load_covered, "the follower")
        if random.randrange(3):
            time.sleep(random.uniform(0, _KILL_WITHIN_S))
        else:
            # A premature ``backed_up`` shows only if the loss follows it at once.
            erasures = _count_erasures(applications)
        wait_for(lambda: _count_erasures(applications) > erasures, "an erasure's backed_up")
        loss = _Loss(followed_s=hosts.followed_s(), at_s=time.time())
        lost.set()
        hosts.close()
    for finished in runs:
        finished.result()
    return loss


def read_backup(target: str, recovery_key: Path) -> tuple[float, set[str]]:
    """Return the time that a restore prints, and the content that it stores."""
    backup, now_ms = open_backup(target, read_keys(recovery_key)), time.time() * 1000
    lines = (line for line in backup.newest_records() if (line.expires_at_ms or inf) > now_ms)
    return backup.manifest.complete_to_ms / 1000, {line.content for line in lines if line.content}


def _check_restore(
    hosts: Hosts, application: Application, reported_s: float, contents: set[str]
) -> None:
    """Raise ClusterError unless every region agrees with the ledger, and with the first region."""
    token = hosts.new_token(application.tenant)
    for region in hosts.regions:
        with hosts.client(token, region) as client:
            restored = application.read_back(client, contents)
        violations = [*find_violations(application.ledger, reported_s, restored)]
        for rule, detail in violations[:_VIOLATIONS_SHOWN_MAX]:
            print_raw(f"WRONG: {rule}: {detail}")
        if violations:
            raise ClusterError(
                f"tenant {application.tenant!r} found violations in region {region}: "
                f"{len(violations)}. The reported time was {reported_s}."
            )
        application.ledger.continue_from(restored.values)


def _lose_repeatedly(setup: Setup, root: Path, count: int, random: Random) -> None:
    applications = [Application(tenant, Random(random.random())) for tenant in _TENANTS]
    target, recovery_key = str(root / "backup"), root / "recovery.key"
    with ExitStack() as stack:
        if setup is Setup.S3:
            stack.enter_context(running_minio(root)).create_bucket(Bucket="backups")
            target = "s3://backups/prod"
        hosts = stack.enter_context(closing(_HOSTS[setup](root / "hosts", _CONFIG)))
        hosts.start_following(target, None)
        shutil.copy(hosts.var.recovery_key_file, recovery_key)
        for number in range(1, count + 1):
            loss = kill_under_load(hosts, applications, random)
            hosts.delete_files()
            complete_to_s, contents = read_backup(target, recovery_key)
            # Both times are promises, so the later one must hold.
            reported_s, writes = max(loss.followed_s, complete_to_s), Counter[str]()
            # The backup alone must supply the settings.
            hosts = stack.enter_context(closing(_HOSTS[setup](root / "hosts", "")))
            hosts.start_following(target, recovery_key)
            outage_s = time.time() - loss.at_s
            for application in applications:
                writes += count_writes(application.ledger, reported_s)
                _check_restore(hosts, application, reported_s, contents)
            expect(writes["before"], "some writes were acknowledged before the reported time")
            say(
                f"{setup} {number}: lag {loss.at_s - reported_s:.1f} s, back in {outage_s:.0f} s; "
                f"{writes['before']:,} of {writes.total():,} writes covered"
            )
        hosts.stele("backup", "verify", target)
    tickets = sum(len(application.ledger.tickets) for application in applications)
    say(f"{setup}: {_count_erasures(applications)} erasures held, and {tickets:,} tickets failed")
    for error, times in sum((each.failures for each in applications), Counter[str]()).items():
        say(f"{setup}: before a loss, clients saw {times} x {error}")


def losses(
    count: Annotated[int, typer.Option(min=1, help="Number of losses, over all setups.")] = 20,
    only: Annotated[list[Setup] | None, typer.Option(help="Run only these setups.")] = None,
    seed: Annotated[int | None, typer.Option(help="Seed of the requests and the kills.")] = None,
) -> None:
    """Destroy temporary clusters under load, restore them, and check them against a ledger."""
    counts = Counter(islice(cycle(only or Setup), count))
    if Setup.S3 in counts and not (shutil.which("minio") and find_spec("boto3")):
        raise typer.BadParameter("the setup s3 needs minio and boto3. Install them, or use --only.")
    seed = secrets.randbelow(10**6) if seed is None else seed
    say(f"seed {seed}")
    # Every kill would print the clients' warnings about their servers.
    logging.getLogger("stele.client").setLevel(logging.ERROR)
    failed = []
    for setup, times in counts.items():
        root = Path(tempfile.mkdtemp(prefix="stele-losses-"))
        try:
            _lose_repeatedly(setup, root, times, Random(f"{seed} {setup}"))
        except (ClusterError, CommandError, BackupError, SteleError, OSError) as error:
            failed.append(setup)
            print_raw(f"FAILED: {setup}: {error}\nIts files are in {root}.")
        finally:
            if setup not in failed:
                shutil.rmtree(root)
    if failed:
        raise typer.Exit(1)
    say(f"PASSED: {count} of {count} restores had no violation")


if __name__ == "__main__":
    run("losses", losses)
