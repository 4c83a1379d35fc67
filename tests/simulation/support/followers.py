"""A follower that a test drives step by step."""

from random import Random

import pytest

from cluster.backup.format.reading import open_backup
from cluster.backup.storage.backends import DirectoryStorage
from cluster.backup.writer.following import Follower, FollowingRefused
from cluster.keys.key_file import NO_KEYS
from tests.simulation.commands import SimNodes, run_on
from tests.simulation.support.backed_up_keys import Key
from tests.simulation.support.backups import (
    restore,
)


class Rig:
    """A follower of a simulated cluster."""

    def __init__(self, cluster, path, keys=NO_KEYS, **options):
        self.cluster, self.path, self.keys = cluster, path, keys
        self.follower = Follower(
            lambda: DirectoryStorage(path, self.keys),
            lambda: Key(cluster).now_ms,
            Random(f"{path.name} {cluster.loop.time()}").randbytes,
            **options,
        )

    async def try_update(self):
        return await self.follower.update(SimNodes(self.cluster))

    async def update(self):
        update = await self.try_update()
        assert update.is_complete, update.problem
        return update

    async def start_clean_up(self):
        self.follower.clean_up_due_ms = 0
        await self.update()

    async def clean_up(self):
        await self.start_clean_up()
        while self.follower.has_clean_up_work:
            await self.follower.clean_up(1)

    def files(self):
        return {path: path.read_bytes() for path in self.path.rglob("*") if path.is_file()}

    async def check_refuses(self, message, error=FollowingRefused):
        before, marks = self.files(), confirmed_marks(self.cluster)
        with pytest.raises(error, match=message):
            await self.try_update()
        await self.follower.clean_up(1)
        assert self.files() == before
        assert confirmed_marks(self.cluster) == marks

    async def restore(self):
        await restore(self.cluster, open_backup(self.path))


def confirmed_marks(cluster):
    return [machine.serving.followed_backup._confirmed for machine in cluster.alive()]


async def record(cluster, entry):
    machine = cluster.nodes["a1"]

    async def merge():
        machine.serving.access.merge([entry], machine.clock.wall_ms() // 1000)

    await run_on(machine, merge)
