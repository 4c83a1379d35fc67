"""Commands that run on a node's host: ``run`` and ``upgrade migrate``."""

import os
from pathlib import Path
from typing import Annotated, Final

import typer

from cluster.commands.options import (
    Reporter,
)
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError, UsageError
from cluster.local import launch
from cluster.local.owner import become, keep_readable
from cluster.local.supervisor import read_node_file, supervise_host_nodes
from cluster.terminal import create_console
from kvnode.config.ownership import Owner, find_owner
from kvnode.errors import CannotStart
from kvnode.views.pasting import DEFAULT_NODE_FILE_PATH

DEFAULT_NODE_FILE: Final = Path(DEFAULT_NODE_FILE_PATH)
#: The data directory of the systemd service.
DATA_DIRECTORY: Final = Path("/var/lib/stele")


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
        if owner := find_owner(file):
            become(owner, [file])
        raise typer.Exit(launch.run_cluster_in_foreground(ClusterDirectory(file), create_console()))
    if directory is None:
        raise UsageError("no data directory given. Pass --directory DIR.")
    owner = find_owner(directory)
    # Root may also run nodes of its own in a directory that another user owns.
    if owner and any(path.lstat().st_uid == owner.uid for path in (file, *directory.iterdir())):
        config = config and keep_readable(config, owner)
        become(owner, [file, directory])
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
        become(Owner(found.st_uid, found.st_gid), [directory])
