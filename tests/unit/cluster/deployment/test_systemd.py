"""Commands go through the service that runs a directory. ``tests/incidents`` uses a real one."""

import os

import pytest

from cluster.deployment import host_store
from cluster.deployment.host_file import HostFile, Supervisor
from cluster.directory import ClusterDirectory
from cluster.errors import UsageError
from cluster.install.units import serve_unit_text
from cluster.serving.backup import explaining_options_of_service
from tests.support.clusters import typed

_SYSTEMCTL = """#!/bin/sh
cd "$(dirname "$0")"
case "$*" in
  *ActiveState*) echo active ;;
  *MainPID*) echo 0 ;;
  *) [ ! -e denied ] || { echo "Access denied"; exit 1; }; echo "$2" >> requests ;;
esac
"""


@pytest.fixture
def host(tmp_path, monkeypatch):
    """A host whose service runs the empty directory ``data``, and exits at each start."""
    (tmp_path / "data").mkdir()
    for name, text in {"systemctl": _SYSTEMCTL, "journalctl": "#!/bin/sh\necho no key"}.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    file = HostFile(
        supervisor=Supervisor.SYSTEMD, directory=tmp_path / "data", backup="/mnt/my backup"
    )
    (tmp_path / "unit").write_text(serve_unit_text("stele", file))
    monkeypatch.setattr(host_store, "HOST_FILE", tmp_path / "host.json")
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(host_store, "SERVICE_FILE", tmp_path / "unit")
    monkeypatch.setattr(host_store, "SYSTEMD_DIRECTORY", tmp_path)
    return tmp_path


def stele(host, *words):
    code, out, err = typed([*words, "--cluster", "data"], host)
    requests = host / "requests"
    return code, out + err, requests.read_text().split() if requests.exists() else []


def test_only_the_directory_that_the_unit_names_has_a_service(host, monkeypatch):
    (host / "link").symlink_to("data")
    assert ClusterDirectory(host / "link").host.backup == "/mnt/my backup"
    assert not ClusterDirectory(host / "other").host.is_service
    monkeypatch.setattr(host_store, "SYSTEMD_DIRECTORY", host / "no systemd")
    assert not ClusterDirectory(host / "data").host.is_service


def test_advice_names_the_backup_of_the_service(host):
    rewritten = ClusterDirectory(host / "data").advice.rewrite_command("stele restore BACKUP")
    assert "restore '/mnt/my backup' --cluster" in rewritten


def test_up_starts_the_service_instead_of_creating_a_cluster(host):
    code, output, requests = stele(host, "up")
    assert (code, requests) == (1, ["start"])
    assert "no key" in output
    assert not any((host / "data").iterdir())


def test_up_rejects_options_that_the_service_would_ignore(host):
    code, output, requests = stele(host, "up", "--nodes=3")
    assert (code, requests) == (1, [])
    assert "Omit the options" in output


def test_down_stops_the_service_or_says_why_it_cannot(host):
    assert stele(host, "down")[::2] == (0, ["stop"])
    (host / "denied").touch()
    code, output, _ = stele(host, "down")
    assert code == 1
    assert "Access denied" in output


def test_directory_that_waits_for_its_restore_is_not_advised_another_cluster(host):
    assert "journalctl -u stele" in stele(host, "status")[1]
    (host / "unit").unlink()
    assert "stele up" in stele(host, "status")[1]
    (host / "data/recovery.key").touch()
    advice = stele(host, "status")[1]
    assert "stele serve --backup TARGET" in advice
    assert "stele up" not in advice


def test_first_host_is_the_home_of_its_own_node_only(tmp_path):
    """Regression: its doctor reported a stopped peer as a node without a database."""
    var = ClusterDirectory(tmp_path)
    for name in ("run", "cluster.credentials"):
        (tmp_path / name).mkdir()
    assert var.site.own_processes(["a1", "a2"]) == ["a1", "a2"]
    (tmp_path / "operator.stele").touch()
    assert var.site.own_processes(["a1", "a2"]) == ["a1"]


@pytest.mark.parametrize("is_service", [False, True])
def test_refused_service_explains_how_it_gets_an_option(host, monkeypatch, is_service):
    monkeypatch.delenv("INVOCATION_ID", raising=False)
    if is_service:
        monkeypatch.setenv("INVOCATION_ID", "1")
    with (
        pytest.raises(UsageError) as refusal,
        explaining_options_of_service(ClusterDirectory(host / "data")),
    ):
        raise UsageError("To serve it anyway, add --as-is.")
    assert ("'/mnt/my backup' --prepare-only`" in str(refusal.value)) == is_service
