"""Ages the host of docs/one-host.md, alone or grown: ``python -m scripts.years.aging``.

Time passes in steps of ten days. Each has its logins and sessions, and one account is deleted and
another created. Nobody operates the host. Only the commands of the timers that ``stele install``
sets up run: the renewal of tokens in each step, and the check once a month. The first host is
rebooted now and then, cleanly and by a power cut in turn. The follower's interval is short, to save
real time.

Exit codes: 0 all works, within the target; 1 otherwise; 130 interrupted.
"""

import re
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Annotated, Final

import typer

from cluster.backup.format.manifest import read_manifest
from cluster.install.units import check_commands, renewal_command
from cluster.secure.files import CA_CERTIFICATE_FILE
from docservice.client import Client, SteleError
from scripts.bench.results import Line, Table, machine
from scripts.command import run
from scripts.recovery.hosts import ServedHost
from scripts.stage.cluster import ClusterError, wait_until
from scripts.stage.processes import process_table
from scripts.stage.report import print_raw
from scripts.years import peers
from scripts.years.application import Shop
from scripts.years.clock import DAY_S, AgingClock, is_aging, run_aging

_STEP_DAYS: Final = 10
_FIRST_REPORT_DAY: Final = 60
#: A check takes half a minute of real time, because it must wait out each step of the time.
_CHECK_DAYS: Final = 30
_REBOOT_DAYS: Final = 110
_GROWTH_MAX: Final = 1.2
_TARGETS: Final = ("backup, kB", "follower RSS, MB")
_SCOPES: Final = "create,read,delete,read-subjects"
#: The nodes purge a few sweeps after a jump of the time.
_SETTLING_STEPS: Final = 4
_SETTLING_S: Final = 5.0
#: A node starts its first erasure pass a minute after its own start.
_PASS_S: Final = 150.0


class AgingHost:
    """The host, its backup and the files that its application has."""

    def __init__(self, root: Path, hosts: int) -> None:
        self._hosts = hosts
        self._root, self._clock, self._target = root, AgingClock(), root / "backup"
        self._host = ServedHost(root / "host", "")
        self._token, self._authority = root / "tokens" / "shop", root / CA_CERTIFICATE_FILE

    @property
    def day(self) -> int:
        return self._clock.age_s // DAY_S

    def close(self) -> None:
        self._host.close()

    def set_up(self) -> Client:
        if self._hosts > 1:
            peers.create_network()
        self._boot()
        shutil.copy(self._host.credentials / CA_CERTIFICATE_FILE, self._authority)
        _new_token(self._host, f"--file={self._token}")
        if self._hosts > 1:
            peers.grow(self._host, self._hosts)
        return Client(self._host.http_urls, token=self._token, ca=self._authority)

    def _boot(self) -> None:
        backup = "--backup", str(self._target), "--allow-same-disk"
        self._host.serve("--no-token", *backup, "--interval=0.3")

    def reboot(self, *, is_clean: bool) -> None:
        node = self._host.processes["node"]
        node.send_signal(signal.SIGTERM if is_clean else signal.SIGKILL)
        node.wait()
        self._clock.advance(60)
        self._boot()

    def renew_tokens(self) -> None:
        self._host.stele(*renewal_command(self._token.parent))

    def check(self) -> None:
        for words in check_commands(str(self._target)):
            self._run_check(words)

    def _run_check(self, words: list[str]) -> None:
        # For a few seconds, the node takes the step of the time for a stall of its event loop.
        # That step also makes a pending erasure overdue, until the node's next pass.
        deadline_s = time.monotonic() + _PASS_S
        while self._host.stele(
            *words, exit_code=None if time.monotonic() < deadline_s else 0
        ).returncode:
            time.sleep(_SETTLING_S)

    def wait_for_backup(self) -> None:
        now_s = time.time()
        wait_until(lambda: self._host.followed_s() > now_s)

    def pass_time(self, seconds: int) -> None:
        self._clock.advance(seconds)
        self.wait_for_backup()

    def measure(self, shop: Shop) -> Line:
        """Let the hourly work finish, measure the host, and restore a copy of its backup."""
        for _ in range(_SETTLING_STEPS):
            self.pass_time(3600)
            time.sleep(_SETTLING_S)
        manifest, node = read_manifest(self._target), self._host.processes["node"].pid
        assert manifest is not None
        follower = next(
            pid
            for pid, words in process_table()
            if b"backup" in words and bytes(self._target) in words and pid != node
            if b"--log-copy" not in words
        )
        return {
            "day": self.day,
            "documents": manifest.documents,
            "tombstones": manifest.deletions,
            "lines": sum(part.lines for layer in manifest.layers for part in layer.parts),
            "backup, kB": _size_of(self._target) / 1e3,
            "directory, kB": _size_of(self._host.var.root) / 1e3,
            "follower RSS, MB": _resident_mb(follower),
            "node RSS, MB": _resident_mb(node),
            "restore, s": self._time_restore(shop),
        }

    def _time_restore(self, shop: Shop) -> float:
        copy = shutil.copytree(self._target, self._root / f"copy-{self.day}")
        with closing(ServedHost(self._root / f"restored-{self.day}", "")) as restored:
            started_s = time.monotonic()
            key = f"--backup-key={self._host.var.recovery_key_file}"
            # Otherwise it would try to join the other hosts.
            alone = ["--rehearse"] * (self._hosts > 1)
            restored.serve("--no-token", "--backup", str(copy), key, "--interval=0.3", *alone)
            seconds = time.monotonic() - started_s
            with restored.client(_new_token(restored)) as client:
                shop.check_accounts(client)
        return seconds


