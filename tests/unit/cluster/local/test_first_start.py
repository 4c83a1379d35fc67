"""Only a cluster that has never started takes corrected settings, and it loses nothing."""

import pytest

from cluster.directory import ClusterDirectory
from cluster.local import first_start
from cluster.planner import plan_single_node

CORRECTED = '[storage]\nnode_keys = "keys"'


def plan(var, text):
    (config := var.root.with_name("config.toml")).write_text(text)
    return plan_single_node(cluster_id="0" * 32, port=8080, config=config, secure=True)


def adopts(var, text):
    first_start.correct_settings(var, lambda: plan(var, text), print)
    return "misspelt" not in var.cluster_file.read_text()


@pytest.fixture
def var(tmp_path):
    directory = ClusterDirectory(tmp_path / "var")
    directory.root.mkdir()
    directory.create(plan(directory, '[storage]\nnode_keys = "misspelt"'), lambda _: None)
    first_start.mark_as_pending(directory)
    return directory


@pytest.mark.parametrize("text", [CORRECTED, ""])
def test_setting_can_be_corrected_or_removed_at_any_attempt(var, text):
    secret = var.secret_file.read_text()
    assert not adopts(var, '[storage]\nnode_keys = "misspelt again"')
    assert adopts(var, text)
    assert var.secret_file.read_text() == secret


@pytest.mark.parametrize("text", ["secure = false", "[replication]\npartitions = 16"])
def test_security_and_placement_stay(var, text):
    assert not adopts(var, text)


def test_settings_stay_after_a_start(var):
    first_start.mark_as_done(var)
    assert not adopts(var, CORRECTED)


def test_edited_cluster_file_stays(var):
    var.cluster_file.write_text(f"# An edit.\n{var.cluster_file.read_text()}")
    assert not adopts(var, CORRECTED)
