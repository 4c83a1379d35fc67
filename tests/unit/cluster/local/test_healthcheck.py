"""The image finds its node's port, and takes its command from a variable."""

import json
import re

import pytest

from cluster.local.healthcheck import Listener, find_listener
from cluster.planner import plan_single_node
from cluster.secure.files import create_cluster_directory
from cluster.secure.plan import Host
from kvnode.config.template import render_cluster_file
from scripts.package import ROOT
from tests.support.commands import stele

SETTINGS = plan_single_node(cluster_id="0" * 32, port=7000, config=None, secure=False)


@pytest.mark.parametrize(("file", "uses_tls"), [("cluster.toml", False), ("prod/a1.stele", True)])
def test_port_is_that_of_the_running_node(tmp_path, file, uses_tls):
    (tmp_path / "cluster.toml").write_text(render_cluster_file(SETTINGS))
    create_cluster_directory(tmp_path / "prod", SETTINGS, [Host("a1", SETTINGS.node)], "ab" * 32)
    assert find_listener(tmp_path / "var", processes=tmp_path) == Listener()
    node = f"python\0-m\0kvnode\0run\0--cluster-file\0{tmp_path / file}\0--node\0a1\0"
    for pid, command_line in {"1": "init\0", "7": node}.items():
        (tmp_path / pid).mkdir()
        (tmp_path / pid / "cmdline").write_text(command_line)
    assert find_listener(tmp_path / "var", processes=tmp_path) == ("127.0.0.1", 7002, uses_tls)


@pytest.mark.parametrize(
    ("command", "code", "printed"),
    [
        ("serve --help", 0, "Run one node"),
        ("stele serve 'my data' --public", 2, "Add --secure"),
        ("serve 'my data", 2, "STELE_COMMAND is invalid"),
        (" ", 2, "STELE_COMMAND is empty"),
    ],
)
def test_variable_selects_the_images_command(capsys, monkeypatch, tmp_path, command, code, printed):
    [default] = re.findall(r"(?m)^CMD (.*)", (ROOT / "deploy/Containerfile").read_text())
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STELE_COMMAND", command)
    assert printed in "".join(stele(capsys, *json.loads(default), exit_code=code))
    assert printed not in "".join(stele(capsys, "get", "--help"))
