"""Provokes problems, runs the commands in the advice as printed, and checks that the problems end.

The commands run in a shell. Only placeholders such as BACKUP are filled in. The test hosts have
neither SSH nor systemd, so a stand-in for ``ssh`` records its arguments, and the test then does
what ``systemctl`` would do.
"""

import html
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import urllib.request
from contextlib import closing
from pathlib import Path

import pytest

from cluster.directory import ClusterDirectory
from kvnode.config.secret import read_secret
from kvnode.replica.quarantine import QuarantineState
from kvnode.security.authority import CERTIFICATE_VALIDITY_DAYS
from kvnode.storage.keys import RECORD_PREFIX, quarantine_key, record_key
from kvnode.storage.sealing.node_keys import NodeKeys
from kvnode.topology.ids import parse_document_id
from scripts.stage.certificates import backdate
from scripts.stage.cluster import ClusterError, wait_until
from scripts.stage.disks import DISK_FINDINGS
from tests.cluster.hosts import WITHIN_S, Hosts
from tests.contract.databases import opened_rows, put_sealed
from tests.support.clusters import QUICK, Cluster, typed

pytestmark = pytest.mark.cluster
#: These depend on the speed and the disk of the machine.
LOAD_FINDINGS = {"lag", "commits", "slow", *DISK_FINDINGS}


