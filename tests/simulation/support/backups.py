"""Takes, reads and restores backups of a simulated cluster."""

from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from cluster.backup.format.manifest import Manifest
from cluster.backup.format.reading import open_backup
from cluster.backup.restore import driver
from cluster.backup.storage.backends import UnpackedStorage
from cluster.backup.writer.taking import take_backup
from kvnode.views.backup import BackupLine
from tests.simulation.admin import run_command
from tests.simulation.commands import SimNodes


async def backed_up(cluster, directory):
    return await take_backup(SimNodes(cluster), directory, cluster.nodes["a1"].clock.wall_ms)


def states(directory):
    """The newest state of each document in a backup."""
    found = list(open_backup(directory).newest_records())
    assert len({line.id for line in found}) == len(found)
    assert not any(fault for _, fault in open_backup(directory).verify_files())
    return {line.id: line for line in found}


class SimBackup(msgspec.Struct):
    """An in-memory backup with the interface of ``cluster.backup.format.reading.Backup``."""

    manifest: Manifest
    lines: list[BackupLine]
    storage = UnpackedStorage("the backup")
    is_verified = True

    def newest_records(self):
        return iter(self.lines)

    def but(self, keep):
        """Return a copy of the backup in which ``keep`` drops or replaces lines."""
        return SimBackup(self.manifest, [new for one in self.lines if (new := keep(one))])


async def taken(cluster, directory=None):
    """Add a run to the backup in a directory, or take a new full backup, and return it."""
    with TemporaryDirectory() as own:
        target = directory or Path(own)
        await backed_up(cluster, target)
        found = open_backup(target)
        return SimBackup(found.manifest, list(found.newest_records()))


async def restore(cluster, backup, **options):
    """Run the restore of ``stele restore``, and return its counts."""
    options = driver.RestoreOptions(**options)
    return (await run_command(cluster, driver.restore, backup, options)).counts


async def send(cluster, *phases):
    """Send only documents, as a load with ids or an interrupted restore does, and count them."""
    return await run_command(cluster, driver.send_documents, phases, 0, driver.RestoreOptions())


def copy_disks(cluster):
    return {name: dict(machine.disk.values) for name, machine in cluster.nodes.items()}


async def replace_disks(cluster, disks):
    cluster.kill(*cluster.nodes)
    for name, values in disks.items():
        cluster.replace_disk(name, values)
    await cluster.restart(*cluster.nodes)