def _new_token(host: ServedHost, *options: str) -> str:
    words = "token", "new", "shop", "--tenant", "shop", "--allow", _SCOPES
    return host.stele(*words, *options).stdout.strip()


def _size_of(directory: Path) -> int:
    size = 0
    for path in directory.rglob("*"):
        # The processes delete files meanwhile.
        with suppress(FileNotFoundError):
            size += path.stat().st_size if path.is_file() else 0
    return size


def _resident_mb(pid: int) -> float:
    lines = Path(f"/proc/{pid}/status").read_text(encoding="ascii").splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmRSS:")) / 1000


def _live(host: AgingHost, days: int, logins: int, users: int) -> Iterator[Line]:
    with host.set_up() as client:
        shop = Shop(client)
        shop.sign_up(users)
        for day in range(_STEP_DAYS, days + 1, _STEP_DAYS):
            host.pass_time((day - host.day) * DAY_S)
            if day % _REBOOT_DAYS == _STEP_DAYS:
                host.reboot(is_clean=day // _REBOOT_DAYS % 2 == 0)
            host.renew_tokens()
            if day % _CHECK_DAYS == 0 or day == days:
                host.check()
                print_raw(f"day {day}: the nightly check has passed")
            shop.log_in(logins * _STEP_DAYS)
            host.wait_for_backup()
            shop.log_out()
            shop.sign_up(1)
            shop.delete_account()
            if day in (min(_FIRST_REPORT_DAY, days), days):
                shop.check_accounts(client)
                yield host.measure(shop)


def aging(
    days: Annotated[int, typer.Option(min=_STEP_DAYS, help="How long the host runs.")] = 830,
    logins: Annotated[int, typer.Option(min=1, help="Logins and sessions per day.")] = 20,
    users: Annotated[int, typer.Option(min=2, help="The number of accounts.")] = 1000,
    hosts: Annotated[int, typer.Option(min=1, max=9, help="Grow to this many hosts first.")] = 1,
) -> None:
    """Age a host with a following backup, and check that all still works and nothing has grown."""
    with tempfile.TemporaryDirectory(prefix="stele-aging-") as name:
        notes = [*machine(Path(name))]
        with closing(AgingHost(Path(name), hosts)) as host:
            try:
                lines = [*_live(host, days - days % _STEP_DAYS, logins, users)]
            except (ClusterError, SteleError) as error:
                typer.echo(f"aging: on day {host.day}: {error}", err=True)
                raise typer.Exit(1) from error
    ratios = {name: float(lines[-1][name]) / float(lines[0][name]) for name in _TARGETS}
    growth = ", ".join(f"{name.partition(',')[0]} {ratio:.2f}" for name, ratio in ratios.items())
    target = f"Last day to first: {growth}; the target is {_GROWTH_MAX:g}."
    print_raw(f"\n{Table(f'{logins} logins a day, {users:,} users', lines, [target, *notes])}\n")
    if max(ratios.values()) > _GROWTH_MAX:
        raise typer.Exit(1)


if __name__ == "__main__":
    if not is_aging():
        is_grown = re.search(r"--hosts[= ](?!1\b)", " ".join(sys.argv)) is not None
        sys.exit(run_aging(__spec__.name, peers.PRIVATE_NETWORK * is_grown))
    run("aging", aging)