class Operator:
    """A person who works in ``directory``, on the cluster in its subdirectory ``name``."""

    def __init__(self, directory, name):
        self.directory, self.name = directory, name
        self.var = ClusterDirectory(directory / name)
        self._ssh_log = directory / "ssh.log"
        ssh = directory / "bin" / "ssh"
        ssh.parent.mkdir()
        ssh.write_text(f'#!/bin/sh\necho "$@" >> {self._ssh_log}\n')
        ssh.chmod(0o755)
        (ssh.parent / "stele").symlink_to(Path(sys.executable).with_name("stele"))

    def stele(self, *words, exit_code=0, content=b"", cluster=None):
        """Run a command, and return all its output."""
        code, out, err = typed(["--cluster", cluster or self.name, *words], self.directory, content)
        assert exit_code in (None, code), f"{words}\n{out}{err}"
        return out + err

    def follow(self, command, **placeholders):
        for placeholder, value in placeholders.items():
            command = re.sub(rf"\b{placeholder}\b", str(value), command)
        self._ssh_log.write_text("")
        done = subprocess.run(
            ["sh", "-ec", command],
            cwd=self.directory,
            env=os.environ | {"PATH": f"{self.directory / 'bin'}:{os.environ['PATH']}"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=5 * WITHIN_S,
            check=False,
        )
        assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
        for line in self._ssh_log.read_text().splitlines():
            self.run_on_host(line)
        return done.stdout

    def run_on_host(self, line):
        raise AssertionError(f"a local cluster has no hosts: ssh {line}")

    def findings(self):
        out = typed(["--cluster", self.name, "doctor", "-o", "json"], self.directory)[1]
        return [
            found for found in json.loads(out)["findings"] if found["code"] not in LOAD_FINDINGS
        ]

    def wait_for(self, symptom, source="doctor"):
        """Wait until ``doctor`` or ``status`` prints a symptom. Returns the commands after it."""
        text = ""

        def is_printed():
            nonlocal text
            text = " ".join(self.stele(source, exit_code=None).split())
            return symptom in text

        try:
            wait_until(is_printed)
        except ClusterError:
            pytest.fail(f"{symptom!r} is not in: {text}")
        return commands_after(symptom, text)

    def wait_for_console(self, node_id, symptom):
        """Like ``wait_for``, for the console of a node."""
        node = next(node for node in self.var.settings().node if node.id == node_id)
        scheme, context, headers = "http", None, {}
        if self.var.settings().secure:
            context = ssl.create_default_context(cafile=self.var.credentials.root / "ca.crt")
            token = json.loads(self.stele("token", "new", "ann", "--allow=operate", "-o", "json"))
            scheme, headers = "https", {"Authorization": f"Bearer {token['token']}"}
        url = f"{scheme}://{node.host}:{node.ops_port}/ui/live"
        request, text = urllib.request.Request(url, headers=headers), ""

        def shows_symptom():
            nonlocal text
            with urllib.request.urlopen(request, timeout=WITHIN_S, context=context) as response:
                page = json.load(response)["sections"]["findings"]
            text = html.unescape(re.sub("<.*?>", "", re.sub("</?code>", "`", page)))
            return symptom in text

        try:
            wait_until(shows_symptom, WITHIN_S)
        except ClusterError:
            pytest.fail(f"{symptom!r} is not in: {text}")
        return commands_after(symptom, text)

    def wait_until_solved(self, *codes):
        """Wait until only notes are left, and none with one of these codes."""

        def problems():
            found = self.findings()
            return [one for one in found if one["severity"] != "note" or one["code"] in codes]

        try:
            wait_until(lambda: not problems())
        except ClusterError:
            assert problems() == []

    def backdate(self, source, target, days_left):
        backdate(self.var, source, target, days_left)


class LocalOperator(Operator):
    def __init__(self, directory, *options, nodes=3, config=QUICK):
        self.cluster = Cluster(directory, nodes=nodes, config=config)
        super().__init__(directory, "var")
        self.options = [*options, *self.cluster.up_options]

    def start_all(self):
        self.stele("up", *self.options)

    def kill(self, node):
        self.cluster.kill(node)

    def lose_disk(self, node):
        self.kill(node)
        shutil.rmtree(self.var.node_directory(node))

    def close(self):
        self.cluster.close()


class HostsOperator(Operator):
    def __init__(self, directory):
        self.hosts = Hosts(directory)
        super().__init__(directory, "prod")

    def start_all(self):
        for node in self.hosts.nodes:
            self.hosts.start(node.id)
        self.hosts.wait_ready()

    def kill(self, node):
        self.hosts.running[node].terminate()
        self.hosts.running.pop(node).wait(WITHIN_S)

    def lose_disk(self, node):
        self.kill(node)
        shutil.rmtree(self.hosts.disk(node))

    def run_on_host(self, line):
        (node,) = (n for n in self.hosts.nodes if line == f"root@{n.host} systemctl start stele")
        self.hosts.start(node.id)

    def close(self):
        self.hosts.close()


def commands_after(symptom, text):
    return text.partition(symptom)[2].split("`")[1::2]


@pytest.fixture(scope="module", params=["local", "secure", "hosts"])
def running(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp(request.param)
    options = ["--secure"] if request.param == "secure" else []
    is_local = request.param != "hosts"
    with closing(
        LocalOperator(directory, *options) if is_local else HostsOperator(directory)
    ) as made:
        made.start_all()
        made.stele("put", "-c", "all", content=b"kept")
        made.stele("config", "set", "lifecycle.backup_required", "false")
        yield made


@pytest.fixture
def operator(running):
    running.wait_until_solved()
    return running


@pytest.fixture
def secure(operator):
    if not operator.var.settings().secure:
        pytest.skip("this cluster has no certificates")
    return operator


def test_doctor_status_and_console_advise_how_to_start_a_node(operator):
    operator.kill("a1")
    doctor, status = (operator.wait_for("is down", source) for source in ("doctor", "status"))
    assert doctor[:2] == status[:2]
    console = operator.wait_for_console("a2", "is down")
    operator.follow(doctor[0])
    operator.wait_until_solved()
    operator.kill("a1")
    operator.follow(console[0])
    operator.wait_until_solved()


def test_drained_node_returns_to_service(operator):
    operator.stele("drain", "a3")
    operator.follow(operator.wait_for_console("a2", "has drained it")[1], DIR=operator.name)
    operator.wait_until_solved()


def test_node_without_its_disk_is_rebuilt_and_the_old_disk_is_accounted_for(operator):
    operator.lose_disk("a3")
    operator.follow(
        operator.wait_for("is down" if operator.var.site.is_remote else "no database")[0]
    )
    operator.follow(operator.wait_for("erasure cannot reach")[0])
    operator.wait_until_solved()


def test_document_that_is_too_large_is_accepted_after_the_advice_in_the_error(operator):
    error = operator.stele("put", content=b"x" * 3000, exit_code=2)
    operator.follow(error.split("`")[1])
    operator.stele("put", content=b"x" * 3000)


def test_missing_backup_is_taken(secure):
    secure.stele("backup", "new-key", str(secure.var.backup_key_file))
    secure.stele("config", "unset", "lifecycle.backup_required")
    target = "./backup --allow-same-disk"
    secure.follow(secure.wait_for("no known complete backup")[0], DIRECTORY=target)
    secure.wait_until_solved("no-backup")


def test_backup_hosts_file_is_replaced_before_and_after_it_expires(secure):
    original = secure.var.credentials.cluster_file
    copy = secure.directory / "elsewhere" / "backup.stele"

    def back_up(exit_code=0):
        return secure.stele("backup", "./nightly", cluster=str(copy), exit_code=exit_code)

    secure.backdate(original, copy, days_left=5)
    secure.stele("backup", "new-key", str(copy.with_name("backup.key")))
    assert "expires in 5 days" in back_up()
    metrics = secure.stele("token", "new", "metrics", "--allow=metrics", "-o", "json")
    assert 'stele_expiring_operator_file_seconds{client="127.' in scrape(secure, metrics)
    advice = secure.wait_for("has a certificate that expires in 5 days")
    assert "such as the backup host's" in " ".join(secure.follow(advice[0]).split())
    shutil.copy(original, copy)
    assert "expires" not in back_up()
    secure.wait_until_solved()

    secure.backdate(original, copy, days_left=-1)
    (command,) = commands_after(f"the certificate in {copy} expired at", back_up(exit_code=3))
    assert "expired at" in " ".join(secure.stele("status", cluster=str(copy), exit_code=3).split())
    secure.follow(command, DIR=secure.name)
    shutil.copy(original, copy)
    back_up()

    secure.backdate(original, copy, days_left=CERTIFICATE_VALIDITY_DAYS + 3)
    assert "is not valid until" in back_up(exit_code=3)


def scrape(operator, issued):
    node = operator.var.settings().node[0]
    context = ssl.create_default_context(cafile=operator.var.credentials.root / "ca.crt")
    headers = {"Authorization": f"Bearer {json.loads(issued)['token']}"}
    request = urllib.request.Request(f"https://{node.host}:{node.ops_port}/metrics", None, headers)
    with urllib.request.urlopen(request, timeout=WITHIN_S, context=context) as response:
        return response.read().decode()


def test_file_of_another_operator_is_issued_again(secure):
    secure.stele("operator", "new", "bob")
    file = secure.var.credentials.root / "operator-bob.stele"
    secure.backdate(file, file, days_left=9)
    secure.stele("status", cluster=str(file))
    secure.follow(secure.wait_for("has a certificate that expires in 9 days")[0])
    secure.stele("status", cluster=str(file))
    secure.wait_until_solved()


def test_expired_certificate_of_the_operator_is_renewed(secure):
    file = secure.var.credentials.cluster_file
    secure.backdate(file, file, days_left=-1)
    secure.follow(secure.wait_for("expired at", "status")[0])
    secure.wait_until_solved()


def test_expired_certificate_of_a_node_is_renewed(secure):
    file = secure.var.node_file("a1")
    secure.backdate(file, file, days_left=-1)
    symptom = "cannot be queried: its certificate has expired"
    secure.wait_for(symptom)
    secure.follow(secure.wait_for_console("a2", symptom)[0], DIR=secure.name)
    secure.wait_until_solved()


@pytest.mark.long
def test_rotation_is_finished(secure):
    secure.stele("rotate", "start")
    for name in ("ann", "metrics"):
        secure.stele("token", "revoke", name)
    secure.follow(secure.wait_for("a rotation is unfinished")[0])
    secure.wait_until_solved()


def test_console_names_the_current_host_of_a_node_that_has_moved(operator):
    if not operator.var.site.is_remote:
        pytest.skip("the nodes of a local cluster do not move")
    operator.lose_disk("a3")
    operator.stele("replace", "a3=127.0.1.33", "--no-wait")
    operator.follow(operator.wait_for_console("a2", "is down")[0])
    operator.follow(operator.wait_for("erasure cannot reach")[0])
    operator.wait_until_solved()


# This comes after the other tests of its cluster: a rebuilt node would need a restart too.
@pytest.mark.long
def test_setting_takes_effect_after_the_advised_restart(operator):
    operator.stele("config", "set", "antientropy.interval_s", "500")
    operator.follow(operator.wait_for("until it restarts", "status")[0])
    operator.wait_until_solved()


def test_corrupt_only_copies_are_restored_or_given_up(tmp_path):
    config = f"{QUICK}[antientropy]\ninterval_s = 1\n[lifecycle]\nsweep_interval_s = 1\n"
    with closing(LocalOperator(tmp_path, nodes=1, config=config)) as operator:
        operator.start_all()
        saved = [operator.stele("put", content=b"saved").split()[0] for _ in range(2)]
        operator.stele("backup", "./backup")
        unsaved = operator.stele("put", content=b"unsaved").split()[0]
        operator.stele("down")
        directory, changes = operator.var.node_directory("a1"), {}
        node_keys = NodeKeys(read_secret(operator.var.secret_file))
        records = opened_rows(directory, RECORD_PREFIX, node_keys)
        for number, document_id in enumerate(map(parse_document_id, (*saved, unsaved))):
            key = record_key(document_id)
            changes[key] = corrupt = records[key].replace(b"saved", b"waved")
            if number:
                # The scrub does this only after a purge, which takes too long here.
                header = bytes(8) + bytes([QuarantineState.ORPHAN])
                changes |= {quarantine_key(document_id): header + corrupt, key: None}
        put_sealed(directory, changes, node_keys)
        operator.start_all()
        restore = operator.wait_for("found 1 corrupt record and has repaired only 0")[0]
        advice = operator.wait_for("has quarantined 2 corrupt records")
        assert advice[0] == restore
        operator.follow(restore, BACKUP="backup")
        assert all(operator.stele("get", name).startswith("saved") for name in saved)
        operator.follow(operator.wait_for("has quarantined 1 corrupt record ")[1], ID=unsaved)
        wait_until(lambda: [found["code"] for found in operator.findings()] == ["damage"])
