"""Waits for each step of declaring a region gone, and of readmitting it."""

from kvnode.storage.keys import region_state_key
from tests.simulation.convergence import level, unready_reasons
from tests.simulation.support.regions import vetoes

#: An unobstructed purge has finished by then.
_PURGED_S = 45.0


def word_on_disk(cluster, name, region):
    """Return the revision of a region's state on a disk."""
    row = cluster.nodes[name].disk.values.get(region_state_key(region), b"")
    return int.from_bytes(row, "big")


async def heard(cluster, names, region, word):
    """Wait until these disks have stored a revision of a region's state."""

    def unaware():
        return [name for name in names if word_on_disk(cluster, name, region) != word]

    await cluster.until_none(unaware, 15)


async def purged(cluster, names, document_id):
    """Wait until a document has left these disks."""

    def left():
        having = [name for name in names if cluster.nodes[name].stored(document_id)]
        return [*having, vetoes(cluster)] if having else []

    await cluster.until_none(left, _PURGED_S)


async def returned(cluster, names):
    """Wait until a readmitted region serves requests, and all regions hold the same data."""

    def unready():
        return {name: found for name in names if (found := why_unready(cluster, name))}

    await cluster.until_none(unready, 60)
    await level(cluster)


def why_unready(cluster, name):
    machine = cluster.nodes[name]
    return unready_reasons(machine.serving) if machine.node is not None else ["it starts"]
