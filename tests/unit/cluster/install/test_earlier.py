"""Reading back a unit, and the wrapper and cron jobs of an earlier guide."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.commands import units
from cluster.commands.backup_interval import interval_options
from cluster.errors import UsageError
from cluster.install import earlier
from cluster.install.earlier import Joined, Served

PROGRAM = "/opt/stele/bin/stele"
WRAPPER = """\
#!/bin/sh
if [ -e /etc/stele/s3.env ]; then set -a; . /etc/stele/s3.env; fi
exec runuser -u stele -- /opt/stele/bin/stele --cluster /var/lib/stele "$@"
"""
CRONTAB = """\
PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
MAILTO=you@example.com
0 3 1 * * root t=$(stele token new shop --tenant shop --allow read) && echo "$t" > /etc/shop/token
0 4 * * * root out=$( (stele doctor && stele backup verify /mnt/backup/stele) 2>&1) || echo "$out"
"""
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


def test_recognises_the_unit_of_a_node_file():
    file = Path("/srv/stele/a2.stele")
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
    older = units.systemd_unit_text("/usr/bin/stele", mounted=[Path("/data")]).replace(" -h ", " ")
    assert earlier.find_edits(older, printed) == ([], [])
    added = ["MemoryMax=1G", "ReadWritePaths=/srv", "ExecStartPre=+chown stele: /srv /srv/log"]
    edited = older.replace("RestartSec=2", "RestartSec = 9") + "\n".join(added)
    assert earlier.find_edits(edited, printed) == (added, ["RestartSec=9"])
    retired = ["RestartPreventExitStatus=2", "ReadWritePaths=-/mnt/backup/stele"]
    assert earlier.find_edits(printed + "\n".join(retired), printed) == ([], retired)


def test_finds_the_required_data_disk(monkeypatch):
    monkeypatch.setattr("os.path.ismount", lambda path: str(path) == "/srv/my disk")
    unit = unit_of(Served(Path("/srv/my disk/data")))
    assert earlier.required_mounts(unit) == [Path("/srv/my disk")]
    assert earlier.required_mounts(units.systemd_unit_text(PROGRAM)) == []


def test_a_wrapper_that_leads_to_another_cluster_is_not_replaced():
    """That guide's growth stopped the node, and pointed the wrapper at the new cluster."""
    assert earlier.is_wrapper(WRAPPER)
    moved = WRAPPER.replace("runuser -u stele -- ", "").replace("/var/lib/stele", "/root/prod")
    assert not earlier.is_wrapper(moved)


def test_removes_only_the_jobs_that_a_timer_replaces():
    files = earlier.token_files_of(CRONTAB)
    assert files == [Path("/etc/shop/token")]
    assert earlier.without_replaced_jobs(CRONTAB, files) == ""
    *variables, token_job, _ = CRONTAB.splitlines(keepends=True)
    assert earlier.without_replaced_jobs(CRONTAB, []) == "".join([*variables, token_job])
    own_job = token_job.replace("/token", "/token && systemctl reload shop")
    assert earlier.without_replaced_jobs(CRONTAB + own_job, files) == "".join([*variables, own_job])
