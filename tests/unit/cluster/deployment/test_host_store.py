"""Which file describes a host."""

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster.deployment import host_store, migration
from cluster.deployment.host_file import HostFile, Supervisor
from cluster.directory import ClusterDirectory
from cluster.install.units import serve_unit_text

SERVICE = HostFile(supervisor=Supervisor.SYSTEMD, directory=Path("/srv/data"), backup="/mnt/a")
OWN = HostFile(supervisor=Supervisor.TERMINAL, public=True, backup="/mnt/\udcff", interval_s=9)


@pytest.fixture
def root(tmp_path, monkeypatch):
    """A directory of ``stele serve``, on a machine with the service ``SERVICE``."""
    (tmp_path / "run").mkdir()
    for name in ("HOST_FILE", "SERVICE_FILE"):
        monkeypatch.setattr(host_store, name, tmp_path / name)
    monkeypatch.setattr(host_store, "SYSTEMD_DIRECTORY", tmp_path)
    host_store.SERVICE_FILE.write_text(unit := serve_unit_text("stele", SERVICE))
    host_store.install(host_store.with_unit(SERVICE, unit))
    return tmp_path


@pytest.mark.usefixtures("root")
def test_the_unit_of_an_installed_host_is_not_parsed(monkeypatch):
    monkeypatch.delattr(migration, "read_unit")
    assert host_store.find_service(SERVICE.directory).backup == "/mnt/a"


@pytest.mark.usefixtures("root")
def test_a_unit_that_an_earlier_release_has_written_since_wins():
    other = replace(SERVICE, backup="/mnt/b")
    host_store.SERVICE_FILE.write_text(serve_unit_text("stele", other))
    assert host_store.find_service(SERVICE.directory) == other


@pytest.mark.skipif(os.geteuid(), reason="needs root")
@pytest.mark.usefixtures("root")
def test_a_host_file_that_the_service_has_written_is_ignored_and_replaced():
    unit = host_store.SERVICE_FILE.read_text()
    os.chown(host_store.HOST_FILE, 54_321, -1)
    assert host_store.read_installed(unit) is None
    host_store.install(installed := host_store.with_unit(SERVICE, unit))
    assert host_store.read_installed(unit) == installed


def test_the_record_of_an_earlier_release_is_read_until_it_is_replaced(root):
    (root / migration.OPTIONS_RECORD).write_text('["--public", "--backup", "/b", "--interval=9"]')
    assert host_store.read_own(root) == replace(OWN, backup="/b")
    host_store.save_own(root, OWN)
    assert host_store.read_own(root) == OWN
    host_store.remove_own(root)
    assert host_store.read_own(root).supervisor is Supervisor.BACKGROUND


@pytest.mark.parametrize("name", ["serve-options", "host.json"])
@pytest.mark.parametrize("text", ["[", "[1]", '{"supervisor": "terminal", "config": 1}'])
def test_an_invalid_file_is_ignored(root, name, text):
    (root / "run" / name).write_text(text)
    assert host_store.read_own(root).supervisor is Supervisor.BACKGROUND


@pytest.mark.parametrize("backup", ["/mnt/`x`", "/mnt/\n"])
def test_advice_omits_a_value_that_is_unsafe_to_paste(root, backup):
    host_store.save_own(root, replace(OWN, backup=backup))
    assert "/mnt" not in ClusterDirectory(root).advice.rewrite_text(
        "`stele up` `stele restore BACKUP`"
    )


def test_a_directory_cannot_claim_to_be_the_services(root):
    host_store.save_own(root, replace(SERVICE, directory=root))
    assert not ClusterDirectory(root).host.is_service
