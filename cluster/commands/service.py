"""Commands that run on a node's host: ``run``, and ``unit`` for its systemd service."""

import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Final

import typer

from cluster.commands.options import (
    Reporter,
)
from cluster.directory import ClusterDirectory
from cluster.errors import UsageError
from cluster.hosts import members
from cluster.local import launch
from cluster.local.supervisor import supervise_host_nodes
from cluster.terminal import create_console
from kvnode.views.pasting import DEFAULT_NODE_FILE_PATH

DEFAULT_NODE_FILE: Final = Path(DEFAULT_NODE_FILE_PATH)
#: The data directory of the systemd service.
DATA_DIRECTORY: Final = Path("/var/lib/stele")
_SYSTEMD_UNIT_TEMPLATE_FILE: Final = Path(members.__file__).with_name("stele.service")
#: The program path in the unit's template, which ``systemd_unit_text`` replaces.
_EXECUTABLE_PATH_IN_UNIT_TEMPLATE: Final = "/opt/stele/bin/stele"


def run(
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE",
            help="Node file from `stele cluster new`, or the directory of a local cluster.",
        ),
    ],
    directory: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Data directory; created if it does not exist."),
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option(
            metavar="TOML",
            help="TOML file with settings to write into the node file before starting.",
        ),
    ] = None,
) -> None:
    """Run this host's nodes in the foreground."""
    if ClusterDirectory(file).has_cluster() and file.is_dir():
        if directory or config:
            raise UsageError(
                f"{file} is a local cluster with its own data and settings. Omit --directory and "
                "--config."
            )
        raise typer.Exit(launch.run_cluster_in_foreground(ClusterDirectory(file), create_console()))
    if directory is None:
        raise UsageError("no data directory given. Pass --directory DIR.")
    raise typer.Exit(supervise_host_nodes(file, directory, config))


def unit(
    call: Reporter,
    file: Annotated[
        Path, typer.Argument(metavar="[FILE]", help="Path of the node file on the host.")
    ] = DEFAULT_NODE_FILE,
) -> None:
    """Print a systemd unit that runs the nodes of this host.

    If the data directory is a mount point when you run this command, the unit requires that mount.
    The nodes then never start without their disk.
    """
    if not file.is_absolute() or file.parent.name != DEFAULT_NODE_FILE.parent.name:
        raise UsageError(
            f"{file} must be an absolute path in a directory named stele, such as "
            f"{DEFAULT_NODE_FILE}. The service takes ownership of the file's directory, so that "
            "directory must not be shared."
        )
    disks = [
        path for path in (DATA_DIRECTORY, *sorted(DATA_DIRECTORY.glob("*"))) if path.is_mount()
    ]
    text = systemd_unit_text(str(Path(sys.executable).with_name("stele")), file, disks)
    call.write({"unit": text}, text)


def systemd_unit_text(
    program: str, file: Path = DEFAULT_NODE_FILE, mounted: Sequence[Path] = ()
) -> str:
    """Return the text of the systemd unit.

    The service starts only if each path in ``mounted`` is a mount point.
    """
    names = {
        _EXECUTABLE_PATH_IN_UNIT_TEMPLATE: program,
        str(DEFAULT_NODE_FILE): str(file),
        str(DEFAULT_NODE_FILE.parent): str(file.parent),
    }
    text = re.sub(
        "|".join(names),
        lambda name: names[name[0]],
        _SYSTEMD_UNIT_TEMPLATE_FILE.read_text(encoding="utf-8"),
    )
    checks = "".join(f"ExecStartPre=+mountpoint {disk}\n" for disk in mounted)
    if checks:
        checks = f"# Without its data disk, a node would be rebuilt on the system disk.\n{checks}"
    return re.sub("(?m)^ExecStartPre=.*\n", lambda line: line[0] + checks, text)
