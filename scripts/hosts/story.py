"""Grows one secure host to three under load, as in docs/reference/clusters.md.

After each step, ``stele doctor`` must report exactly the problems that remain. The next command is
taken from its advice, or from an error message, wherever those give one. At the end all disks are
lost, and the cluster is restored with the commands of that page's runbook.

Exit codes: 0 if the checker found no violation, and no retried request failed once there were three
copies; 1 otherwise; 2 if this machine cannot create network namespaces.
"""

import json
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from cluster.backup.format.reading import open_backup, read_lines
from cluster.keys.key_file import read_keys
from scripts.hosts import stolen
from scripts.hosts.deployment import Hosts, run_on_hosts, target_at
from scripts.hosts.network import Network
from scripts.package import ROOT
from scripts.stage.cluster import ClusterError, wait_until
from scripts.stage.disks import DISK_FINDINGS
from scripts.stage.final import Files
from scripts.stage.load import Load, check_ledger, running_load
from scripts.stage.play import LoadMonitor
from scripts.stage.releases import install_tree
from scripts.stage.report import print_raw, print_violations, say
from scripts.stage.workload.history import Operation
from scripts.stage.workload.process import Stop

_ADDRESSES: Final = {"a1": "10.0.0.1", "a2": "10.0.0.2", "a3": "10.0.0.3"}
_RESTORED_ADDRESS: Final = "10.0.0.11"
_THIEF: Final = "thief"
_ERASURE_DEADLINE_S: Final = 30
_LARGE_TEXT: Final = "0123456789" * 2_000
_TIMEOUT_S: Final = 120.0
#: These findings depend on the speed and the disk of the machine that runs all hosts.
_LOAD_FINDINGS: Final = frozenset({"lag", "commits", "slow", "erasure-overdue"}) | DISK_FINDINGS
_RUNBOOK_HEADING: Final = "## After the loss of all disks"
_SUBJECT: Final = "user:42"
_PERSONAL_TEXT: Final = f"about {_SUBJECT}"
_SSH_START_PATTERN: Final = re.compile(r"ssh root@(\S+) systemctl start stele")


