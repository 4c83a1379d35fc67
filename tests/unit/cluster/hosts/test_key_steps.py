"""The printed steps give each host the list of node keys that it needs, and overwrite none."""

import subprocess
import sys

import pytest
from msgspec.structs import replace

from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.key_list import KeyListFile, key_list_path
from kvnode.config.template import render_cluster_file
from kvnode.config.writing import create_secret
from kvnode.topology.settings import StorageSettings
from tests.support.clusters import typed
from tests.support.commands import SETTINGS

HOSTS = [f"--node=a{number}=127.0.1.{number}" for number in (1, 2, 3)]


def steps_for_a1(directory, *options):
    code, out, err = typed(["cluster", "new", "prod", *options], directory)
    assert code == 0, err
    return [line.strip() for line in out.splitlines() if "root@127.0.1.1" in line]


def run_here(step, directory):
    """Run a step with ``directory/host`` in place of the host's /etc/stele."""
    step = step.replace("ssh root@127.0.1.1", "sh -c").replace("chown stele:", "test -f")
    step = step.replace("/opt/stele/bin/stele", f"{sys.executable} -m cluster")
    shell = ["/bin/sh", "-c", step.replace("/etc/stele", f"{directory}/host")]
    return subprocess.run(shell, cwd=directory, check=False).returncode


def keys_in(file):
    return KeyListFile(file, file.with_name("data")).read()


@pytest.fixture
def local_list(tmp_path):
    (var := tmp_path / "var").mkdir()
    settings = replace(SETTINGS, storage=StorageSettings(node_keys="{node}.keys"))
    (var / "cluster.toml").write_text(render_cluster_file(settings))
    for name in ("cluster.secret", "a1.keys"):
        create_secret(var / name)
    return var / "a1.keys"


def test_a_converted_cluster_finds_its_list_where_it_is(tmp_path, local_list):
    steps_for_a1(tmp_path, "--from", "var")
    file = tmp_path / "prod/a1.stele"
    assert key_list_path(read_cluster_file(file).storage, file, "a1") == local_list


def test_a_database_moves_with_its_list(tmp_path, local_list):
    (step,) = (one for one in steps_for_a1(tmp_path, "--from", "var", *HOSTS) if "a1.keys" in one)
    keys = keys_in(local_list)
    assert run_here(step, tmp_path) == 0
    local_list.write_text("00" * 32)
    assert run_here(step, tmp_path) != 0
    assert keys_in(tmp_path / "host/a1.keys") == keys


def test_an_empty_host_gets_a_new_list_once(tmp_path):
    (tmp_path / "own.toml").write_text('[storage]\nnode_keys = "a.keys"\n')
    _, step, _ = steps_for_a1(tmp_path, "--config", "own.toml", *HOSTS)
    assert run_here(step, tmp_path) == 0
    keys = keys_in(tmp_path / "host/a.keys")
    assert (run_here(step, tmp_path), keys_in(tmp_path / "host/a.keys")) == (0, keys)


def test_a_credential_is_created_in_the_store_and_added_to_the_unit(tmp_path):
    (tmp_path / "own.toml").write_text('[storage]\nnode_keys = "/run/credentials/stele.service/k"')
    _, create, install, _ = steps_for_a1(tmp_path, "--config", "own.toml", *HOSTS)
    assert ("create /etc/credstore/k" in create, "stele unit >" in install) == (True, True)
