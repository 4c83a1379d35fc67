"""Fixtures for tests of ``stele export``, ``stele load`` and ``stele erase``."""

import json
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster.backup.format.manifest import write_manifest
from cluster.backup.format.reading import open_backup
from cluster.commands import load as load_command
from cluster.erasure import driver
from cluster.loading import sending
from cluster.planner import plan_cluster
from kvnode.config.template import render_cluster_file
from kvnode.views.backup import BackupClusterInfo
from tests.support.backups import write_backup
from tests.support.commands import stele
from tests.support.erasure_api import FAKE_CLUSTER_ID, NOW_MS, FakeCluster
from tests.support.exports import CLUSTER_ID, SECRET_ID, Target


@pytest.fixture
def export(capsys, tmp_path):
    """Export a backup of some lines. Returns the file, the JSON result and the warnings."""

    def run(*lines, name="all.jsonl", options=(), exit_code=0, **manifest):
        directory = tmp_path / f"{name}.backup"
        backup = open_backup(
            write_backup(directory, lines, cluster_id=CLUSTER_ID, secret_id=SECRET_ID)
        )
        write_manifest(backup.storage, replace(backup.manifest, **{"secure": True} | manifest))
        arguments = str(tmp_path / name), "--from", str(directory), "-o", "json", *options
        out, err = stele(capsys, "export", *arguments, exit_code=exit_code)
        return tmp_path / name, json.loads(out), " ".join(err.split())

    return run


@pytest.fixture
def target(capsys, monkeypatch):
    """A cluster for ``stele load`` to load into."""
    with ExitStack() as servers:
        cluster = Target(capsys, servers)
        monkeypatch.setattr(load_command, "find_usable_nodes", cluster.find_usable_nodes)
        monkeypatch.setattr(load_command, "fetch_id_mask", lambda *_: 0)
        monkeypatch.setattr(sending, "create_clients", cluster.create_clients)
        yield cluster


@pytest.fixture
def fake(tmp_path, monkeypatch):
    """A scripted cluster for ``stele erase`` to run against."""
    settings = plan_cluster(
        cluster_id=FAKE_CLUSTER_ID, nodes=3, regions=1, port_base=8000, config=None
    )
    (tmp_path / "cluster.toml").write_text(render_cluster_file(settings))
    fake = FakeCluster(tmp_path)

    info = BackupClusterInfo("a2", "a", FAKE_CLUSTER_ID, 1, 1, 1, 0, {}, "secret", NOW_MS)
    fake.fetch_cluster_info = lambda: info
    monkeypatch.setattr(driver, "ErasureClient", lambda _: fake)
    clock = SimpleNamespace(sleep=fake.sleep, monotonic=lambda: fake.now_s)
    monkeypatch.setattr(driver, "time", clock)
    return fake
