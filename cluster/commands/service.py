"""Commands that run on a node's host: ``run``, ``unit`` and ``upgrade migrate``."""

import os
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
from cluster.errors import CommandError, UsageError
from cluster.hosts import members
from cluster.local import launch
from cluster.local.supervisor import read_node_file, supervise_host_nodes
from cluster.terminal import create_console
from kvnode.errors import CannotStart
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


def migrate(
    call: Reporter,
    file: Annotated[
        Path, typer.Argument(metavar="[FILE]", help="Path of the node file on the host.")
    ] = DEFAULT_NODE_FILE,
    directory: Annotated[
        Path, typer.Option(metavar="DIR", help="Data directory, as for `stele run`.")
    ] = DATA_DIRECTORY,
) -> None:
    """Migrate this host's data from an earlier release. This cannot be undone.

    It is needed if the cluster was never finalized under release 0.3. Stop all nodes of the cluster
    first. When you start them again, the other hosts adopt the new format from this one. The
    command is safe to repeat. A local cluster is migrated by `stele up`.
    """
    from kvnode.storage import migration  # noqa: PLC0415 (slow to import)

    settings, bundle = read_node_file(file)
    directories = {own.name: directory / own.name for own in bundle.credentials}
    _become_owner_of(next(iter(directories.values())))
    try:
        result = migration.migrate(settings, directories)
    except CannotStart as error:
        raise CommandError(f"{error}.") from error
    if not (result.migrated or result.current):
        raise CommandError(f"nothing was migrated. {' '.join(result.describe())}")
    call.print_final_result(result, *result.describe())


def _become_owner_of(directory: Path) -> None:
    """Give up root's privileges, because a node could not open the files that root creates."""
    if os.geteuid() == 0 and directory.exists() and (found := directory.stat()).st_uid:
        os.setgroups([])
        os.setgid(found.st_gid)
        os.setuid(found.st_uid)


def unit(
    call: Reporter,
    file: Annotated[
        Path, typer.Argument(metavar="[FILE]", help="Path of the node file on the host.")
    ] = DEFAULT_NODE_FILE,
) -> None:
    """Print a systemd unit that runs the nodes of this host.

    If the data directory is a mount point when you run this command, the unit requires that mount.
    The nodes then never start without their disk.

    If storage.node_keys in the node file names a file in /run/credentials/stele.service, the unit
    loads that credential from /etc/credstore.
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
    program = str(Path(sys.executable).with_name("stele"))
    text = systemd_unit_text(program, file, disks, _credential_sources(file))
    call.write({"unit": text}, text)


def _credential_sources(file: Path) -> list[Path]:
    """Return the lists of node keys that systemd must pass to the nodes of a node file."""
    from kvnode.config.key_list import credential_source, key_list_path  # noqa: PLC0415 (slow)

    # The unit is usually installed before the node file, and any user may print it.
    if not os.access(file, os.R_OK):
        return []
    settings, bundle = read_node_file(file)
    paths = (key_list_path(settings.storage, file, own.name) for own in bundle.credentials)
    return sorted({source for path in paths if path and (source := credential_source(path))})


def systemd_unit_text(
    program: str,
    file: Path = DEFAULT_NODE_FILE,
    mounted: Sequence[Path] = (),
    credentials: Sequence[Path] = (),
) -> str:
    """Return the text of the systemd unit.

    The service starts only if each path in ``mounted`` is a mount point. It gets each file in
    ``credentials`` as a credential of the same name.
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
    loads = "".join(f"LoadCredential={source.name}:{source}\n" for source in credentials)
    if loads:
        loads = f"# The node keys. systemd reads them only when the service starts.\n{loads}"
    return re.sub("(?m)^ExecStartPre=.*\n", lambda line: line[0] + checks + loads, text)
