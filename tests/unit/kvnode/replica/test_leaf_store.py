"""The stored leaves of the Merkle trees: what a restart finds, and which digests they keep."""

from typing import cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.replica import leaf_store
from kvnode.replica.hashtree import LeafRange, MerkleForest
from kvnode.replica.leaf_store import MerkleLeafStore
from kvnode.storage.commit import Engine
from kvnode.storage.keys import (
    MERKLE_LEAF_CHANGES_PREFIX,
    MERKLE_LEAF_COUNT,
    MERKLE_LEAF_SNAPSHOT_PREFIX,
)

_SLOTS = 4
_tails = st.sampled_from([0, 1, 4095, 4096, MERKLE_LEAF_COUNT - 1])
_batches = st.lists(st.dictionaries(_tails, st.integers(0, (1 << 64) - 1), min_size=1))


class Rows(dict[bytes, bytes]):
    def put(self, key, value):
        self[key] = value

    def delete(self, key):
        self.pop(key, None)

    def restored(self):
        forest, log = MerkleForest(1, 1000), MerkleLeafStore(cast("Engine", self))
        ordered = sorted(self.items())
        log.load_from_disk(
            forest,
            [value for key, value in ordered if key.startswith(MERKLE_LEAF_SNAPSHOT_PREFIX)],
            [value for key, value in ordered if key.startswith(MERKLE_LEAF_CHANGES_PREFIX)],
        )
        assert forest.pop_changed_digests() == ([], []), "what was read is not stored again"
        return forest, log


@pytest.mark.slow
@settings(max_examples=30)
@given(lives=st.lists(_batches, min_size=1, max_size=4))
def test_merkle_leaves_survive_any_sequence_of_writes_and_restarts(lives):
    """Change log slots are reused, even across restarts, and an old change must never win."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(leaf_store, "LEAF_CHANGE_LOG_SLOTS", _SLOTS)
        rows, model = Rows(), dict[int, int]()
        for batches in lives:
            forest, log = rows.restored()
            for batch in batches:
                for tail, digest in batch.items():
                    forest.set_leaf_digest(tail, digest)
                model.update(batch)
                log.put(forest, list(batch.items()))
            assert len(rows) <= _SLOTS + 16
            found, _ = rows.restored()
            assert {tail: found.digest_of_leaf_range(LeafRange(tail, 1)) for tail in model} == model
            assert found.root_digest(0, 0, 0) == found.total_digest == forest.total_digest


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("slots", "counts"), [(3, (1, 1)), (9, (2047, 2048))])
def test_merkle_leaves_are_saved_as_a_snapshot_when_their_change_log_grows_too_large(
    slots, counts, restarts, monkeypatch
):
    """Startup replays the whole log, which must not take longer than loading the leaves."""
    monkeypatch.setattr(leaf_store, "LEAF_CHANGE_LOG_SLOTS", slots)
    monkeypatch.setattr(leaf_store, "MERKLE_LEAF_COUNT", 4096)
    rows, written = Rows(), []
    forest, log = rows.restored()
    for changes in (*counts, 1) * 2:
        before = dict(rows)
        log.put(forest, [(tail, 1) for tail in range(changes)])
        written += {key[:1] for key in rows if rows[key] != before.get(key)}
        if restarts:
            forest, log = rows.restored()
    assert (
        written
        == [MERKLE_LEAF_CHANGES_PREFIX, MERKLE_LEAF_CHANGES_PREFIX, MERKLE_LEAF_SNAPSHOT_PREFIX] * 2
    )


def commit(forest, log):
    log.put(forest, forest.pop_changed_digests()[0])


def change(forest, tail, digest):
    forest.set_leaf_digest(tail, digest)
    forest.mark_leaves_changed([tail])


@pytest.mark.slow
@pytest.mark.parametrize("relogged_max", [1, 100])
@settings(max_examples=60, deadline=None)
@given(
    steps=st.lists(
        st.tuples(
            st.sampled_from(["add", "add", "drop", "erase", "restart"]), _tails, st.booleans()
        ),
        max_size=30,
    )
)
def test_no_row_keeps_a_digest_of_dropped_content_and_a_restart_finds_every_leaf(
    relogged_max, steps
):
    """Batches have several changes, and a restart may come before the digests are dropped."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(leaf_store, "LEAF_CHANGE_LOG_SLOTS", _SLOTS)
        patch.setattr(leaf_store, "OBSOLETE_SLOTS_PER_BATCH", 1)
        patch.setattr(leaf_store, "_RELOGGED_LEAVES_MAX", relogged_max)
        rows, earlier, revealing = Rows(), {}, []
        forest, log = rows.restored()
        for number, (step, tail, commits) in enumerate([*steps, ("erase", 0, True)]):
            digest = b"digest%02d" % number
            if step == "restart":
                commit(forest, log)
                forest, log = rows.restored()
                log.note_drops_in_any_leaf()
            elif step == "erase":
                while log.has_old_digests and log.drop_old_digests(forest):
                    commit(forest, log)
                commit(forest, log)
                assert not [old for old in revealing if any(old in row for row in rows.values())]
                found, _ = rows.restored()
                assert found.pack_leaf_digests(0, 65536) == forest.pack_leaf_digests(0, 65536)
            else:
                change(forest, tail, int.from_bytes(digest))
                if step == "drop":
                    revealing += earlier.pop(tail, [])
                    log.note_dropped_content(tail)
                earlier.setdefault(tail, []).append(digest)
            if commits:
                commit(forest, log)


def test_takes_do_not_log_the_leaves_of_a_bulk_load_again_and_again():
    rows = Rows()
    forest, log = rows.restored()
    for tail in range(3000):
        change(forest, tail, 1)
    commit(forest, log)
    for tail in range(3):
        change(forest, tail, 0)
        log.note_dropped_content(tail)
        assert not log.drop_old_digests(forest)
        commit(forest, log)
        logged = [row for key, row in rows.items() if key.startswith(MERKLE_LEAF_CHANGES_PREFIX)]
        assert sum(map(len, logged)) < 100
        assert rows.restored()[0].pack_leaf_digests(0, 4096) == forest.pack_leaf_digests(0, 4096)


@pytest.mark.parametrize(("is_in_snapshot", "chunks"), [(False, 0), (True, 1)])
def test_take_rewrites_a_chunk_only_if_the_snapshot_covers_its_document(is_in_snapshot, chunks):
    """A whole snapshot for each take would write 44 GB a day at one take a second."""
    rows, neighbour, secret = Rows(), 0b01, 0b10
    forest, log = rows.restored()
    for digest, is_snapshot in ((neighbour, True), (neighbour ^ secret, is_in_snapshot)):
        change(forest, 7, digest)
        log.must_write_snapshot = is_snapshot
        commit(forest, log)
    change(forest, 7, neighbour)
    log.note_dropped_content(7)
    before = dict(rows)
    assert not log.drop_old_digests(forest)
    commit(forest, log)
    written = [key[:1] for key in sorted(rows) if rows[key] is not before.get(key)]
    assert written == [MERKLE_LEAF_SNAPSHOT_PREFIX] * chunks + [MERKLE_LEAF_CHANGES_PREFIX]
