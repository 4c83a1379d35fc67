"""The plan for a first host. ``make guide`` applies such plans."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from cluster.deployment.host_file import HostFile, Supervisor
from cluster.deployment.paths import read_variables
from cluster.errors import UsageError
from cluster.install import checks, first, service
from cluster.install.first import FirstHost, Once

NOTHING = Once([], None, None, None, False, False, False)
RESTORE = NOTHING._replace(key_file=Path("recovery.key"), ca_key_file=Path("ca.key"))


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Returns a new host, whose bucket has the backup of three nodes."""
    manifest = SimpleNamespace(configuration=SimpleNamespace(members=["a1", "a2", "a3"]))
    monkeypatch.setattr(checks, "check_node", lambda *_, **__: None)
    monkeypatch.setattr(checks, "check_backup", lambda *_: manifest)
    monkeypatch.setattr(first, "S3_FILE", tmp_path / "s3.env")
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(service, "served_node", lambda _: SimpleNamespace(host="h", http_port=1))
    file = HostFile(
        supervisor=Supervisor.SYSTEMD, directory=tmp_path, backup="s3://b/p", keys=tmp_path / "keys"
    )
    return lambda once: FirstHost(Path("stele"), file, None, once)


def test_restore_of_several_hosts_onto_one_needs_its_address(host):
    """Regression: it reported success, and listened only on loopback."""
    alone = RESTORE._replace(alone=True)
    with pytest.raises(UsageError, match="Add --name"):
        [*host(alone).plan()]
    for once in (RESTORE, alone._replace(names=["10.0.0.1"]), alone._replace(is_loopback=True)):
        assert [*host(once).plan()]


def test_restore_names_the_keys_and_the_tokens_that_it_leaves_to_the_operator(host, tmp_path):
    text = host(RESTORE).describe()
    assert text.endswith("rm recovery.key ca.key")
    assert "`stele token list`" in text
    own = RESTORE._replace(key_file=tmp_path / "recovery.key", ca_key_file=tmp_path / "keys/ca.key")
    assert host(own).result()["files_to_delete"] == []


def test_the_proxy_with_which_the_bucket_was_checked_is_saved(host):
    os.environ.update(given := {"AWS_ACCESS_KEY_ID": "a", "HTTPS_PROXY": "http://proxy:3128"})
    (write,) = (step for step in host(RESTORE).plan() if "s3.env" in step.summary)
    write.apply()
    assert read_variables(first.S3_FILE) == given
    os.environ["HTTPS_PROXY"] = "http://other:3128"
    with pytest.raises(UsageError, match="HTTPS_PROXY differs"):
        [*host(RESTORE).plan()]


@pytest.mark.usefixtures("host")
def test_an_upgrade_ignores_the_proxy_of_its_shell():
    os.environ["https_proxy"] = "http://proxy:3128"
    assert [*first._s3_credentials(with_proxy=False)] == []
    assert "https_proxy" not in os.environ
