"""An incident for each refusal of a start or a restore.

A name in capitals is a ``Reason`` of ``cluster.backup.restore.decision``.
"""

import os
import socket

from tests.incidents.sites import commands_in
from tests.incidents.table import incident
from tests.support.layered_backups import flip_bit

#: The start continues by itself for these reasons.
NO_REFUSALS = {"NONE", "ROLLED_BACK", "TOO_OLD", "CORRUPT", "DISPUTED", "LEFT"}


def _add_option(site, refusal, option):
    """Start with one more option. The refusal explains how a service gets one."""
    if not site.has_service:
        return site.sh(f"{site.serve_command} {option}", exit_code=None)
    stop, once, *_ = commands_in(refusal.rpartition("To add an option once")[2])
    site.follow(stop)
    return site.follow(f"{once} {option}", exit_code=None)


def _outdate(site):
    """Roll the node back, and let a start find that out, but fail to catch up."""
    site.snapshot()
    site.roll_back()
    files = (file for file in site.path(site.backup).glob("*/*") if "index" not in file.name)
    flip_bit(file := max(files, key=lambda file: file.stat().st_size), 800)
    return file, site.refusal()


@incident("DAMAGED NO_MANIFEST FOREIGN", "serve service")
def catch_up_without_a_usable_backup(site):
    file, refusal = _outdate(site)
    assert "Use another copy of the backup" in refusal
    site.stop("a1")
    flip_bit(file, 800)
    site.sh(f"mv {site.backup} {site.backup}.away")
    assert "Check the location, and that its disk or share is mounted" in site.refusal()
    site.stop("a1")
    site.sh("rm -rf foreign foreign-backup; stele up --cluster foreign --nodes 1 --regions 1 "
            f"--port-base {site.port_base + 100} --config /dev/null; "
            "stele backup ./foreign-backup --cluster foreign; stele clean --yes --cluster foreign; "
            f"chown -R --reference {site.backup}.away foreign-backup; "
            f"mv foreign-backup {site.backup}")  # fmt: skip
    assert "is not the current backup" in site.refusal()
    site.stop("a1")
    site.sh(f"rm -r {site.backup}; mv {site.backup}.away {site.backup}")
    site.start("a1")


@incident("salvage", "serve service", is_harmless=False)
def catch_up_with_a_damaged_backup(site):
    """The salvage withholds what the damaged file may have erased."""
    _, refusal = _outdate(site)
    assert "--salvage" in refusal
    printed = _add_option(site, refusal, "--salvage")
    assert "Start it with a new location for --backup" in printed
    _move_backup(site, refusal)
    site.forget_documents_that_may_be_lost()


def _move_backup(site, refusal, *options):
    site.backup += "-new"
    if site.has_service:
        site.follow(next(c for c in commands_in(refusal) if "stele install" in c))
    else:
        site.sh(" ".join((site.serve_command, "--take-over", "--allow-same-disk", *options)))


def _restore_elsewhere(site, directory, options="", exit_code=0):
    """Restore the backup into another directory, as another host would."""
    user = "runuser -u stele -- " * site.has_service
    place = f"{site.backup}-{directory}"
    port = site.port_base + 111
    command = (
        f"{user}stele serve {place} --backup {site.backup} --prepare-only --port {port} "
        f"--backup-key {site.directory}/recovery.key {options}"
    )
    site.sh(f"mkdir -p {place}; chown --reference {site.backup} {place}")
    return command, site.sh(command, exit_code)


@incident("IN_USE REPLACED", "serve service", is_harmless=False)
def host_that_another_has_replaced(site):
    assert "stop it for good, and add --alone" in _restore_elsewhere(site, "heir", exit_code=1)[1]
    site.stop("a1")
    assert "off for good, add --alone" in _restore_elsewhere(site, "heir", exit_code=1)[1]
    _restore_elsewhere(site, "heir", "--alone")
    refusal = site.refusal()
    assert "add --as-is. It then needs a new --backup, and --take-over" in refusal
    if site.has_service:
        _add_option(site, refusal, "--as-is")
    _move_backup(site, refusal, "--as-is")


@incident("IN_USE", "service")
def unit_that_keeps_trying_to_restore(site):
    """Its retries must not take the running host's place while that host restarts."""

    def count(text):
        return site.sh("journalctl --unit=heir --output=cat").count(text)

    port, advice = site.port_base + 111, "off for good, add --alone"
    site.sh(f"""
        install -d -o stele -g stele -m 700 /var/lib/heir
        cp -p {site.directory}/recovery.key /var/lib/heir
        stele unit --serve /var/lib/heir --backup {site.backup} --port {port} > heir.service
        cp heir.service /etc/systemd/system; systemctl daemon-reload; systemctl start heir
    """)
    site.wait(lambda: not count("stop it for good, and add --alone"))
    site.stop("a1")
    # The second of these attempts has run entirely while the host was stopped.
    earlier = count(advice)
    site.wait(lambda: count(advice) < earlier + 2)
    site.start("a1")
    site.check()
    site.sh("systemctl stop heir; rm -r /var/lib/heir /etc/systemd/system/heir.service")


@incident("IS_REHEARSAL IS_NO_REHEARSAL EARLIER_REHEARSAL", "serve service")
def restore_beside_the_running_host(site):
    _, refusal = _restore_elsewhere(site, "test", exit_code=1)
    assert "use an empty directory and add --rehearse" in refusal
    command, _ = _restore_elsewhere(site, "rehearsal", "--rehearse")
    assert "rehearse in an empty directory" in site.sh(command, 2)
    assert "Restore into an empty directory" in site.sh(command.removesuffix("--rehearse"), 2)
    site.stop("a1")
    own = f"stele serve {site.directory} --backup {site.backup} --prepare-only"
    assert "or omit --rehearse" in site.sh(f"{own} --rehearse", 2)
    site.start("a1")


