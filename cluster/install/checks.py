"""The checks that precede an installation. They change nothing, and raise CommandError."""

import os
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Final

from cluster.backup.format.manifest import Manifest, read_manifest
from cluster.backup.locations import is_url, storage_at
from cluster.backup.restore import startup
from cluster.backup.storage.backends import Storage
from cluster.deployment import host_store, migration
from cluster.deployment.host_file import HostFile
from cluster.deployment.paths import (
    PROGRAM_LINK,
    SERVICE_FILE,
    SERVICE_USER,
    SYSTEMD_DIRECTORY,
    list_s3_variables,
    own_program,
)
from cluster.directory import ClusterDirectory
from cluster.errors import UsageError, explain_write_errors
from cluster.install.changes import find_program, read_text
from cluster.install.users import acting_as_owner_of, service_can_access
from cluster.keys.key_file import read_keys
from cluster.local.foreground import PORT_DEFAULT
from cluster.local.processes import check_ports_free
from cluster.planner import plan_single_node
from kvnode.config.clusterfile import apply_config_file, read_cluster_file
from kvnode.config.ports import node_ports
from kvnode.config.secret import ClusterIdentity
from kvnode.runtime.paths import exists, files_like, is_dir, is_file, is_mount, is_symlink
from kvnode.security.identity import ANY_IPV4
from kvnode.topology.settings import ClusterSettings

#: The programs that the installation or the units run, and their packages in Debian.
_PACKAGE_BY_PROGRAM: Final = {
    "systemctl": "systemd",
    "journalctl": "systemd",
    "useradd": "passwd",
    "mountpoint": "util-linux",
}


def check_host() -> None:
    if os.geteuid():
        names = ",".join(filter(str.isidentifier, list_s3_variables()))
        sudo = f"`sudo --preserve-env={names}`" if names else "sudo"
        raise UsageError(f"only root can install the service. Run this command with {sudo}.")
    if not is_dir(SYSTEMD_DIRECTORY):
        raise UsageError(
            "systemd does not run on this host. To use another supervisor, see "
            "docs/reference/installation.md."
        )
    for program, package in _PACKAGE_BY_PROGRAM.items():
        if find_program(program) is None:
            raise UsageError(f"{program} is missing. Install it, as in `apt install {package}`.")
    for path in (own_program(), Path(__file__), Path(sys.executable).resolve()):
        if not service_can_access(path, os.R_OK):
            raise UsageError(
                f"the user {SERVICE_USER} cannot read {path}. Install Stele into a virtual "
                "environment in /opt/stele, with the umask 022, and on a Python that all users "
                "can read."
            )


def read_earlier_host() -> HostFile | None:
    """Return what an earlier installation has set up, if there is one."""
    if not exists(SERVICE_FILE):
        return None
    unit = read_text(SERVICE_FILE)
    if host := host_store.read_installed(unit):
        return host
    try:
        host, obstacle = migration.read_unit(unit)
    except ValueError as error:
        obstacle = str(error)
    if obstacle:
        raise UsageError(
            f"cannot adopt {SERVICE_FILE}, because {obstacle}. Change that, or keep managing this "
            "host with `stele unit`."
        )
    return host


def check_adoption(old: HostFile | None, printed_unit: str) -> list[str]:
    """Reject an earlier installation that has additions which this one would undo.

    ``printed_unit`` is this release's unit for the earlier options. Returns the settings of the
    earlier unit that have other values.
    """
    old_unit = read_text(SERVICE_FILE)
    is_unedited = host_store.read_installed(old_unit) is not None
    edits = migration.find_edits("" if is_unedited else old_unit, printed_unit)
    if edits.added:
        raise UsageError(
            f"{SERVICE_FILE} would lose {', '.join(edits.added)}. Move that into a drop-in with "
            "`systemctl edit stele`."
        )
    for drop_in in files_like(SERVICE_FILE.with_suffix(".service.d"), "*.conf"):
        if migration.overrides_command(read_text(drop_in)):
            raise UsageError(
                f"{drop_in} replaces the service's command or user. Remove that, and pass its "
                "options to this command."
            )
    for mount in old.disks if old else ():
        if not is_mount(mount):
            raise UsageError(f"the service needs a disk at {mount}, but there is none. Mount it.")
    is_other_file = is_file(PROGRAM_LINK) and not is_symlink(PROGRAM_LINK)
    if is_other_file and own_program() != PROGRAM_LINK:
        raise UsageError(
            f"{PROGRAM_LINK} is not a link to Stele's program, and may lead to another cluster. "
            "If this host should run a node, remove that file."
        )
    return edits.changed


