"""``stele unit``: prints one of the units of ``cluster.install.units``."""

from pathlib import Path
from typing import Annotated

import typer

from cluster.commands.backup_interval import IntervalOption, interval_options
from cluster.commands.options import Reporter
from cluster.deployment.host_file import HostFile, Supervisor
from cluster.deployment.paths import DATA_DIRECTORY, DEFAULT_NODE_FILE, own_program
from cluster.errors import UsageError
from cluster.install.units import (
    FOLLOWER_OPERATOR_FILE,
    describe_joined,
    describe_service,
    follower_unit_text,
    nodes_unit_text,
    serve_unit_text,
    visible_path,
)
from kvnode.config.ports import PORT_MAX

_FileArgument = Annotated[
    Path | None,
    typer.Argument(
        metavar="[FILE]",
        help=f"Path of the node file on the host (default: {DEFAULT_NODE_FILE}), or of the "
        f"follower's operator file (default: {FOLLOWER_OPERATOR_FILE}).",
    ),
]
_ServeOption = Annotated[
    Path | None,
    typer.Option(
        "--serve",
        metavar="DIR",
        readable=False,
        help=f"Run `stele serve DIR --secure`, for example in {DATA_DIRECTORY}.",
    ),
]
_BackupOption = Annotated[
    str | None,
    typer.Option(
        metavar="TARGET",
        help="Keep a backup in this directory or s3://BUCKET/PREFIX up to date. Without "
        "--serve, the unit runs only the follower, for a cluster on several hosts.",
    ),
]
_PortOption = Annotated[
    int | None,
    typer.Option(min=1, max=PORT_MAX - 2, metavar="PORT", help="As for `stele serve`."),
]
_ConfigOption = Annotated[
    Path | None, typer.Option(metavar="FILE", readable=False, help="As for `stele serve`.")
]
_CaKeyOption = Annotated[
    Path | None, typer.Option(metavar="FILE", readable=False, help="As for `stele serve`.")
]


def unit(
    call: Reporter,
    file: _FileArgument = None,
    directory: _ServeOption = None,
    backup: _BackupOption = None,
    port: _PortOption = None,
    public: Annotated[bool, typer.Option("--public", help="As for `stele serve`.")] = False,
    config: _ConfigOption = None,
    interval_s: IntervalOption = None,
    ca_key: _CaKeyOption = None,
) -> None:
    """Print a systemd unit for this host's nodes, `stele serve` or a backup's follower.

    This is for configuration management. `stele install` sets up a host with one command.

    If the data directory is a mount point when you run this command, the unit requires that mount.
    The nodes then never start without their disk.

    If storage.node_keys in the node file names a file in /run/credentials/stele.service, the unit
    loads that credential from /etc/credstore.

    For a backup in S3, the unit reads the AWS_* variables from /etc/stele/s3.env.
    """
    program = str(own_program())
    interval = interval_options(interval_s, backup)
    restoring = [f"--ca-key={visible_path(ca_key)}"] if ca_key else []
    serving = {"--port": port, "--public": public, "--config": config, "--ca-key": ca_key}
    if ca_key and backup is None:
        raise UsageError("--ca-key works only with --backup. Add --backup TARGET, or omit it.")
    if directory is not None:
        if file is not None:
            raise UsageError(f"--serve needs no node file. Omit {file}.")
        host = HostFile(
            supervisor=Supervisor.SYSTEMD,
            port=port,
            public=public,
            config=config,
            backup=backup,
            interval_s=interval_s,
        )
        text = serve_unit_text(program, describe_service(visible_path(directory), host), *restoring)
    elif option := next(filter(serving.get, serving), ""):
        raise UsageError(f"{option} works only with --serve. Add --serve DIR, or omit it.")
    elif backup is not None:
        text = follower_unit_text(
            program, backup, visible_path(file or FOLLOWER_OPERATOR_FILE), interval
        )
    else:
        text = nodes_unit_text(program, describe_joined(file or DEFAULT_NODE_FILE))
    call.write({"unit": text}, text)
