"""Rollbacks of a whole cluster, under load: ``python -m scripts.recovery.rollbacks``.

A tenant uses three nodes with a follower. After an erasure and a revocation, all disks go back to a
snapshot. The cluster must close, and the restore that ``stele doctor`` advises must open it. No
node may ever serve the erased person. Afterwards, kills, replaced disks and outages of the
target must never close it.

Exit codes: 0 no violation; 1 a violation, or a command failed; 2 invalid usage; 130 interrupted.
"""

import logging
import re
import secrets
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from itertools import cycle, islice
from math import inf
from pathlib import Path
from random import Random
from threading import Event
from typing import Annotated, Final

import typer

from cluster.errors import CommandError
from docservice.client.errors import SteleError, TakeOutcomeUnknown
from kvnode.views.nodes import BEHIND_BACKUP_REASON
from scripts.command import run
from scripts.recovery.application import Application
from scripts.recovery.hosts import Hosts
from scripts.recovery.ledger import find_violations
from scripts.recovery.witnesses import Witnesses
from scripts.stage.cluster import REUSE_CONFIG, ClusterError, complete_lines, wait_until
from scripts.stage.expect import expect
from scripts.stage.report import print_raw, say

_CONFIG: Final = f"{REUSE_CONFIG}[replication]\npartitions = 16\n"
_TENANT: Final = "shop"
_TIMEOUT_S: Final = 180.0
#: The follower's interval, so that a fault can hit any step of an update.
_LOAD_S: Final = 1.0
_POLL_S: Final = 0.05


class _Site:
    """Three nodes with their backup and their tenant. Methods raise ClusterError."""

    def __init__(self, root: Path, hosts: Hosts, random: Random) -> None:
        self._root, self._hosts, self._random = root, hosts, random
        self._application = Application(_TENANT, Random(random.random()))
        # An outage points this link at a file.
        self._share = root / "share"
        (root / "disk").mkdir()
        (root / "file").touch()
        self._mount("disk")
        self._target = str(self._share / "backup")
        hosts.start_following(self._target, None)
        self._token = hosts.new_token(_TENANT)
        self._wait_until_followed()

    @property
    def faults(self) -> list[Callable[[], None]]:
        return [
            *(self.kill_node, self.replace_disk, self.cut_off_target),
            *(self.kill_everything, self.roll_back_one_disk),
        ]

    def roll_back(self) -> None:
        """Roll all disks back and restore them."""
        hosts, witnesses = self._hosts, Witnesses(self._hosts)
        with self._load():
            self._take_snapshot(*hosts.nodes)
            witnesses.end()
            self._pause()
            reported_s = hosts.followed_s()
            hosts.close()
        self._return_to_snapshot(*hosts.nodes)
        self._start_everything()
        self._watch_until_closed(witnesses)
        advice = hosts.stele("doctor", exit_code=None).stdout
        expect(re.search(r"stele\s+restore\s+BACKUP", advice), f"a restore is advised:\n{advice}")
        hosts.stele("restore", self._target)
        hosts.wait_settled(_TIMEOUT_S)
        witnesses.check()
        self.check_ledger(reported_s)
        self._wait_until_followed()

    def kill_node(self) -> None:
        self._restart_one_node(lambda _: None)

    def replace_disk(self) -> None:
        def empty(node: str) -> None:
            shutil.rmtree(self._hosts.var.node_directory(node))
            self._hosts.initialise(node)

        self._restart_one_node(empty)

    def roll_back_one_disk(self) -> None:
        node = self._random.choice(self._hosts.nodes)
        self._take_snapshot(node)
        self._restart_one_node(self._return_to_snapshot, node)

    def kill_everything(self) -> None:
        with self._load():
            self._pause()
            self._hosts.close()
        self._start_everything()

    def cut_off_target(self) -> None:
        errors = self._hosts.directory / "follower.err"
        with self._load():
            self._pause()
            count = len(complete_lines(errors))
            self._mount("file")
            wait_until(lambda: len(complete_lines(errors)) > count, _TIMEOUT_S)
            self._mount("disk")

    def count_closures(self) -> int:
        """Wait until the nodes serve and are followed, and count the closures in their logs."""
        hosts = self._hosts
        hosts.wait_settled(_TIMEOUT_S)
        self._wait_until_followed()
        return sum(len(hosts.events(node, "backup.closed")) for node in hosts.nodes)

    def check_ledger(self, reported_s: float) -> None:
        """Check every key. A ticket may work, because a disk keeps its waiting secrets."""
        ledger = self._application.ledger
        ledger.tickets.clear()
        with self._hosts.client(self._token) as client:
            restored = self._application.read_back(client, ())
        violations = [*find_violations(ledger, reported_s, restored)]
        expect(not violations, f"the tenant agrees with its ledger: {violations[:3]}")
        last = {key: writes[-1] for key, writes in ledger.writes.items()}
        ledger.continue_from(restored.values)
        for key, write in last.items():
            # A single replica may have an interrupted write, which can still take effect.
            if write.acknowledged_s == inf:
                ledger.writes[key].append(write)

    def _restart_one_node(self, change_disk: Callable[[str], None], node: str = "") -> None:
        node = node or self._random.choice(self._hosts.nodes)
        with self._load():
            self._pause()
            self._hosts.kill(node)
            self._pause()
        change_disk(node)
        self._hosts.start_in_background(node)

    def _start_everything(self) -> None:
        self._hosts.start_in_background(*self._hosts.nodes)
        self._hosts.launch_follower(self._target)

    def _watch_until_closed(self, witnesses: Witnesses) -> None:
        """Request the erased person from all nodes in turn, which must never succeed."""
        hosts, served, rejecting = self._hosts, set[str](), set[str]()

        def is_closed() -> bool:
            time.sleep(_POLL_S)
            for node in hosts.nodes:
                status = witnesses.read_person(node)
                if status == HTTPStatus.OK:
                    served.add(node)
                elif status and BEHIND_BACKUP_REASON in hosts.status(node)["reasons"]:
                    rejecting.add(node)
            return len(rejecting) == len(hosts.nodes)

        try:
            wait_until(is_closed, _TIMEOUT_S)
        except ClusterError as error:
            raise ClusterError(f"the cluster is not closed: {error}\n{hosts.logs()}") from error
        statuses = {witnesses.read_person(node) for node in hosts.nodes}
        expect(statuses == {HTTPStatus.SERVICE_UNAVAILABLE}, f"closed nodes reject: {statuses}")
        expect(not served, f"no node serves the erased person: {served}")

    def _wait_until_followed(self) -> None:
        hosts, since_s = self._hosts, time.time()

        def has_lost_writes() -> bool:
            last = complete_lines(hosts.directory / "follower.err")[-1:]
            return any("the cluster has lost" in line for line in last)

        def is_followed() -> bool:
            time.sleep(2 * _POLL_S)
            return hosts.followed_s() > since_s

        wait_until(lambda: is_followed() or has_lost_writes(), _TIMEOUT_S)
        if not is_followed():
            say("a write was only on the replaced disk, so the follower advises a restore")
            hosts.stele("restore", self._target)
            wait_until(is_followed, _TIMEOUT_S)

    def _pause(self) -> None:
        time.sleep(self._random.uniform(0, _LOAD_S))

    def _mount(self, name: str) -> None:
        link = self._root / "next"
        link.symlink_to(name)
        link.replace(self._share)

    def _take_snapshot(self, *nodes: str) -> None:
        """Copy the nodes' directories as a crash would leave them."""
        for node in nodes:
            self._hosts.send_signal(node, signal.SIGSTOP)
        for node in nodes:
            shutil.copytree(self._hosts.var.node_directory(node), self._root / "snapshots" / node)
        for node in nodes:
            self._hosts.send_signal(node, signal.SIGCONT)

    def _return_to_snapshot(self, *nodes: str) -> None:
        for node in nodes:
            directory = self._hosts.var.node_directory(node)
            shutil.rmtree(directory)
            (self._root / "snapshots" / node).rename(directory)

    @contextmanager
    def _load(self) -> Iterator[None]:
        stopped = Event()

        def keep_running() -> None:
            while not stopped.is_set():
                # A kill may interrupt a take. The ledger then allows both outcomes.
                with suppress(TakeOutcomeUnknown):
                    self._application.run(client, stopped)

        with ThreadPoolExecutor(1) as threads, self._hosts.client(self._token) as client:
            running = threads.submit(keep_running)
            try:
                yield
            finally:
                stopped.set()
        running.result()


