"""Runs the guide's commands from an installed wheel, with one application and its data throughout.

The stages are a first node, one production host, its restore, and three hosts. Loopback addresses
stand in for the hosts, directories for their disks, and shell functions for SSH, systemd and cron.
"""

import re
import shutil
import subprocess
import sysconfig
from pathlib import Path

import pytest

from scripts.package import build_wheels, copy_tree
from tests.support.pages import examples_of, matches_output, section
from tests.support.tutorial import ISOLATED, bash

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

_APPLICATION = f"opt/stele/bin/python {Path(__file__).with_name('guide_application.py')}"
#: The namespace has one user and no systemd. The unit's own command runs.
_STAND_INS = r"""
mkdir -p usr/local/bin etc/{cron.d,systemd/system} root@127.0.1.{1,2,3}/{tmp,etc/systemd/system}
export PATH=/mnt/usr/local/bin:$PATH no_proxy='*' PIP_NO_INDEX=1 PIP_NO_DEPS=1
printf '#!/bin/sh\nshift 3; exec "$@"\n' > usr/local/bin/runuser; chmod +x usr/local/bin/runuser
useradd() { :; }
chown() { test -d "$3"; }
install() { command install $(sed -E 's/-o \S+//' <<< "$*"); }
systemctl() {
  if [ "$1" = disable ]; then kill $service; wait $service; return; fi
  start=$(sed -n 's# /etc# /mnt/etc#g; s/^ExecStart=//p' "etc/systemd/system/$3.service")
  setsid sh -c "cd /; exec $start" >> journal 2>&1 &
  service=$!
}
scp() { cp "$1" "${2/:\/mnt/}"; }
ssh() (
  cd "$1"; shift
  python3() { mkdir opt; ln -s /mnt/opt/stele opt/stele; }
  ./opt/stele/bin/pip() { test -s "$2"; }
  systemctl() {
    test -s etc/systemd/system/stele.service
    opt/stele/bin/stele run etc/stele/node.stele --directory data >> ../journal 2>&1 &
  }
  eval "${*//\/mnt/.}"
)
cron() { sed -n "s/^$1 root //p" etc/cron.d/stele | sh -e; }
sleep() { [ $SECONDS -lt 900 ]; command sleep "$@"; }
lose_host() { kill -KILL -- -$service; wait $service || rm -r var/lib/stele; }
trap 'cat journal >&2' EXIT
"""


def examples(link):
    """Return a section's examples, with the test's directory, which is at /mnt, as their root."""
    text = re.sub(r"(?<![\w/!])/(opt|var|etc|usr/local|tmp)/", r"/mnt/\1/", section(link))
    return examples_of(text.replace("10.0.0.", "127.0.1."))


def test_application_keeps_its_data_from_a_first_node_to_three_hosts(tmp_path):
    prepare = [f"mount --bind {tmp_path} /mnt", "ip link set lo up", "cd /mnt"]
    probe = [*ISOLATED, "sh", "-ec", "\n".join(prepare)]
    if not shutil.which("unshare") or subprocess.run(probe, check=False).returncode:
        pytest.skip("needs user namespaces and iproute2")
    (tree := tmp_path / "tree").mkdir()
    without_compiler = {"CXX": "false", "STELE_OFFLINE": "1", "STELE_REQUIRE_CORE": "0"}
    build_wheels(copy_tree(tree), tmp_path, without_compiler)
    shutil.rmtree(tree)
    install, create, *steps, erase, jobs, restore, check = examples(
        "docs/one-host.md#one-production-host"
    )
    growing = examples("docs/three-hosts.md#from-stele-serve-to-three-hosts")
    on_one_host = "https://127.0.0.1:8080"
    copy_ca = "cp var/lib/stele/cluster.credentials/ca.crt shop-ca.crt"
    lines = [
        *prepare,
        _STAND_INS,
        install.code,
        # There is no network, so the dependencies are those of the tests.
        f"(cd opt/stele/lib/*/site-packages; echo {sysconfig.get_path('purelib')} > others.pth)",
        "opt/stele/bin/python -c 'import cluster; print(cluster.__file__)' | grep /opt/stele/",
        # A first node is a trial, whose data stays behind.
        "opt/stele/bin/stele serve first > first.log & first=$!",
        "until grep -q 'is ready' first.log; do kill -0 $first; sleep 1; done",
        f"{_APPLICATION} trial http://127.0.0.1:8080; rm ledger.json",
        "kill $first; wait $first",
        *(step.code for step in (create, *steps, erase, jobs)),
        f"{copy_ca}; {_APPLICATION} production {on_one_host}",
        "cron '0 3 1 \\* \\*'; test $(cat etc/shop/token) != $TOKEN",
        "cron '0 4 \\* \\* \\*' > mail; cat mail >&2; test ! -s mail",
        "lose_host",
        "cron '0 4 \\* \\* \\*' > mail; test -s mail",
        create.code,
        restore.code,
        f"{{ {check.code} }} > restored",
        jobs.code,
        f"{copy_ca}; {_APPLICATION} restore {on_one_host}",
        "stele backup verify /mnt/backup/stele",
        # A rehearsal leaves production the writer of its backup.
        "opt/stele/bin/stele serve trial --port 9080 --backup /mnt/backup/stele --rehearse "
        "--backup-key recovery.key > rehearsed & trial=$!",
        "until grep -q 'is ready' rehearsed; do kill -0 $trial; sleep 1; done",
        "kill $trial; wait $trial",
        f"{_APPLICATION} rehearsal {on_one_host}",
        # From here on, the application keeps its token and its ca.crt.
        "cp -p var/lib/stele/cluster.credentials/ca.key .; lose_host",
        create.code.replace("--serve", "--ca-key /mnt/ca.key --serve"),
        restore.code,
        "until stele status; do sleep 1; done",
        f"{_APPLICATION} 'saved CA' {on_one_host}",
        *(step.code for step in growing),
        f"{_APPLICATION} 'three hosts' https://127.0.1.{{1,2,3}}:8000",
        "stele config get replication.copies | grep -w 3",
        "cron '0 3 1 \\* \\*'",
        f"{_APPLICATION} 'new token' https://127.0.1.{{1,2,3}}:8000",
        "stele backup verify /mnt/backup/stele",
    ]
    printed = bash(tmp_path, lines, ISOLATED)
    assert "new token: 12 people checked" in printed
    assert "the backup is encrypted" in printed
    assert matches_output(check.output, (tmp_path / "restored").read_text())
