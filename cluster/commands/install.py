"""``stele install``: turns its options into changes to this host, and applies them.

``cluster.install`` has the rules.
"""

import os
from pathlib import Path
from typing import Annotated, Any

import typer

from cluster.commands.backup_interval import IntervalOption, check_interval
from cluster.commands.options import AllowSameDiskOption, Reporter
from cluster.deployment.paths import (
    DATA_DIRECTORY,
    own_program,
)
from cluster.directory import ClusterDirectory
from cluster.errors import explain_write_errors, translate_keyboard_interrupt
from cluster.install import checks, plan
from cluster.install.changes import Change
from cluster.install.first import FirstHost, Once
from cluster.local.foreground import PORT_DEFAULT
from cluster.secure.plan import parse_certificate_names
from kvnode.config.ports import PORT_MAX

_NodeFileArgument = Annotated[
    Path | None,
    typer.Argument(
        metavar="[FILE]",
        help="Node file from `stele add` or `stele cluster new`, for a host that joins others.",
    ),
]
_BackupOption = Annotated[
    str | None,
    typer.Option(
        metavar="TARGET",
        help="Keep an encrypted backup in this directory or s3://BUCKET/PREFIX. Unless "
        "/etc/stele/s3.env exists, the AWS_* variables are saved there.",
    ),
]
_NameOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="HOST",
        help="Host name or IP address by which other machines reach the node. Implies "
        "--public, and replaces the earlier names. May be repeated.",
    ),
]
_BackupKeyOption = Annotated[
    Path | None,
    typer.Option("--backup-key", metavar="FILE", help="Restore the backup with this recovery key."),
]
_CaKeyOption = Annotated[
    Path | None,
    typer.Option(
        "--ca-key",
        metavar="FILE",
        help="For a restore, the saved ca.key. Applications then keep their tokens and ca.crt.",
    ),
]
_AdvertiseOption = Annotated[
    str | None, typer.Option(metavar="HOST", help="For a restore, as for `stele serve`.")
]
_AloneOption = Annotated[bool, typer.Option("--alone", help="For a restore, as for `stele serve`.")]
_TakeOverOption = Annotated[
    bool,
    typer.Option("--take-over", help="Let --backup replace the backup that followed so far."),
]
_PublicOption = Annotated[
    bool | None,
    typer.Option(help="Listen on all IPv4 addresses instead of loopback.", show_default=False),
]
_PortOption = Annotated[
    int | None,
    typer.Option(
        min=1,
        max=PORT_MAX - 2,
        metavar="PORT",
        help=f"HTTP port (default: {PORT_DEFAULT}). The node also uses the next two ports.",
    ),
]
_ConfigOption = Annotated[Path | None, typer.Option(metavar="FILE", help="As for `stele serve`.")]
_DryRunOption = Annotated[
    bool, typer.Option("--dry-run", help="Run the checks, and only show the changes.")
]


def install(
    call: Reporter,
    node_file: _NodeFileArgument = None,
    backup: _BackupOption = None,
    name: _NameOption = None,
    key_file: _BackupKeyOption = None,
    ca_key_file: _CaKeyOption = None,
    advertise: _AdvertiseOption = None,
    alone: _AloneOption = False,
    take_over: _TakeOverOption = False,
    public: _PublicOption = None,
    port: _PortOption = None,
    config: _ConfigOption = None,
    interval_s: IntervalOption = None,
    allows_same_disk: AllowSameDiskOption = False,
    dry_run: _DryRunOption = False,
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
    once = Once(
        names, key_file, ca_key_file, advertise, alone, take_over, allows_same_disk, public is False
    )
    kept: dict[str, Any] = {
        "backup": backup,
        "port": port,
        "public": True if name and public is None else public,
        "config": config and config.absolute(),
        "interval_s": interval_s,
    }
    kept = {option: value for option, value in kept.items() if value is not None}
    with plan.only_installation():
        old = checks.read_earlier_host()
        host = plan.choose_host(program, old, node_file, kept, once)
        if isinstance(host, FirstHost):
            call.var = ClusterDirectory(host.cluster)
        for line in checks.check_adoption(old, host.earlier_unit):
            call.warn(
                f"stele: the new unit replaces {line}. To keep that value, put it into a drop-in "
                "with `systemctl edit stele`."
            )
        steps = plan.list_changes(program, host)
        result = {"changes": [step.summary for step in steps], "dry_run": dry_run}
        if dry_run:
            call.write(result, _describe_dry_run(steps))
            return
        _apply(call, steps)
    call.write(result | host.result(), f"\n{host.describe()}")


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
