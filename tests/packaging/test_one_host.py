"""Runs the commands of docs/one-host.md from an installed wheel, through the loss of the host."""

import shutil
import subprocess
import sysconfig

import pytest

from scripts.package import build_wheels, copy_tree
from tests.support.pages import examples_of, matches_output, section
from tests.support.tutorial import ISOLATED, bash

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

#: The test's directory is mounted at /mnt, which a unit accepts, unlike /tmp.
PATHS = {"/opt/stele": "/mnt/opt", "/var/lib/stele": "/mnt/data", "/etc/systemd/system": "/mnt"}
#: The namespace has one user and no systemd. The unit's own command runs.
STAND_INS = """
useradd() { :; }
install() { shift 2; command install "$@"; }
runuser() { shift 3; "$@"; }
systemctl() {
  start=$(sed -n 's/^ExecStart=//p' /mnt/stele.service)
  setsid sh -c "cd /; exec $start" > journal 2>&1 &
  service=$!
}
sleep() { kill -0 $service; [ $SECONDS -lt 600 ]; command sleep "$@"; }
trap 'cat journal >&2' EXIT
"""


def examples(anchor):
    text = section(f"docs/one-host.md#{anchor}")
    for shown, used in PATHS.items():
        text = text.replace(shown, used)
    return examples_of(text)


def test_backup_and_recovery_key_bring_back_a_tenants_data_but_no_erased_person(tmp_path):
    prepare = [f"mount --bind {tmp_path} /mnt", "ip link set lo up"]
    probe = [*ISOLATED, "sh", "-ec", "\n".join(prepare)]
    if not shutil.which("unshare") or subprocess.run(probe, check=False).returncode:
        pytest.skip("needs user namespaces and iproute2")
    (tree := tmp_path / "tree").mkdir()
    without_compiler = {"CXX": "false", "STELE_OFFLINE": "1", "STELE_REQUIRE_CORE": "0"}
    build_wheels(copy_tree(tree), tmp_path, without_compiler)
    shutil.rmtree(tree)
    install, create, *steps, restore, check = examples("one-production-host")
    lines = [
        *prepare,
        STAND_INS,
        "export PIP_NO_INDEX=1 PIP_NO_DEPS=1",
        install.code,
        # There is no network, so the dependencies are those of the tests.
        f"(cd opt/lib/*/site-packages; echo {sysconfig.get_path('purelib')} > dependencies.pth)",
        "opt/bin/python -c 'import cluster; print(cluster.__file__)' | grep /opt/lib/",
        *(step.code for step in (create, *steps)),
        "kill -KILL -- -$service; wait $service || rm -r data",
        create.code,
        restore.code,
        f"{{ {check.code} }} > restored",
        "stele backup verify /mnt/backup/stele",
        # A rehearsal leaves production the writer of its backup.
        "opt/bin/stele serve trial --port 9080 --backup /mnt/backup/stele --rehearse "
        "--backup-key recovery.key > rehearsed & trial=$!",
        "until grep -q 'is ready' rehearsed; do kill -0 $trial; sleep 1; done",
        "kill $trial; wait $trial",
        steps[-1].code.replace("user-2", "user-3"),
        # With the saved CA, the application keeps its token and its ca.crt.
        "cp -p data/cluster.credentials/ca.{key,crt} .",
        "kill -KILL -- -$service; wait $service || rm -r data",
        create.code.replace("--serve", "--ca-key /mnt/ca.key --serve"),
        restore.code,
        "until stele status; do sleep 1; done",
        "cmp ca.crt data/cluster.credentials/ca.crt",
        """post /subjects/documents '{"subject": "user-1"}' | grep 'Elm Street'""",
    ]
    printed = bash(tmp_path, lines, ISOLATED)
    assert printed.count('"id":') >= 2, printed
    assert "the backup is encrypted" in printed
    assert matches_output(check.output, (tmp_path / "restored").read_text())
