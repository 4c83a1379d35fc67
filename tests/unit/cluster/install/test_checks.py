"""The checks of the host that precede an installation."""

import pytest

from cluster.errors import UsageError
from cluster.install import checks, units


def test_rejects_a_python_that_the_service_cannot_read(tmp_path, monkeypatch):
    """A Python that a version manager has installed for root is in root's home."""
    private = tmp_path / "root" / "python3.14"
    (tmp_path / "python").symlink_to(private)
    monkeypatch.setattr("sys.executable", str(tmp_path / "python"))
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(checks, "SYSTEMD_DIRECTORY", tmp_path)
    monkeypatch.setattr(checks, "find_program", str)
    monkeypatch.setattr(checks, "service_can_access", lambda path, _: path != private)
    with pytest.raises(UsageError, match=f"cannot read {private}"):
        checks.check_host()


def test_a_file_in_the_place_of_the_programs_link_is_not_replaced(tmp_path, monkeypatch):
    monkeypatch.setattr(checks, "SERVICE_FILE", tmp_path / "stele.service")
    monkeypatch.setattr(checks, "PROGRAM_LINK", link := tmp_path / "stele")
    unit = units.systemd_unit_text("/opt/stele/bin/stele")
    link.symlink_to(__file__)
    assert checks.check_adoption(None, unit) == []
    link.unlink()
    link.write_text("#!/bin/sh\n")
    with pytest.raises(UsageError, match="may lead to another cluster"):
        checks.check_adoption(None, unit)


def test_advice_to_use_sudo_keeps_the_variables_of_a_bucket(monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setattr("os.environ", {"AWS_ACCESS_KEY_ID": "a", "HTTPS_PROXY": "b", "HOME": "c"})
    with pytest.raises(UsageError, match="`sudo --preserve-env=AWS_ACCESS_KEY_ID,HTTPS_PROXY`"):
        checks.check_host()
