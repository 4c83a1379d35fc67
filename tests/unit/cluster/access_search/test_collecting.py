"""A search needs the same memory for ten times the log."""

import tracemalloc
from contextlib import ExitStack
from functools import partial
from tempfile import SpooledTemporaryFile as Spooled

import pytest

from cluster.access_search.collecting import Collector
from cluster.access_search.evidence import Evidence
from cluster.access_search.parsing import FoundLine
from cluster.access_search.selection import Selection
from kvnode.views.access_log import AccessLine


def peak_bytes(count):
    """Each document is read and deleted, and a gap follows. Only its read names the subject."""
    evidence = Evidence(Selection("", subject="ann"))
    tracemalloc.start()
    try:
        with ExitStack() as opened:
            collector = Collector(evidence, opened)
            for at in range(count):
                for number, subjects in ((3 * at, ("ann",)), (3 * at + 1, None)):
                    fields = f"{number:09}", "a1", "key-run", number, "op", "ok", "http"
                    line = AccessLine(*fields, document=f"{at:024}", subjects=subjects)
                    collector.add("file", FoundLine(line, bytes(300)))
            collector.finish()
            assert sum(1 for _ in collector.matches()) == evidence.match_count == 2 * count
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_memory_does_not_grow_with_the_matches_the_links_or_the_gaps(monkeypatch):
    monkeypatch.setattr("cluster.spool._MEMORY_BYTES_MAX", 1)
    monkeypatch.setattr("cluster.sorting._BATCH_BYTES", 200_000)
    monkeypatch.setattr("cluster.sorting._BLOCK_BYTES", 4000)
    monkeypatch.setattr("cluster.sorting._RUNS_PER_LEVEL_MAX", 4)
    # Each level of the sort has a file, whose default buffer is 128 KiB from Python 3.14 on.
    monkeypatch.setattr("cluster.spool.SpooledTemporaryFile", partial(Spooled, buffering=4096))
    peak_bytes(500)  # The first search also loads modules.
    assert peak_bytes(5000) < 1.5 * peak_bytes(500)
