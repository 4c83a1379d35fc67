"""Reads and writes host files.

Rules
-----
1. The file of an installed host is root's, and outside the data directory. So the directory is the
   service's even while it is empty or rolled back, and the service cannot choose its own unit.
2. That file counts only beside the unit that was generated from it, so writing the unit commits
   both. Any other unit is from an earlier release or from the operator, and is migrated.
3. ``stele serve`` keeps a file in its directory. Starting the node in the background removes it.
"""

import hashlib
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from cluster.deployment import migration
from cluster.deployment.host_file import HostFile, Supervisor
from cluster.deployment.paths import HOST_FILE, SERVICE_FILE, SYSTEMD_DIRECTORY
from kvnode.config.tomlfile import read_text
from kvnode.errors import ConfigError
from kvnode.runtime.paths import is_dir

_OWN_FILE: Final = Path("run/host.json")
_NO_FILE: Final = HostFile(supervisor=Supervisor.BACKGROUND)


def with_unit(host: HostFile, unit: str) -> HostFile:
    """Return the file to install before the unit that was generated from it (rule 2)."""
    return replace(host, unit_digest=hashlib.sha256(unit.encode()).hexdigest())


def read_installed(unit: str) -> HostFile | None:
    """Return the installed host's file, or None if this unit needs a migration."""
    with suppress(OSError, ValueError):
        # On a host with a node file, the service owns the file's directory.
        descriptor = os.open(HOST_FILE, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        with os.fdopen(descriptor, "rb") as file:
            if os.fstat(descriptor).st_uid in (0, os.geteuid()):
                host = HostFile.parse(file.read())
                return host if host == with_unit(host, unit) else None
    return None


def install(host: HostFile) -> None:
    """Write the installed host's file, as root's. Raises OSError."""
    from kvnode.storage.disk import sync_directory  # noqa: PLC0415 (slow to import)

    HOST_FILE.parent.mkdir(exist_ok=True)
    draft = HOST_FILE.with_suffix(".new")
    draft.unlink(missing_ok=True)
    # The service may own the directory. Exclusive creation follows no link that it has put there.
    with draft.open("x", encoding="ascii") as file:
        file.write(host.format())
        file.flush()
        os.fsync(file.fileno())
    draft.replace(HOST_FILE)
    sync_directory(HOST_FILE.parent)


def find_service(directory: Path) -> HostFile | None:
    """Return the file of the service that serves a directory, if there is one."""
    # Without a unit that can be read, the commands act on the node's process.
    with suppress(OSError, ValueError):
        unit = SERVICE_FILE.read_text(encoding="utf-8")
        host = read_installed(unit) or migration.read_unit(unit).host
        is_served = host.directory and not host.node_file and is_dir(SYSTEMD_DIRECTORY)
        if is_served and os.path.realpath(str(host.directory)) == os.path.realpath(directory):
            return host
    return None


def read_own(directory: Path) -> HostFile:
    """Return the file of rule 3.

    An invalid file counts as absent. A node with a followed backup then waits for its follower.
    """
    # This release removes the earlier record, so one that exists is the newer of the two.
    with suppress(ConfigError, ValueError):
        return migration.read_options_record(read_text(directory / migration.OPTIONS_RECORD))
    with suppress(ConfigError, ValueError):
        host = HostFile.parse(read_text(directory / _OWN_FILE))
        return replace(host, supervisor=Supervisor.TERMINAL, keys=None)
    return _NO_FILE


def save_own(directory: Path, host: HostFile) -> None:
    """Write the file of rule 3, unless it is up to date. Raises OSError."""
    from kvnode.storage.disk import replace_file  # noqa: PLC0415 (slow to import)

    if read_own(directory) != host:
        replace_file(directory / _OWN_FILE, host.format())
        (directory / migration.OPTIONS_RECORD).unlink(missing_ok=True)


def remove_own(directory: Path) -> None:
    for name in (migration.OPTIONS_RECORD, _OWN_FILE):
        (directory / name).unlink(missing_ok=True)