def _play(root: Path, count: int, faults: int, random: Random) -> None:
    with closing(Hosts(root / "hosts", _CONFIG, nodes=3)) as hosts:
        site = _Site(root, hosts, random)
        for number in range(1, count + 1):
            site.roll_back()
            say(f"rollback {number}: no erased data was served")
        closure_count = site.count_closures()
        expect(closure_count >= count, "the nodes have logged their closures")
        for number, fault in enumerate(islice(cycle(site.faults), faults), 1):
            fault()
            expect(site.count_closures() == closure_count, f"{fault.__name__} closes nothing")
            say(f"fault {number}: {fault.__name__.replace('_', ' ')}")
        site.check_ledger(time.time())


def rollbacks(
    count: Annotated[int, typer.Option(min=0, help="Number of rollbacks of all disks.")] = 20,
    faults: Annotated[int, typer.Option(min=0, help="Number of harmless faults.")] = 100,
    seed: Annotated[int | None, typer.Option(help="Seed of the requests and the faults.")] = None,
) -> None:
    """Roll a temporary cluster back under load, and check that only this closes it."""
    seed = secrets.randbelow(10**6) if seed is None else seed
    say(f"seed {seed}")
    # Every kill would print the clients' warnings about their servers.
    logging.getLogger("stele.client").setLevel(logging.ERROR)
    root = Path(tempfile.mkdtemp(prefix="stele-rollbacks-"))
    try:
        _play(root, count, faults, Random(seed))
    except (ClusterError, CommandError, SteleError, OSError) as error:
        print_raw(f"FAILED: {error}\nIts files are in {root}.")
        raise typer.Exit(1) from error
    shutil.rmtree(root)
    say(f"PASSED: {count} rollbacks closed the cluster, and {faults} other faults did not")


if __name__ == "__main__":
    run("rollbacks", rollbacks)