def read_own_settings(directory: Path) -> ClusterSettings | None:
    """Return the settings of the cluster in a data directory, if it has one."""
    var = ClusterDirectory(directory)
    with acting_as_owner_of(directory):
        return read_cluster_file(var.cluster_file) if var.has_cluster() else None


def check_node(served: HostFile, own: ClusterSettings | None, *, is_started: bool) -> None:
    """Check the settings and the ports of ``stele serve``."""
    if served.config and exists(served.config) and not service_can_access(served.config, os.R_OK):
        raise UsageError(
            f"the user {SERVICE_USER} cannot read {served.config}, which each start needs. Move it "
            "to /etc/stele, with the mode 0644."
        )
    if (
        served.keys
        and exists(served.keys.parent)
        and not service_can_access(served.keys.parent, os.X_OK)
    ):
        raise UsageError(
            f"the user {SERVICE_USER} cannot enter {served.keys.parent}, which gets its keys. Run "
            f"`chmod o+x {served.keys.parent}`."
        )
    port = own.node[0].http_port if own else served.port or PORT_DEFAULT
    if served.port not in (None, port):
        raise UsageError(f"the node in {served.directory} has the port {port}. Pass --port {port}.")
    cluster_id = (own or ClusterIdentity()).cluster_id
    config = served.config
    planned = plan_single_node(
        cluster_id=cluster_id, port=port, config=None if own else config, secure=True
    )
    if own and config:
        # A host must be able to upgrade with a value that no new cluster gets.
        planned = apply_config_file(planned, config)
    if not is_started:
        ports = node_ports(planned.node)
        check_ports_free(
            [(ANY_IPV4 if served.public else host, port, name) for host, port, name in ports],
            "run `stele down` if that is this node" if own else "choose other ports with --port",
        )


def check_backup(
    served: HostFile, own: ClusterSettings | None, key_file: Path | None, ca_key_file: Path | None
) -> Manifest | None:
    """Check that the target can be reached, and fits the keys. Returns its manifest, if any."""
    assert served.backup is not None
    assert served.directory is not None
    var = ClusterDirectory(served.directory)
    if key_file:
        keys = read_keys(key_file)
    else:
        with acting_as_owner_of(var.root):
            keys = startup.read_own_keys(var)
    storage = storage_at(served.backup, keys)
    path = None if is_url(served.backup) else Path(served.backup)
    if path and not (is_dir(path.parent) and service_can_access(path.parent, os.X_OK)):
        raise UsageError(
            f"{path.parent} does not exist, or the user {SERVICE_USER} cannot enter it. Check the "
            "location of the backup, and that its disk or share is mounted."
        )
    with (
        explain_write_errors(storage, "check the location of the backup, and its credentials"),
        acting_as_owner_of(path) if path else nullcontext(),
    ):
        manifest = read_manifest(storage)
        if manifest is None:
            _check_new_target(
                storage, must_restore=bool(key_file or ca_key_file or (keys and not own))
            )
            return None
    if own and own.cluster_id != manifest.cluster_id:
        raise UsageError(
            f"{var.root} has another cluster than the backup in {storage}. To restore that backup, "
            "stop the service and empty the directory. Otherwise choose another --backup."
        )
    if key_file or not own:
        identity = startup.require_identity(var, storage, manifest)
        if ca_key_file:
            startup.read_saved_ca_key(ca_key_file, manifest, identity)
    return manifest


def _check_new_target(storage: Storage, *, must_restore: bool) -> None:
    if must_restore:
        raise UsageError(
            f"there is a key for a restore, but {storage} has no backup. Check the location, and "
            "that its disk or share is mounted."
        )
    is_present = is_url(str(storage)) or exists(Path(str(storage)))
    if is_present and any(not name.startswith(".") for name in storage.top_level_names()):
        raise UsageError(f"{storage} has files, but no backup. Choose an empty location.")
