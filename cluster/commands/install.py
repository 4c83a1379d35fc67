"""``stele install``: turns its options into changes to this host, and applies them.

``cluster.install`` has the rules.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any

import typer

from cluster.backup.locations import parse_target
from cluster.commands.backup_interval import IntervalOption, check_interval
from cluster.commands.options import AllowSameDiskOption, Reporter
from cluster.deployment.paths import (
    DATA_DIRECTORY,
    DEFAULT_NODE_FILE,
    DEFAULTS_FILE,
    PROGRAM_LINK,
    SERVICE_FILE,
    UNITS_DIRECTORY,
    format_variables,
    own_program,
)
from cluster.directory import ClusterDirectory
from cluster.errors import UsageError, explain_write_errors, translate_keyboard_interrupt
from cluster.install import changes, checks, earlier
from cluster.install.changes import Change
from cluster.install.earlier import Joined, Served
from cluster.install.first import FirstHost, Once
from cluster.install.joined import JoinedHost
from cluster.local.foreground import PORT_DEFAULT
from cluster.secure.plan import parse_certificate_names
from kvnode.config.ports import PORT_MAX
from kvnode.runtime.paths import exists


def install(
    call: Reporter,
    node_file: Annotated[
        Path | None,
        typer.Argument(
            metavar="[FILE]",
            help="Node file from `stele add` or `stele cluster new`, for a host that joins others.",
        ),
    ] = None,
    backup: Annotated[
        str | None,
        typer.Option(
            metavar="TARGET",
            help="Keep an encrypted backup in this directory or s3://BUCKET/PREFIX. Unless "
            "/etc/stele/s3.env exists, the AWS_* variables are saved there.",
        ),
    ] = None,
    name: Annotated[
        list[str] | None,
        typer.Option(
            metavar="HOST",
            help="Host name or IP address by which other machines reach the node. Implies "
            "--public, and replaces the earlier names. May be repeated.",
        ),
    ] = None,
    key_file: Annotated[
        Path | None,
        typer.Option(
            "--backup-key", metavar="FILE", help="Restore the backup with this recovery key."
        ),
    ] = None,
    ca_key_file: Annotated[
        Path | None,
        typer.Option(
            "--ca-key",
            metavar="FILE",
            help="For a restore, the saved ca.key. Applications then keep their tokens and ca.crt.",
        ),
    ] = None,
    advertise: Annotated[
        str | None, typer.Option(metavar="HOST", help="For a restore, as for `stele serve`.")
    ] = None,
    alone: Annotated[
        bool, typer.Option("--alone", help="For a restore, as for `stele serve`.")
    ] = False,
    take_over: Annotated[
        bool,
        typer.Option("--take-over", help="Let --backup replace the backup that followed so far."),
    ] = False,
    public: Annotated[
        bool | None,
        typer.Option(help="Listen on all IPv4 addresses instead of loopback.", show_default=False),
    ] = None,
    port: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=PORT_MAX - 2,
            metavar="PORT",
            help=f"HTTP port (default: {PORT_DEFAULT}). The node also uses the next two ports.",
        ),
    ] = None,
    config: Annotated[
        Path | None, typer.Option(metavar="FILE", help="As for `stele serve`.")
    ] = None,
    interval_s: IntervalOption = None,
    allows_same_disk: AllowSameDiskOption = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Run the checks, and only show the changes.")
    ] = False,
    # stele.pyz runs the checks from a temporary copy of the program.
    program: Annotated[Path | None, typer.Option(hidden=True)] = None,
) -> None:
    """Install, restore, upgrade or repair this host's service.

    Creates the user, the directories and the systemd units, starts the service, and waits until it
    is ready and backed up. From then on, `stele` is on the PATH, and acts on this host's cluster.

    Repeating the command keeps the earlier options, and restarts the service. It also finishes an
    interrupted installation, and adopts a unit from `stele unit`.
    """
    checks.check_host()
    check_interval(interval_s)
    # Suggested commands must not address ./var.
    call.var = ClusterDirectory(DATA_DIRECTORY)
    # The service must be able to read what root creates. Secrets get their own modes.
    os.umask(0o022)
    program = program or own_program()
    names = parse_certificate_names(name or ())
    once = Once(names, key_file, ca_key_file, advertise, alone, take_over, allows_same_disk)
    kept: dict[str, Any] = {
        "backup": backup,
        "port": port,
        "public": True if name and public is None else public,
        "config": config and config.absolute(),
        "interval_s": interval_s,
    }
    kept = {option: value for option, value in kept.items() if value is not None}
    with _only_installation():
        host = _choose_host(program, node_file, kept, once)
        if isinstance(host, FirstHost):
            call.var = ClusterDirectory(host.cluster)
        for line in checks.check_adoption(host.earlier_unit):
            call.warn(
                f"stele: the new unit replaces {line}. To keep that value, put it into a drop-in "
                "with `systemctl edit stele`."
            )
        # The plan checks the backup's location, so it is made first.
        plan = [*host.plan()]
        restored = host.restored_directory if isinstance(host, FirstHost) else None
        steps = [*changes.new_user(restored), *_program_changes(program, host.cluster), *plan]
        result = {"changes": [step.summary for step in steps], "dry_run": dry_run}
        if dry_run:
            call.write(result, _describe_dry_run(steps))
            return
        _apply(call, steps)
    call.write(result | host.result(), f"\n{host.describe()}")


def _choose_host(
    program: Path, node_file: Path | None, kept: dict[str, Any], once: Once
) -> FirstHost | JoinedHost:
    """Combine the options with the earlier ones. ``kept`` has fields of ``Served``."""
    old = earlier.parse_unit(changes.read_text(SERVICE_FILE)) if exists(SERVICE_FILE) else None
    if node_file or isinstance(old, Joined):
        if isinstance(old, Served):
            raise UsageError(
                f"this host serves {old.directory}, so it cannot run {node_file} too. Install that "
                "file on its own host."
            )
        if kept or any(once):
            raise UsageError(
                "a host with a node file gets its settings from that file, and the first host "
                "keeps the backup. Omit the options."
            )
        return JoinedHost(program, old.file if old else DEFAULT_NODE_FILE, node_file)
    served = old or Served(DATA_DIRECTORY)
    if "backup" in kept:
        kept = kept | {"backup": parse_target(kept["backup"], served.directory)}
    elif old is None:
        raise UsageError(
            "no backup given. Pass --backup with a directory on another disk or "
            "s3://BUCKET/PREFIX, or pass this host's node file."
        )
    return FirstHost(program, served._replace(**kept), old, once)


@contextmanager
def _only_installation() -> Iterator[None]:
    descriptor = os.open(UNITS_DIRECTORY, os.O_RDONLY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise UsageError("another `stele install` is running. Wait for it.") from None
        yield
    finally:
        os.close(descriptor)


def _program_changes(program: Path, cluster: Path) -> Iterator[Change]:
    """These come first, so that the advice of a failed restore works as printed."""
    yield from changes.directory(DEFAULTS_FILE.parent)
    yield from changes.file(DEFAULTS_FILE, format_variables({"STELE_CLUSTER": str(cluster)}))
    yield from changes.link(PROGRAM_LINK, program)


def _describe_dry_run(steps: list[Change]) -> str:
    lines = ["Nothing was changed. Without --dry-run, the command would:\n"]
    for step in steps:
        lines += [step.summary, *(f"    {line}" for line in step.diff.splitlines())]
    return "\n".join(lines)


def _apply(call: Reporter, steps: list[Change]) -> None:
    with translate_keyboard_interrupt("run the same command to finish the installation"):
        for step in steps:
            typer.echo(step.summary, err=call.is_json)
            with explain_write_errors(step.summary, "fix that, and install again"):
                step.apply()