@incident("no-key", "serve service", is_harmless=False)
def empty_directory_without_its_key(site):
    site.stop("a1")
    site.sh(
        f"cp -p {site.directory}/recovery.key saved.key; find {site.directory} -mindepth 1 -delete"
    )
    assert f"or copy it into {site.directory}" in site.refusal()
    site.stop("a1")
    site.sh(f"cp -p saved.key {site.directory}/recovery.key")
    start = commands_in(site.stele("status", exit_code=2))[-1]
    # The default port may be in use here.
    site.follow(start if site.has_service else f"{start} --port {site.port_base + 101}")


@incident("running port-in-use", "up serve")
def start_of_what_runs_already(site):
    again = (
        f"{site.serve_command} --prepare-only"
        if site.is_served
        else "stele start a1 --cluster data"
    )
    site.follow(commands_in(site.sh(again, 1))[-1])
    node = site.var.settings().node[0]
    with socket.create_server((node.host, node.http_port)):
        assert str(node.http_port) in site.follow(commands_in(site.sh(again, 1))[0])
    site.follow(commands_in(site.stele("status", exit_code=3))[0])


@incident("background", "serve", quick="serve")
def served_node_started_in_the_background(site):
    site.stop("a1")
    (command,) = commands_in(site.stele("start", "a1", exit_code=1))
    site.follow(command)


@incident("service", "service")
def commands_that_start_and_stop(site):
    """Each goes through the service, and none leaves a process outside it."""

    def state():
        return site.sh("systemctl is-active stele", None).strip()

    for stop, start in (("stop a1", "start a1"), ("down", "up"), ("stop a1 --kill", "restart a1")):
        assert "stopped the service" in site.sh(f"stele {stop}")
        assert state() in ("inactive", "failed")
        assert "stele:" not in site.sh(f"stele {start}").replace("service stele", "")
        assert site.pid("a1") == int(site.sh("systemctl show --value --property=MainPID stele"))
    site.sh(f"kill -STOP {site.pid('a1')}; stele restart a1")
    assert "Run this command as root" in site.sh("runuser -u stele -- stele down", 1)
    site.sh("runuser -u stele -- stele restart a1")
    assert state() == "active"
    assert not site.sh(f"find {site.directory} ! -user stele")


@incident("restore-key", "secure-up serve hosts service")
def restore_with_the_wrong_key(site):
    site.sh("rm -f other.key; stele backup new-key other.key")
    refusal = site.stele("restore", site.backup, "--backup-key", "other.key", exit_code=None)
    assert "--backup-key" in refusal.partition("nothing was changed")[2], refusal
    site.stele("restore", site.backup, "--backup-key", f"{site.directory}/recovery.key")


@incident("restore-damaged", "up serve hosts")
def restore_from_a_damaged_copy(site):
    pid = site.follower_pid()
    site.sh(f"kill -STOP {pid}; cp -a {site.backup} copy; kill -CONT {pid}")
    files = (file for file in site.path("copy").glob("*/*") if "index" not in file.name)
    flip_bit(max(files, key=lambda file: file.stat().st_size), 800)
    assert "Use another copy of the backup" in site.stele("restore", "copy", exit_code=2)
    site.stele("restore", site.backup)


@incident("restore-identity", "up", is_harmless=False)
def restore_into_another_cluster(site):
    site.end("follower")
    site.stele("down")
    shape = f"--regions=1 --port-base={site.port_base} --config=config.toml"
    site.sh(f"stele up --cluster other {shape}")
    refusal = site.sh(f"stele restore {site.backup} --cluster other", 2)
    site.sh("stele clean --yes --cluster other")
    site.follow(f"{commands_in(refusal)[0]} {shape}", NEW="new", OLD=site.directory)
    site.directory = "new"
    site.stele("restore", site.backup)
    site.start_follower()


@incident("restore-identity", "hosts", is_harmless=False)
def restore_onto_hosts_of_another_cluster(site):
    site.end("follower")
    site.create("other")
    site.deploy("other")
    refusal = site.stele("restore", site.backup, "--backup-key=data/recovery.key", exit_code=2)
    site.follow(" ".join((commands_in(refusal)[0], *site.shape)), NEW="new", OLD="data")
    site.deploy("new")
    site.stele("restore", site.backup)
    site.start_follower()


@incident("restore-identity", "serve", is_harmless=False)
def restore_into_the_directory_of_another_cluster(site):
    site.stop("a1")
    options = f"--port={site.port_base + 101} --config=config.toml"
    site.sh(f"stele serve other --prepare-only {options}")
    options += " --backup-key data/recovery.key"
    site.directory = "other"
    assert "Restore into an empty directory" in site.sh(f"{site.serve_command} {options}", 2)
    site.directory = "new"
    site.sh(f"{site.serve_command} {options}")


@incident("running port-in-use", "hosts")
def second_start_on_a_host(site):
    again = f"stele run {site.node_file('a1')} --directory {site.data('a1')}"
    assert "stop it first" in site.sh(again, 1)
    site.stop("a1")
    node = site.var.settings().node[0]
    with socket.create_server((node.host, node.http_port)):
        (show,) = commands_in(site.sh(again, 1))
        assert f"pid={os.getpid()}," in site.follow(show)
    site.start("a1")