class Story:
    """The operator's steps, in order."""

    def __init__(self, net: Network, directory: Path, hosts: Hosts, load: Load) -> None:
        self._net, self._directory, self._hosts, self._load = net, directory, hosts, load
        self._stolen_file = directory / _THIEF / "node.stele"

    def change_settings(self) -> None:
        hosts = self._hosts
        (hosts.office / "large.txt").write_text(_LARGE_TEXT)
        put = "stele --cluster prod put --key large large.txt"
        self._follow(hosts.run_as_operator(put, fails=True).split("`")[1])
        hosts.run_as_operator(put)
        self._stele("config set redis.enabled true")
        self._stele(f"config set lifecycle.erasure_deadline_s {_ERASURE_DEADLINE_S}")
        self._load.retarget(target_at([_ADDRESSES["a1"]]))

    def add_hosts(self) -> None:
        advice = self._doctor("one-host", "no-backup")["one-host"]
        for name in ("a2", "a3"):
            self._hosts.add(name, _ADDRESSES[name])
            command = advice.replace("NODE=HOST", f"{name}={_ADDRESSES[name]}")
            self._follow(command, partial(self._hosts.deploy, name))
        self._load.retarget(target_at(list(_ADDRESSES.values())))

    def raise_copies(self) -> None:
        hosts = self._hosts

        def kill_midway() -> None:
            wait_until(lambda: self._layout()["copies"] > 1, _TIMEOUT_S)
            hosts.stop("a2", signal.SIGKILL)
            layout = self._layout()
            say(f"killed a2 at {layout['copies']} copies, in the phase {layout['phase']}")
            if layout["phase"] == "stable":
                raise ClusterError("the copies were raised before a2 was killed")
            self._follow(self._doctor("down", and_others=True)["down"])

        self._follow(self._doctor("few-copies", "no-backup")["few-copies"], kill_midway)
        self._doctor("no-backup")

    def replace_disk(self) -> None:
        self._hosts.stop("a1", signal.SIGKILL)
        shutil.rmtree(self._directory / "a1" / "data")
        say("a1 has lost its disk, and has an empty one")
        self._follow(self._doctor("down", and_others=True)["down"])
        self._follow(self._doctor("unwiped", "no-backup")["unwiped"])

    def rotate(self) -> None:
        self._hosts.add(_THIEF, "10.0.0.66")
        shutil.copy2(self._directory / "a1" / "node.stele", self._stolen_file)
        self._expect_thief_has(stolen.ALL_ACCESS, *_ADDRESSES.values())
        self._stele("rotate start")
        advice = self._doctor("rotation-unfinished", "no-backup")
        self._hosts.issue_tokens()
        wait_until(lambda: self._old_tokens() == {_THIEF})
        self._hosts.run_as_operator("stele --cluster prod rotate finish", fails=True)
        self._stele(f"token revoke {_THIEF}")
        self._follow(advice["rotation-unfinished"])
        self._expect_thief_has((), *_ADDRESSES.values())

    def back_up(self) -> None:
        self._stele("tenant limit shop --requests-per-s 100000")
        (self._hosts.office / "person.txt").write_text(_PERSONAL_TEXT)
        self._stele(f"put --tenant shop --key person --subject {_SUBJECT} person.txt")
        advice = self._doctor("no-backup")["no-backup"].replace("DIRECTORY", "./backup")
        self._follow(advice)
        self._doctor()
        # The second backup has every acknowledged write, so the restore can be checked exactly.
        self._load.run(Stop())
        self._follow(advice)
        self._expect_person_in_backup(is_expected=True)

    def _expect_person_in_backup(self, *, is_expected: bool) -> None:
        """Check that the backup is encrypted, and whether any layer has the person's content."""
        office = self._hosts.office
        backup = open_backup(office / "backup", read_keys(office / "prod" / "backup.key"))
        if not backup.manifest.is_fully_encrypted:
            raise ClusterError("the backup is not encrypted")
        is_found = any(
            line.content == _PERSONAL_TEXT
            for layer in backup.manifest.layers
            for part in layer.parts
            for _, line, _ in read_lines(backup.storage, part.data, backup.manifest.partitions)
        )
        say(f"the encrypted backup {'has' if is_found else 'lacks'} the person's content")
        if is_found != is_expected:
            raise ClusterError(f"the backup should {'have' if is_expected else 'lack'} it")

    def restore_elsewhere(self, history: list[Operation]) -> bool:
        """Restore the backup into a new cluster on one host. Returns whether all is there."""
        hosts = self._hosts
        hosts.add("b1", _RESTORED_ADDRESS)
        hosts.run_as_operator(f"stele cluster new prod2 --like prod --node b1={_RESTORED_ADDRESS}")
        hosts.cluster = "prod2"
        hosts.deploy("b1")
        hosts.wait_until_ready()
        self._stele("restore backup")
        self._doctor("one-host", "restored-copies")
        is_intact = self._check_restored(history, _RESTORED_ADDRESS)
        hosts.lose("b1")
        hosts.cluster = "prod"
        return is_intact

    def erase_person(self) -> None:
        """Erase a person over HTTP, and keep the response as an application would."""
        hosts = self._hosts
        token = (hosts.office / "shop.token").read_text().strip()
        (hosts.office / "headers").write_text(
            f"Authorization: Bearer {token}\nContent-Type: application/json\n"
        )
        hosts.run_as_operator(
            "curl -fsS --noproxy * --cacert prod/ca.crt -H @headers --create-dirs "
            f"-o receipts/1.json https://{_ADDRESSES['a1']}:8000/subjects/erase "
            f"-d '{json.dumps({'subject': _SUBJECT})}'"
        )

    def lose_all_disks(self) -> None:
        for name in _ADDRESSES:
            self._hosts.stop(name, signal.SIGKILL)
            shutil.rmtree(self._directory / name / "data")
        say("all hosts have lost their disks")

    def restore_same_hosts(self, history: list[Operation], state: dict[str, object]) -> bool:
        """Follow the manual's runbook. Returns whether all documents are there."""
        hosts = self._hosts
        for name in _ADDRESSES:
            hosts.run(name)
        wait_until(lambda: all(node["status"] for node in hosts.query("status")["nodes"]))
        self._doctor("outside", and_others=True)
        runbook = (ROOT / "docs/reference/clusters.md").read_text().partition(_RUNBOOK_HEADING)[2]
        for command in re.findall(r"(?m)^ +(stele .*)", runbook.partition("\n#")[0]):
            if command.endswith("doctor"):
                self._doctor()
            else:
                hosts.run_as_operator(
                    f"{command.replace('/backup/stele', 'backup')} --cluster {hosts.cluster}"
                )
        self._expect_person_in_backup(is_expected=False)
        if changed := [name for name, now in self.cluster_state().items() if now != state[name]]:
            raise ClusterError(f"the restore has changed the {', '.join(changed)}")
        say(f"equal to those at the backup: {', '.join(state)}")
        get = "stele --cluster prod get --tenant shop --key person --consistency all"
        if "deleted" not in hosts.run_as_operator(get, fails=True):
            raise ClusterError("the document of the erased person has no tombstone")
        return self._check_restored(history, *_ADDRESSES.values())

    def cluster_state(self) -> dict[str, object]:
        layout, access = self._layout(), self._hosts.query("token list")
        return {
            "settings": self._hosts.query("config get")["settings"],
            "copies": layout["copies"],
            "members": layout["members"],
            "quotas": access["quotas"],
            "revocations": access["revoked"],
        }

    def _check_restored(self, history: list[Operation], *addresses: str) -> bool:
        hosts = self._hosts
        self._expect_thief_has((), *addresses)
        if hosts.query("get --key large").get("content") != _LARGE_TEXT:
            raise ClusterError("the large document was not restored")
        say(f"checking the restored cluster against {len(history):,} operations")
        target = target_at(addresses, hosts.cluster)
        return print_violations(check_ledger(target, history, hosts.launcher))

    def _stele(self, command: str) -> None:
        self._hosts.run_as_operator(f"stele --cluster {self._hosts.cluster} {command}")

    def _layout(self) -> dict[str, Any]:
        return dict(self._hosts.query("layout")["a"]["regions"]["a"])

    def _old_tokens(self) -> set[str]:
        return {token["name"] for token in self._hosts.query("rotate status")["old_tokens"]}

    def _doctor(self, *codes: str, and_others: bool = False) -> dict[str, str]:
        """Wait until the doctor reports these findings, and return each one's command."""
        findings: list[dict[str, str]] = []

        def is_reported() -> bool:
            findings[:] = self._hosts.query("doctor").get("findings", ())
            reported = {finding["code"] for finding in findings} - _LOAD_FINDINGS
            return reported >= {*codes} if and_others else reported == {*codes}

        try:
            wait_until(is_reported, _TIMEOUT_S)
        except ClusterError as error:
            raise ClusterError(
                f"the doctor should report {', '.join(codes) or 'nothing'}"
            ) from error
        finally:
            for finding in findings:
                print_raw("doctor, {severity}: {about} {what}; {do}".format_map(finding))
        return {finding["code"]: finding["command"] for finding in findings}

    def _follow(self, advice: str, meanwhile: Callable[[], None] = lambda: None) -> None:
        """Run a suggested command. The test hosts have no SSH or systemd, so those are imitated."""
        if start := _SSH_START_PATTERN.fullmatch(advice):
            print_raw(f"$ {advice}")
            self._hosts.run(next(name for name in _ADDRESSES if _ADDRESSES[name] == start[1]))
            self._hosts.wait_until_ready()
        else:
            self._hosts.run_as_operator(advice, meanwhile)

    def _expect_thief_has(self, expected: tuple[str, ...], *addresses: str) -> None:
        # The first name gets revoked, which must not be the reason for a later rejection.
        name = _THIEF if expected else "unrevoked"
        for address in addresses:
            command = [sys.executable, "-m", stolen.__name__, str(self._stolen_file), address, name]
            granted = subprocess.check_output(
                self._net.on(_THIEF, command), cwd=ROOT, text=True, timeout=_TIMEOUT_S
            ).split()
            say(f"the stolen file's access to {address}: {', '.join(granted) or 'none'}")
            if tuple(granted) != expected:
                raise ClusterError(f"the expected access was: {', '.join(expected) or 'none'}")


