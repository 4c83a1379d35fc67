"""A backup run on a cluster that has lost data does not claim the writes that were lost."""

import asyncio
from pathlib import Path
from tempfile import TemporaryDirectory

from cluster.backup.writing import UNMERGED_LAYERS_MAX
from tests.simulation.run import simulated
from tests.simulation.support.backups import restore, taken
from tests.simulation.support.lifecycle import ending


@simulated(ending())
async def test_runs_between_a_loss_and_the_restore_keep_the_time_of_the_backup(cluster):
    """Regression: the restore named a time after the loss, so later erasures seemed to be in it."""
    await asyncio.sleep(1.0)
    copies = {name: dict(machine.disk.values) for name, machine in cluster.nodes.items()}
    created = await cluster.create("a1", "backed up, and deleted later", write=3)
    with TemporaryDirectory() as directory:
        before_ms = (await taken(cluster, Path(directory))).manifest.complete_to_ms
        await cluster.delete("a2", created.document_id, write=3)
        cluster.kill(*cluster.nodes)
        for name, values in copies.items():
            cluster.replace_disk(name, values)
        await cluster.restart(*cluster.nodes)
        for _ in range(UNMERGED_LAYERS_MAX + 1):
            await asyncio.sleep(0.01)
            backup = await taken(cluster, Path(directory))
            assert backup.manifest.complete_to_ms == before_ms, "the backup claims a lost delete"
        await restore(cluster, backup)
        assert (await taken(cluster, Path(directory))).manifest.complete_to_ms > before_ms
