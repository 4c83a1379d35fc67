"""The units of ``stele serve`` and of the follower."""

import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from cluster.deployment import migration
from cluster.deployment.host_file import HostFile, Supervisor
from cluster.errors import UsageError
from cluster.install.units import (
    describe_service,
    follower_unit_text,
    serve_unit_text,
    systemd_unit_text,
    timer_units,
)
from tests.support.clusters import typed
from tests.support.project import ROOT


def values(unit, key):
    lines = (line.partition("=") for line in unit.splitlines())
    return [shlex.split(value) for name, _, value in lines if name == key]


def unit_of(directory, backup):
    host = HostFile(supervisor=Supervisor.SYSTEMD, backup=backup)
    return serve_unit_text(sys.executable, describe_service(Path(directory), host))


def test_deployed_follower_unit_is_the_printed_one():
    printed = follower_unit_text("/opt/stele/bin/stele", "/backup/stele")
    assert (ROOT / "deploy/backup/stele-follower.service").read_text() == printed


def test_service_logs_no_token_and_pins_no_share(tmp_path):
    words = ["unit", "--serve", "/srv/data", "--backup", "/mnt/my 100% $b", "--public"]
    _, unit, _ = typed(words, tmp_path)
    [command] = values(unit, "ExecStart")
    assert command[3:] == [
        *("serve", "/srv/data", "--secure", "--no-token", "--public"),
        *("--backup", "/mnt/my 100%% $$b"),
    ]
    assert values(unit, "ReadWritePaths") == [["/srv/data"]]
    [protected] = values(unit, "ReadOnlyPaths")
    assert {"-/etc", "-/home", "-/srv", "-/usr", "-/var"} <= set(protected)
    assert "-/mnt" not in protected
    assert not values(unit, "ProtectSystem")
    assert values(unit, "LimitCORE") == [["0"]]


def test_unit_of_a_node_file_quotes_its_paths():
    """Regression: root gave /srv/my to the service."""
    file, escaped = Path("/srv/my app/100%n/stele/node.stele"), "/srv/my app/100%%n/stele"
    unit = systemd_unit_text("/opt/a b/stele", file, [Path("/var/lib/stele/a $b")])
    assert values(unit, "ExecStartPre") == [
        ["+chown", "-h", "stele:", escaped, f"{escaped}/node.stele"],
        ["+mountpoint", "/var/lib/stele/a $$b"],
    ]
    assert values(unit, "ExecStart")[0][2:5] == ["/opt/a b/stele", "run", f"{escaped}/node.stele"]
    assert values(unit, "ReadWritePaths") == [[escaped]]
    with pytest.raises(UsageError, match="cannot pass the credential"):
        systemd_unit_text("stele", credentials=[Path("/etc/credstore/a:%n")])


def test_service_gets_s3_credentials_and_requires_its_data_disk(monkeypatch):
    monkeypatch.setattr(
        "cluster.install.units.is_mount", lambda path: str(path) in ("/", "/var/lib")
    )
    unit = unit_of("/var/lib/stele", "s3://bucket/prefix")
    assert values(unit, "EnvironmentFile") == [["-/etc/stele/s3.env"]]
    assert values(unit, "StateDirectory") == [["stele"]]
    assert values(unit, "ExecStartPre") == [["+mountpoint", "/var/lib"]]
    assert not values(unit, "ReadWritePaths")
    assert values(unit, "ProtectSystem") == [["strict"]]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--serve /srv/data --ca-key /etc/stele/ca.key", "works only with --backup"),
        ("'/srv/my app/stele/node.stele'", "has a space"),
        ("--public", "works only with --serve"),
        ("/etc/stele/node.stele --serve /srv/data", "needs no node file"),
        ("--serve /srv/data --backup /srv/data/backup", "lost together"),
        ("--serve /srv/data --backup /var/tmp/backup", "emptied when it stops"),
        ("--backup gs://bucket", "not a supported location"),
        ("--backup '/a\nb'", "printable"),
    ],
)
def test_rejects_a_unit_that_could_not_work(tmp_path, options, message):
    code, out, err = typed(["unit", *shlex.split(options)], tmp_path)
    assert (code, out) == (2, "")
    assert message in err


@pytest.mark.needs("systemd-analyze")
def test_systemd_accepts_all_units(tmp_path):
    units = [systemd_unit_text(sys.executable, Path('/srv/100%n "$b"/stele/node.stele'))]
    for directory, target in (("/var/lib/stele", "s3://b/p"), ("/srv/a b", '/mnt/100% "$b"')):
        units.append(unit_of(directory, target))
        units.append(follower_unit_text(sys.executable, target))
    for number, unit in enumerate(units):
        (tmp_path / f"stele{number}.service").write_text(unit)
    for name, unit in timer_units(sys.executable, Path("/srv/a b"), '/mnt/100% "$b"').items():
        (tmp_path / name).write_text(unit)
    command = ["systemd-analyze", "verify", *tmp_path.iterdir()]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr
    # It also reports on the machine's own units.
    assert "stele" not in done.stderr


def test_the_nightly_check_records_its_failure_for_the_doctor(tmp_path):
    (marker := tmp_path / "a $b" / "run" / "check-failed").parent.mkdir(parents=True)
    check = timer_units("/bin/stele", marker.parents[1], "s3://bucket")["stele-check.service"]
    assert [words[2:] for words in values(check, "ExecStart")] == [
        ["backup", "verify", "s3://bucket"],
        ["doctor", "--all"],
    ]
    assert values(check, "EnvironmentFile") == [["-/etc/stele/s3.env"]]
    assert not values(check, "WantedBy")
    for result in ("timeout", "success"):
        for [words] in (values(check, "ExecStartPre"), values(check, "ExecStopPost")):
            command = [word.replace("$$", "$") for word in words]
            subprocess.run(command, env={"SERVICE_RESULT": result}, check=True)
        assert marker.exists() == (result != "success")


def test_a_late_data_disk_is_wanted_but_not_required(monkeypatch):
    """Regression: systemd never retried the service after its mount had timed out."""
    disk = Path("/var/lib/stele")
    earlier = unit_of(disk, "s3://b/p"), systemd_unit_text("stele")
    monkeypatch.setattr("cluster.install.units.is_mount", disk.__eq__)
    units = unit_of(disk, "s3://b/p"), systemd_unit_text("stele", mounted=[disk])
    for old, unit in zip(earlier, units, strict=True):
        assert not values(unit, "StateDirectory")
        assert ["var-lib-stele.mount"] in values(unit.partition("[Service]")[0], "Wants")
        assert [f"-{disk}"] in values(unit, "ReadWritePaths")
        assert [words[0] for words in values(unit, "ExecStartPre")][-2:] == [
            "+mountpoint",
            "+install",
        ]
        assert migration.find_edits(old, unit) == ([], [])
