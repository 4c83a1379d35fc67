"""The guide's commands set up three hosts, and then operate, upgrade and back up the cluster.

Loopback addresses stand in for the hosts, directories for their disks, and shell functions for SSH,
systemd, Prometheus and the installer. ``make faults NAME=hosts`` tests the real installer.
"""

import json
import re
import shutil
import subprocess
import sys

import pytest

from tests.support.pages import section
from tests.support.project import ROOT
from tests.support.tutorial import ISOLATED, bash

pytestmark = pytest.mark.cluster

SECTIONS = (
    "docs/reference/clusters.md#from-three-bare-hosts-to-a-cluster",
    "docs/operate.md#prometheus",
    "docs/operate.md#changing-settings",
    "docs/operate.md#rolling-upgrade",
)
STAND_INS = """
ip link set lo up
export no_proxy='*'
mkdir -p etc/prometheus root@127.0.1.{1,2,3,9}/{tmp,opt,etc/systemd/system}
make() { mkdir dist; touch dist/stele.pyz; }
scp() { cp "${@/://}"; }
ssh() (cd "$1"; shift; eval "$*")
python3() {
  test -f "$1"
  if [ "$2" != install ]; then ln -sfn "$PWD/../.venv" "$2"
  elif [ $# = 2 ]; then systemctl restart
  else
    ln -s "$PWD/../.venv" opt/stele; mkdir etc/stele; cp "$3" etc/stele/node.stele
    systemctl start
  fi
}
useradd() { :; }
prometheus() { test -s "${1#*=}"; }
systemctl() {
  if [ "$1" = restart ]; then kill "$(cat pid)"; tail --pid "$(cat pid)" -f /dev/null; fi
  opt/stele/bin/stele run etc/stele/node.stele --directory data >> log 2>&1 &
  echo $! > pid
}
wait_until_ready() { timeout 120 bash -c 'until stele status; do sleep 1; done'; }
wait_for_follower() {
  timeout 120 sh -c 'until grep -s "follows the cluster" log; do sleep 1; done'
}
"""
ON_BACKUP_HOST = """
cd root@127.0.1.9
install() { command install "${@/#stele-backup/root}"; }
systemctl() {
  eval "$(sed -nE 's# /# ./#g; s#^ExecStart=##p' "etc/systemd/system/$3.service")" &> log &
}
journalctl() { wait_for_follower; }
"""
#: The documents that the operator's commands erase.
PERSONAL_DATA = """
echo address | stele put --tenant shop --subject user:42
echo invoice | stele put --tenant shop --key invoice/17
echo other | stele put --tenant shop
echo letter | stele put --subject user:7
printf '%s\\n' subject user:7 > people.csv
"""


def commands_of(link):
    """Return a section's indented lines, with paths and addresses that stay within the test."""
    text = "\n".join(re.findall(r"(?m)^ {4,}(.+)", section(link)))
    text = re.sub(r"(?m)(^|[ :='])/(?!/)", r"\1./", text).replace("10.0.0.", "127.0.1.")
    return re.sub(r"stele status.*#.* until .*", "wait_until_ready", text)


def first_backup():
    """Return the commands that take a backup, and verify it with an exported recovery key."""
    export, verify = commands_of("docs/backup.md#the-recovery-key").splitlines()
    return [
        "mkdir -p mnt/backup; stele backup mnt/backup/stele",
        export,
        f"env -u STELE_CLUSTER {verify} > verified",
    ]


def test_three_hosts_are_set_up_operated_and_backed_up(tmp_path):
    probe = [*ISOLATED, "ip", "link", "set", "lo", "up"]
    if not shutil.which("unshare") or subprocess.run(probe, check=False).returncode:
        pytest.skip("needs user namespaces and iproute2")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    setup = commands_of("docs/reference/clusters.md#the-backup-host")
    copy, _, follow = setup.partition("\n")
    # The unit keeps the page's path, which the stand-in for systemd maps.
    follow = follow.replace("unit --backup ./", "unit --backup /")
    erase = commands_of("docs/personal-data.md#erase-now-with-a-receipt")
    lines = [STAND_INS, "ln -s prod/ca.crt .", *map(commands_of, SECTIONS)]
    lines += [PERSONAL_DATA, *first_backup()]
    lines += [
        copy,
        ON_BACKUP_HOST,
        follow,
        "mv ../people.csv .",
        erase,
        "stele backup backup/stele",
        "tar -C backup/stele -czf backup.tar.gz .",
        "mkdir receipts; mv receipt.json receipts",
        commands_of("docs/reference/backup.md#restoring"),
        "mkdir mnt; ln -s ../backup mnt",
        commands_of("docs/backup.md#erasures-after-the-backup"),
        "stele export ../documents.jsonl",
        "cd ../etc/prometheus/stele",
        'curl -fs --cacert ca.crt --oauth2-bearer "$(cat prometheus.token)" -o metrics '
        "https://127.0.1.1:10000/metrics",
    ]
    printed = bash(tmp_path, lines, ISOLATED)
    assert '"status":"ACTIVE"' in printed
    assert re.search(r"(?s)intact.* 5 documents.*is encrypted", (tmp_path / "verified").read_text())
    assert json.loads((tmp_path / "documents.jsonl").read_text())["content"] == "hello"
    assert "stele_documents" in (tmp_path / "etc/prometheus/stele/metrics").read_text()