def _tell(net: Network, directory: Path) -> bool:
    with closing(Hosts(net, directory, install_tree(directory / "releases"))) as hosts:
        first = _ADDRESSES["a1"]
        hosts.add("a1", first)
        hosts.run_as_operator(f"stele cluster new prod --node a1={first}")
        hosts.deploy("a1")
        hosts.wait_until_ready()
        hosts.issue_tokens()
        with running_load(replace(target_at([first]), redis={}), hosts.launcher) as load:
            story, monitor = Story(net, directory, hosts, load), LoadMonitor({"clients": load})
            monitor.run_step("settings are changed", story.change_settings)
            monitor.run_step("two hosts are added", story.add_hosts)
            has_failed = bool(monitor.failures)
            monitor.run_step("copies are raised; a2 is killed", story.raise_copies)
            # Two copies have no majority without a2.
            excused = monitor.failures.total()
            monitor.run_step("a1's disk is replaced", story.replace_disk)
            monitor.run_step("credentials are rotated", story.rotate)
            monitor.run_step("a backup is taken", story.back_up)
            # The final checks take all documents.
            backed_up, state = list(load.history), story.cluster_state()
            has_failed |= not monitor.end(
                files=Files(
                    hosts.data_directories, _ERASURE_DEADLINE_S, keys=[hosts.office / "prod"]
                )
            )
            has_failed |= monitor.failures.total() > excused
            story.erase_person()
            story.lose_all_disks()
            has_failed |= not story.restore_elsewhere(backed_up)
            has_failed |= not story.restore_same_hosts(backed_up, state)
    print_raw("FAILED" if has_failed else "PASSED")
    return not has_failed


if __name__ == "__main__":
    sys.exit(run_on_hosts("story", _tell))
