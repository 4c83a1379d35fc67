"""Read errors that pass: of either key file, of both, of the tables, or of everything.

No byte is damaged, so they excuse no loss, even if they strike all replicas at once. A start that
meets them waits, or exits and is started again. On LevelDB, "everything" includes the files that
only a start reads.
"""

import asyncio
from random import Random

from tests.simulation.plan import Trouble

PLACES = ("KEYS.0", "KEYS.1", "both key files", "the tables", "every file")
#: The files that only a start reads, as patterns of their names. Disks in memory have none.
START_FILES = ("CURRENT", "MANIFEST-*", "*.log", "FAULT")
#: Which reads fail: all, those of fixed pages and rows, or any read by chance.
PATTERNS = ("always", "in places", "often", "rarely")
_QUIET_S = (0.1, 2.0)
_LASTS_S = (0.2, 7.0)


def fail_reads(disk, place, pattern, chance):
    """Let a disk fail its reads, until ``mend_reads`` is called."""
    salt = chance.random()
    fails = {
        "always": lambda _: True,
        "in places": lambda where: Random(f"{salt}/{where}").random() < 0.4,
        "often": lambda _: chance.random() < 0.5,
        "rarely": lambda _: chance.random() < 0.05,
    }[pattern]
    for number, file in enumerate(disk.key_files.copies):
        if place in (f"KEYS.{number}", "both key files", "every file"):
            file.fails_to_read = fails
    if place in ("the tables", "every file"):
        disk.fails_to_read = fails
    if place in (*START_FILES, "every file"):
        disk.fails_to_read_file = lambda file: place in (file, "every file") and fails(file)


def mend_reads(disk):
    disk.fails_to_read_file = lambda _: False
    for files in (disk, *disk.key_files.copies):
        files.fails_to_read = lambda _: False


class ReadErrors(Trouble):
    """Strikes one node or all nodes, again and again."""

    stream, line = "read errors", "e"

    async def run(self):
        cluster, chance = self._cluster, self._chance
        while True:
            await asyncio.sleep(chance.uniform(*_QUIET_S))
            if self._stopped:
                return
            place, pattern = chance.choice(PLACES + PLACES[2:]), chance.choice(PATTERNS)
            names = chance.choice([[chance.choice([*cluster.nodes])], [*cluster.nodes]])
            what = f"reads of {place} fail {pattern} on {', '.join(names)}"
            reads, lasts_s = Random(chance.random()), chance.uniform(*_LASTS_S)
            if not self._line.admits(what, cluster.loop.time()):
                await asyncio.sleep(lasts_s)
                continue
            cluster.note(what)
            for name in names:
                cluster.disturb(name)
                fail_reads(cluster.nodes[name].disk, place, pattern, reads)
            await asyncio.sleep(lasts_s)
            cluster.note("reads work again")
            for name in names:
                cluster.disturb(name)
                mend_reads(cluster.nodes[name].disk)
