"""The trie behaves like a sorted set, in rows of a bounded size."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.replica import id_trie
from kvnode.replica.id_trie import IdTrie
from tests.support.handcranked import HandCrankedLoop
from tests.support.memory import MemoryDisk
from tests.support.replicas import disk_failed, memory_engine


def entries_after(trie, after):
    found, gaps, is_last = [], [], False
    while not is_last:
        page, is_last = trie.page_after(found[-1] if found else after, gaps)
        found += page
    assert not gaps
    return found


@pytest.mark.slow
@given(st.integers(0, 2**32), st.sampled_from([0, 1, 15]))
@settings(max_examples=12, deadline=None)
def test_trie_is_a_sorted_set_that_leaves_no_row_behind(seed, shared_bytes):
    """Ids with a long common start, as a client may choose them, make the trie deep."""
    chance, loop, disk, expected = Random(seed), HandCrankedLoop(), MemoryDisk(), set()
    trie = IdTrie(memory_engine(loop, disk), b"Tann", disk_failed)
    for added_count in (10, 1500, 100):
        for _ in range(added_count):
            expected.add(entry := bytes(shared_bytes) + chance.randbytes(16 - shared_bytes))
            trie.add(entry)
        for entry in chance.sample(sorted(expected), len(expected) // 3):
            expected.remove(entry)
            trie.remove(entry)
        loop.run_all()
        for after in (b"", chance.choice(sorted(expected)), chance.randbytes(16)):
            assert entries_after(trie, after) == sorted(e for e in expected if e > after)
        assert max(map(len, disk.values.values())) <= 16 * id_trie._ENTRIES_PER_LEAF_MAX
    for entry in expected:
        trie.remove(entry)
    loop.run_all()
    assert not disk.values
