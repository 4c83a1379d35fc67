"""Combines the options of ``stele install`` with the earlier ones, and plans all changes."""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from cluster.deployment.host_file import HostFile, Supervisor
from cluster.deployment.paths import (
    DATA_DIRECTORY,
    DEFAULT_NODE_FILE,
    DEFAULTS_FILE,
    KEYS_DIRECTORY,
    PROGRAM_LINK,
    UNITS_DIRECTORY,
    format_variables,
)
from cluster.errors import UsageError
from cluster.install import changes, units
from cluster.install.changes import Change
from cluster.install.first import FirstHost, Once
from cluster.install.joined import JoinedHost


def choose_host(
    program: Path, old: HostFile | None, node_file: Path | None, kept: dict[str, Any], once: Once
) -> FirstHost | JoinedHost:
    """``kept`` has the fields of the host file that the options set. Raises UsageError."""
    if node_file or (old and old.node_file):
        if old and not old.node_file:
            raise UsageError(
                f"this host serves {old.directory}, so it cannot run {node_file} too. Install that "
                "file on its own host."
            )
        if kept or any(once):
            raise UsageError(
                "a host with a node file gets its settings from that file, and the first host "
                "keeps the backup. Omit the options."
            )
        return JoinedHost(program, (old and old.node_file) or DEFAULT_NODE_FILE, node_file)
    if old is None and "backup" not in kept:
        raise UsageError(
            "no backup given. Pass --backup with a directory on another disk or "
            "s3://BUCKET/PREFIX, or pass this host's node file."
        )
    host = replace(old or HostFile(supervisor=Supervisor.SYSTEMD), keys=KEYS_DIRECTORY, **kept)
    served = units.describe_service(host.directory or DATA_DIRECTORY, host)
    return FirstHost(program, served, old, once)


def list_changes(program: Path, host: FirstHost | JoinedHost) -> list[Change]:
    """Run the host's checks, and return all changes. Raises CommandError."""
    # The plan checks the backup's location, so it is made first.
    plan = [*host.plan()]
    restored = host.restored_directory if isinstance(host, FirstHost) else None
    return [*changes.new_user(restored), *_program_changes(program, host.cluster), *plan]


@contextmanager
def only_installation() -> Iterator[None]:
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
