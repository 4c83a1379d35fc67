"""Reading back a unit."""

from functools import partial
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.deployment import migration
from cluster.deployment.host_file import HostFile, Supervisor
from cluster.errors import UsageError
from cluster.install import checks, units

PROGRAM = "/opt/stele/bin/stele"
NAMES = st.text("ab é%$\\\"'=;#-", min_size=1, max_size=6)


Served = partial(HostFile, supervisor=Supervisor.SYSTEMD)


def unit_of(served, *more):
    return units.serve_unit_text(PROGRAM, served, *more)


@given(
    st.builds(
        Served,
        directory=NAMES.map(lambda name: Path("/srv", name)),
        backup=NAMES.map("/mnt/{}".format) | NAMES.map("s3://bucket/{}".format),
        port=st.none() | st.integers(1, 65_533),
        disks=st.just(()) | NAMES.map(lambda name: (Path("/srv", name),)),
        public=st.booleans(),
        config=st.none() | NAMES.map(lambda name: Path("/etc", name)),
        interval_s=st.sampled_from([None, 0.5, 30.0]),
    )
)
def test_a_unit_gives_its_options_back(served):
    assert migration.read_unit(unit_of(served)) == (served, "")


def test_the_key_of_a_finished_restore_is_dropped():
    served = Served(directory=Path("/var/lib/stele"), backup="/mnt/backup")
    assert migration.read_unit(unit_of(served, "--ca-key=/etc/stele/ca.key")) == (served, "")


def test_recognises_the_shell_command_of_the_last_release():
    command = f"{PROGRAM} run /srv/stele/a2.stele --directory /var/lib/stele"
    unit = f"User=stele\nExecStart=/bin/sh -c 'trap \"\" HUP USR1; exec {command}'"
    assert migration.read_unit(unit).host.node_file == Path("/srv/stele/a2.stele")


@given(NAMES)
def test_recognises_the_unit_of_a_node_file(name):
    file = Path("/srv", name, "stele/a2.stele")
    assert migration.read_unit(units.systemd_unit_text(PROGRAM, file)).host.node_file == file


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("--secure", "--secure --as-is", "would drop its option --as-is"),
        ("User=stele", "User=www", "its user is not stele"),
        (" serve ", " up ", "runs no node"),
        ("--secure", "'--secure", "closing quotation"),
    ],
)
def test_rejects_a_unit_that_it_cannot_reproduce(tmp_path, monkeypatch, old, new, message):
    monkeypatch.setattr(checks, "SERVICE_FILE", file := tmp_path / "unit")
    file.write_text(unit_of(Served(directory=Path("/srv/data"))).replace(old, new))
    with pytest.raises(UsageError, match=message):
        checks.read_earlier_host()


def test_finds_each_line_that_an_operator_has_added_or_changed():
    printed = units.systemd_unit_text(PROGRAM)
    older = units.systemd_unit_text("/usr/bin/stele", mounted=[Path("/data")])
    assert migration.find_edits(older, printed) == ([], [])
    added = ["MemoryMax=1G", "ReadWritePaths=/srv", "ExecStartPre=+chown stele: /srv /srv/log"]
    edited = older.replace("RestartSec=2", "RestartSec = 9") + "\n".join(added)
    assert migration.find_edits(edited, printed) == (added, ["RestartSec=9"])


def test_finds_the_required_data_disk(monkeypatch):
    monkeypatch.setattr("cluster.install.units.is_mount", lambda path: str(path) == "/srv/my disk")
    unit = unit_of(units.describe_service(Path("/srv/my disk/data"), Served()))
    assert migration.read_unit(unit).host.disks == (Path("/srv/my disk"),)
    assert migration.read_unit(units.systemd_unit_text(PROGRAM)).host.disks == ()


def test_rehearsal_keeps_no_backup():
    assert migration.read_options_record('["--backup=a=b"]').backup == "a=b"
    assert migration.read_options_record('["--backup", "b", "--rehearse"]').backup is None
