"""Runs the guide's commands from an installed wheel, with one application and its data throughout.

The stages are a first node, one production host, its restore, and three hosts. Namespaces stand in
for the hosts, and scripts for SSH and systemd (hosts.sh). `make faults NAME=guide` uses real ones.
"""

import shlex
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from scripts.guide import application
from scripts.guide.setting import blocks_of
from scripts.package import build_wheels, copy_tree
from tests.support.pages import examples_of, matches_output, section, text_of
from tests.support.tutorial import ISOLATED, bash

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

_APPLICATION = f"{sys.executable} -P {application.__file__}"
_FIRST = "10.0.0.1"
_INSTALLER = 'import os, sys; os.execv("/opt/stele/bin/stele", ["stele", *sys.argv[1:]])'


def on_first(*scripts):
    return f"on {_FIRST} {shlex.quote(chr(10).join(scripts))}"


def can_create_hosts(directory):
    (directory / "upper").mkdir()
    (directory / "work").mkdir()
    layers = f"lowerdir=/etc,upperdir={directory}/upper,workdir={directory}/work"
    script = f"ip link add lan type bridge; mount -t overlay -o {layers} overlay /etc"
    probe = [*ISOLATED, "sh", "-ec", script]
    return shutil.which("unshare") and not subprocess.run(probe, check=False).returncode


def test_application_keeps_its_data_from_a_first_node_to_three_hosts(tmp_path):
    if not can_create_hosts(tmp_path):
        pytest.skip("needs user namespaces with overlays, and iproute2")
    (tree := tmp_path / "tree").mkdir()
    without_compiler = {"CXX": "false", "STELE_OFFLINE": "1", "STELE_REQUIRE_CORE": "0"}
    build_wheels(copy_tree(tree), tmp_path, without_compiler)
    shutil.rmtree(tree)
    install, save, store, erase, upgrade, restore, check = examples_of(
        section("docs/one-host.md#one-production-host")
    )
    add, join = blocks_of(text_of(["docs/three-hosts.md"]), "Add two hosts")
    post = store.code[store.code.index("post() {") : store.code.index("\n}\n") + 3]
    url, credentials = f"https://{_FIRST}:8080", "/var/lib/stele/cluster.credentials"
    lines = [
        f"mount --bind {tmp_path} /mnt; cd /mnt",
        # A backup must not be on the file system of the data.
        "mkdir backup; mount -t tmpfs share backup",
        Path(__file__).with_name("hosts.sh").read_text(),
        f"mkdir program; echo {shlex.quote(_INSTALLER)} > program/stele.pyz; new_host {_FIRST}",
        on_first(
            "python3 -m venv /opt/stele; /opt/stele/bin/pip install /mnt/stele-*.whl",
            # There is no network, so the dependencies are those of the tests.
            f"cd /opt/stele/lib/*/site-packages; echo {sysconfig.get_path('purelib')} > others.pth",
            "cd; /opt/stele/bin/python -Pc 'import cluster; print(cluster.__file__)' | grep ^/opt/",
        ),
        # A first node is a trial, whose data stays behind.
        on_first(
            "/opt/stele/bin/stele serve first > first.log &",
            "until grep -q 'is ready' first.log; do kill -0 $!; sleep 1; done",
            f"{_APPLICATION} trial http://127.0.0.1:8080; kill $!; wait $!",
        ),
        on_first(
            f"{install.code.strip()} --dry-run | grep '^write /etc/systemd/system/stele.service'",
            "test ! -e /etc/default/stele",
            *(step.code for step in (install, save, store, erase)),
            f"cp recovery.key ca.key {credentials}/ca.crt /mnt",
            "cp /etc/stele/tokens/shop /mnt/shop.token",
        ),
        f"{_APPLICATION} production {url}",
        on_first(
            "systemctl start stele-tokens; systemctl stop stele",
            "if systemctl start stele-check; then exit 1; fi",
            upgrade.code,
            "(stele doctor || true) | grep 'systemctl start stele-check'",
            "systemctl start stele-check; stele doctor",
        ),
        # A rehearsal leaves production the writer of its backup.
        on_first(
            "stele serve trial --port 9080 --backup /mnt/backup/stele --rehearse "
            "--backup-key recovery.key > rehearsed &",
            "until grep -q 'is ready' rehearsed; do kill -0 $!; sleep 1; done; kill $!; wait $!",
        ),
        f"{_APPLICATION} rehearsal {url}",
        f"lose_host {_FIRST}; new_host {_FIRST}; cp recovery.key ca.key hosts/{_FIRST}/home",
        on_first(restore.code, post, f"{{ {check.code} }} | grep documents > /mnt/restored"),
        f"{_APPLICATION} restore {url}",
        "new_host 10.0.0.2; new_host 10.0.0.3",
        on_first(
            f"{add.strip()} &",
            f"until [ -e {credentials}/a3.stele ]; do kill -0 $!; sleep 1; done",
            join,
            "wait $!; stele config get replication.copies | grep -w 3",
        ),
        f"{_APPLICATION} 'three hosts' https://10.0.0.{{2,3}}:8080",
        on_first("stele backup verify /mnt/backup/stele"),
    ]
    printed = bash(tmp_path, lines, ISOLATED)
    assert "three hosts: 8 people checked" in printed
    assert "the backup is encrypted" in printed
    assert matches_output(check.output, (tmp_path / "restored").read_text())
