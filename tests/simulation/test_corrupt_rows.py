"""A malformed row on disk is treated as corruption or is harmless. It never crashes a node.

LevelDB's checksums find what a disk does to a row. These tests cover the other causes: a memory
error before the checksum was computed, an external tool, or another version.
"""

import asyncio
import contextlib
from collections import Counter
from random import Random

from kvnode.model.codec import encode
from kvnode.model.record import Create, Record
from kvnode.storage.identity import ReplacedDatabaseMarker
from kvnode.storage.keys import (
    PENDING_REGION_REPAIR_PREFIX,
    REPLACED_DATABASE_MARKER_KEY,
    idempotency_conflict_key,
    layout_key,
    pending_repair_key,
    quarantine_key,
    region_state_key,
)
from kvnode.topology.settings import HintSettings
from tests.simulation.cluster import SimCluster, settings_of
from tests.simulation.loop import SimLoop
from tests.simulation.run import each_seed
from tests.support.mutations import changed

ID = bytes(16)
#: How long a node lives with each of its damaged rows.
LIVES_S = 0.3
#: How many rows of each kind are damaged.
TRIES = 4
SETTINGS = settings_of(regions="ab", partitions=4, hints=HintSettings(window_s=3.0))


async def rows_of_every_kind(cluster):
    """Return the rows on a1's disk. There are many kinds, as a3 and the other region are down."""
    created = [await cluster.create("a1", f"before {number}", key=str(number)) for number in "123"]
    cluster.kill("a3")
    cluster.loop.network.partition(cluster.region("a"), cluster.region("b"))
    await cluster.noticed("a3")
    for number in range(3):
        await cluster.create("a1", f"hinted {number}", write=2)
    await cluster.delete("a1", created[0].document_id)
    await asyncio.sleep(0.1)
    cluster.kill("a1")
    layout = cluster.rings.layouts["a"]
    record = Record(Create(b"late", 1, 0, b"c" * 32, b"f" * 16))
    return cluster.nodes["a1"].disk.values | {
        REPLACED_DATABASE_MARKER_KEY: ReplacedDatabaseMarker(1, "damaged", "damaged-1").encode(),
        idempotency_conflict_key(0): ID + bytes(40),
        pending_repair_key(cluster.ring.owners[0][0], 1): bytes(8),
        layout_key("a"): layout.encoded,
        quarantine_key(ID): bytes(9) + encode(ID, record),
        pending_repair_key("b", 1, PENDING_REGION_REPAIR_PREFIX): bytes(8),
        region_state_key("b"): (2).to_bytes(8, "big"),
    }


@each_seed(2)
def test_node_starts_or_reports_an_error_for_any_corrupt_row(seed):
    """The node starts with all its rows, or with an empty database that its peers fill."""
    loop = SimLoop(seed)
    cluster = SimCluster(loop, SETTINGS)
    chance = Random(seed)
    outcomes = Counter()

    async def start_with(rows):
        machine = cluster.nodes["a1"]
        machine.disk.replace(rows)
        machine.put_aside.clear()
        machine.refusals.clear()
        machine.start()
        await asyncio.sleep(LIVES_S)
        if machine.refusals:
            return "refused"
        assert machine.documents is not None, machine.log[-3:]
        cluster.kill("a1")
        return "put aside" if machine.put_aside else "started"

    async def main():
        await cluster.start()
        rows = await rows_of_every_kind(cluster)
        # Nothing else may depend on a1's responses from then on, and its commits are not checked.
        others = [name for name in cluster.machines if name != "a1"]
        loop.network.partition(["a1"], others)
        cluster.nodes["a1"].disk.on_commit = lambda *_: None
        assert await start_with(rows) == "started"
        for kind in sorted({key[:1] for key in rows}):
            of_kind = [key for key in rows if key[:1] == kind]
            for _ in range(TRIES):
                key = chance.choice(of_kind)
                value = changed([rows[one] for one in of_kind], chance)
                outcomes[await start_with(rows | {key: value})] += 1

    with contextlib.closing(loop):
        loop.run(main())
    assert outcomes["started"] > outcomes["put aside"] > outcomes["refused"] > 0
