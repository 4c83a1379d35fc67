"""Reading back a unit."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.commands.backup_interval import interval_options
from cluster.errors import UsageError
from cluster.install import earlier, units
from cluster.install.earlier import Joined, Served

PROGRAM = "/opt/stele/bin/stele"
NAMES = st.text("ab é%$\\\"'=;#-", min_size=1, max_size=6)


def unit_of(served, *more):
    options = units.serve_options(served.port, served.config, public=served.public)
    options += interval_options(served.interval_s, served.backup)
    return units.serve_unit_text(PROGRAM, served.directory, served.backup, [*options, *more])


@given(
    st.builds(
        Served,
        directory=NAMES.map(lambda name: Path("/srv", name)),
        backup=NAMES.map("/mnt/{}".format) | NAMES.map("s3://bucket/{}".format),
        port=st.none() | st.integers(1, 65_533),
        public=st.booleans(),
        config=st.none() | NAMES.map(lambda name: Path("/etc", name)),
        interval_s=st.sampled_from([None, 0.5, 30.0]),
    )
)
def test_a_unit_gives_its_options_back(served):
    assert earlier.parse_unit(unit_of(served)) == served


def test_the_key_of_a_finished_restore_is_dropped():
    served = Served(Path("/var/lib/stele"), "/mnt/backup")
    assert earlier.parse_unit(unit_of(served, "--ca-key=/etc/stele/ca.key")) == served


def test_recognises_the_shell_command_of_the_last_release():
    command = f"{PROGRAM} run /srv/stele/a2.stele --directory /var/lib/stele"
    unit = f"User=stele\nExecStart=/bin/sh -c 'trap \"\" HUP USR1; exec {command}'"
    assert earlier.parse_unit(unit) == Joined(Path("/srv/stele/a2.stele"))


@given(NAMES)
def test_recognises_the_unit_of_a_node_file(name):
    file = Path("/srv", name, "stele/a2.stele")
    assert earlier.parse_unit(units.systemd_unit_text(PROGRAM, file)) == Joined(file)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("--secure", "--secure --as-is", "would drop its option --as-is"),
        ("User=stele", "User=www", "its user is not stele"),
        (" serve ", " up ", "runs no node"),
        ("--secure", "'--secure", "closing quotation"),
    ],
)
def test_rejects_a_unit_that_it_cannot_reproduce(old, new, message):
    with pytest.raises(UsageError, match=message):
        earlier.parse_unit(unit_of(Served(Path("/srv/data"))).replace(old, new))


def test_finds_each_line_that_an_operator_has_added_or_changed():
    printed = units.systemd_unit_text(PROGRAM)
    older = units.systemd_unit_text("/usr/bin/stele", mounted=[Path("/data")])
    assert earlier.find_edits(older, printed) == ([], [])
    added = ["MemoryMax=1G", "ReadWritePaths=/srv", "ExecStartPre=+chown stele: /srv /srv/log"]
    edited = older.replace("RestartSec=2", "RestartSec = 9") + "\n".join(added)
    assert earlier.find_edits(edited, printed) == (added, ["RestartSec=9"])


def test_finds_the_required_data_disk(monkeypatch):
    monkeypatch.setattr("cluster.install.units.is_mount", lambda path: str(path) == "/srv/my disk")
    unit = unit_of(Served(Path("/srv/my disk/data")))
    assert earlier.required_mounts(unit) == [Path("/srv/my disk")]
    assert earlier.required_mounts(units.systemd_unit_text(PROGRAM)) == []
