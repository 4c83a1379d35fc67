"""The key file keeps every live key and no destroyed one, whatever happens to its two copies."""

import errno
from contextlib import suppress
from functools import partial
from random import Random
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.errors import DatabaseCorrupt, DatabaseUnreadable, KeyFilesLost
from kvnode.storage.read_errors import BAD_SECTOR_AFTER_S, RECHECK_INTERVAL_S
from kvnode.storage.sealing.key_file import KeyFile, KeyFileVersion
from kvnode.storage.sealing.pages import KEYS_PER_PAGE, PAGE_BYTES
from kvnode.storage.sealing.values import slot_of
from tests.support.key_files import MemoryKeyFiles

NEW = KeyFileVersion(b"file id ")


def opened(files, version=NEW, dropped_before=0):
    file = KeyFile(files.copies, version)
    file.load(dropped_before)
    return file


def filled(count=2 * KEYS_PER_PAGE):
    files = MemoryKeyFiles()
    file = opened(files)
    return files, file, [reference for reference, _ in file.generate(count)]


def is_in_both(files, reference):
    return all(copy.has_key(reference, durably=True) for copy in files.copies)


@pytest.mark.slow
@given(st.integers(0, 2**32))
@settings(max_examples=25, deadline=None)
def test_crashes_and_power_cuts_at_any_step_lose_no_live_key_and_keep_no_destroyed_one(seed):
    chance = Random(seed)
    files, file, live = filled()
    version, dropped = file.version, []
    for _ in range(6):
        chance.shuffle(live)
        dropped += live[: (count := chance.choice((1, 100, 300)))]
        del live[:count]
        work = chance.choice((partial(file.generate, 300), partial(file.destroy, dropped, 0)))
        # The start that repairs the files may be interrupted too.
        for call in (work, partial(opened, files, version), partial(opened, files, version)):
            files.crash_during(call, chance.randint(0, 6))
            if chance.random() < 0.6:
                files.lose_power(chance)
        file = opened(files, version)
        assert not file.broken_pages
        file.destroy(dropped, 0)
        live += [reference for reference, _ in file.generate(chance.choice((0, 200)))]
        version = file.version
        assert all(is_in_both(files, reference) for reference in live)
        assert not any(map(files.has_key, dropped))


def test_repeated_destruction_spares_the_new_key_of_a_slot():
    files, file, old = filled(1)
    file.destroy(old, 1)
    new = [reference for reference, _ in file.generate(1)]
    assert [*map(slot_of, new)] == [*map(slot_of, old)]
    file.destroy(old, 1)
    assert all(is_in_both(files, reference) for reference in new)


def test_size_follows_the_live_keys_even_if_a_few_of_each_page_stay():
    _, file, _ = filled(0)
    for _ in range(100):
        file.destroy([reference for reference, _ in file.generate(100)][10:], 0)
    assert file.version.page_count * KEYS_PER_PAGE < 1.6 * 100 * 10


def test_full_disk_uses_the_last_free_slots_and_then_returns_no_keys():
    files, file, live = filled()
    file.destroy(live[:3], 0)
    files.is_full = True
    assert [len(file.generate(100)) for _ in range(2)] == [3, 0]
    file.destroy(live[3:], 0)
    assert not any(map(files.has_key, live))


@pytest.mark.parametrize("copy", [0, 1])
@pytest.mark.parametrize("fault", ["missing", "older", "foreign", "flipped"])
@pytest.mark.parametrize("is_running", [True, False])
def test_one_bad_copy_is_repaired_from_the_other(copy, fault, is_running):
    files, file, references = filled()
    older = files.image()[copy]
    file.destroy(references[::2], 0)
    other_files = MemoryKeyFiles()
    opened(other_files, KeyFileVersion(b"other id")).generate(len(references))
    flipped = bytes([files.image()[copy][0] ^ 1]) + files.image()[copy][1:]
    contents = {"missing": b"", "older": older, "foreign": other_files.image()[0]}
    files.copies[copy].content = bytearray(contents.get(fault, flipped))
    if is_running:
        file.repair(range(2))
    else:
        file = opened(files, file.version)
    assert file.repaired_page_count
    assert all(is_in_both(files, reference) for reference in references[1::2])
    assert not any(map(files.has_key, references[::2]))


@pytest.mark.parametrize("problem", ["missing", "truncated", "another", "older", "newer"])
def test_files_of_another_state_are_rejected_and_left_unchanged(problem):
    files, file, references = filled()
    older = files.image()
    file.destroy(references[:1], 7)
    images = {"missing": (b"", b""), "truncated": (older[0][:PAGE_BYTES], b""), "older": older}
    files.restore(image := images.get(problem, files.image()))
    version = file.version._replace(file_id=b"other id") if problem == "another" else file.version
    with pytest.raises(DatabaseCorrupt, match=problem):
        opened(files, version, 6 if problem == "newer" else 7)
    assert files.image() == image


@pytest.mark.parametrize("page_count", [1, 2, 3])
def test_files_of_another_database_count_as_lost_whatever_their_size(page_count):
    """If they counted as truncated, doctor would advise to recover rows that no key opens."""
    _, file, _ = filled(2 * KEYS_PER_PAGE)
    foreign = MemoryKeyFiles()
    opened(foreign, KeyFileVersion(b"other id")).generate(4 * KEYS_PER_PAGE)
    foreign.restore(tuple(copy[: page_count * PAGE_BYTES] for copy in foreign.image()))
    with pytest.raises(KeyFilesLost, match="another database"):
        opened(foreign, file.version)


def test_census_destroys_unused_keys_but_not_those_that_are_newer_than_it():
    files, file, references = filled(1)
    census = file.start_census()
    census.add(references[0])
    newer = [reference for reference, _ in file.generate(1)]
    assert file.destroy_unused(census, range(2)) == KEYS_PER_PAGE - 1
    assert [*filter(files.has_key, references + newer)] == references[:1] + newer


def test_broken_page_keeps_the_keys_that_either_copy_has_and_loses_the_dropped_ones():
    files, file, references = filled()
    for copy, at in ((0, 0), (0, 16), (1, 16)):
        files.copies[copy].content[at] ^= 1
    file = opened(files, file.version)
    assert file.broken_pages == {0}
    assert all(slot_of(reference) >= KEYS_PER_PAGE for reference, _ in file.generate(1))
    census = file.start_census()
    for reference in references[:4]:
        census.add(reference)
    postponed = file.destroy([references[2]], 0)
    file.destroy_unused(census, range(1))
    assert not file.destroy(postponed, 0)
    assert not file.broken_pages
    kept = [reference for reference in references[:KEYS_PER_PAGE] if files.has_key(reference)]
    assert kept == [references[0], references[3]]
    assert all(is_in_both(files, reference) for reference in kept)


@pytest.mark.parametrize("copy", [0, 1])
def test_copy_whose_sync_has_failed_is_written_again_before_the_other(copy):
    files, file, references = filled(1)
    failing = patch.object(files.copies[copy], "sync", side_effect=OSError(errno.ENOSPC, "full"))
    with failing, pytest.raises(OSError, match="full"):
        file.destroy(references[:1], 0)

    def check(*_):
        assert sum(bool(one.unsynced) for one in files.copies) <= 1

    files.copies[0].sync, files.copies[1].sync = (
        lambda sync=one.sync: (check(), sync()) for one in files.copies
    )
    file.destroy(references[:1], 0)
    assert not files.has_key(references[0])


# Read errors ------------------------------------------------------------------------------

CHECKS = round(BAD_SECTOR_AFTER_S / RECHECK_INTERVAL_S)


def take_census(file, live):
    file.repair(range(file.version.page_count))
    census = file.start_census()
    for reference in live:
        census.add(reference)
    file.destroy_unused(census, range(file.version.page_count))
    file.end_census()


@pytest.mark.parametrize("seed", range(30))
def test_read_errors_at_any_moment_lose_no_live_key_and_keep_no_dropped_one(seed):
    chance = Random(seed)
    files, file, live = filled()
    dropped, pending = [], set()
    if chance.random() < 0.3:
        # This breaks the page, and spares its keys.
        for copy in files.copies:
            copy.content[PAGE_BYTES - 1] ^= 1
    for _ in range(6):
        for copy in files.copies:
            share = chance.choice((0, 0.01, 0.5, 1, 1))
            copy.fails_to_read = lambda _, share=share: chance.random() < share
        chance.shuffle(live)
        dropped, pending, live = dropped + live[:20], pending | {*live[:20]}, live[20:]
        pending = file.destroy(pending, 0)
        live += [reference for reference, _ in file.generate(chance.choice((0, 10)))]
        take_census(file, live)
        file.recheck(())
        with suppress(DatabaseUnreadable):
            file = opened(files, file.version)
    for copy in files.copies:
        copy.fails_to_read = lambda _: False
    take_census(file, [*live, *pending])
    assert (file.destroy(pending, 0), file.unusable_pages) == (set(), set())
    assert all(is_in_both(files, reference) for reference in live)
    assert not any(map(files.has_key, dropped))


def test_files_that_cannot_be_read_at_all_are_never_overwritten():
    files, file, live = filled()
    image = files.image()
    for copy in files.copies:
        copy.bad_pages = {0, 1}
    for _ in range(3 * CHECKS):
        file.recheck([0, 1])
    take_census(file, live)
    with pytest.raises(DatabaseUnreadable):
        KeyFile(files.copies, file.version).load(0, bad_pages=frozenset({0, 1}))
    assert files.image() == image


@pytest.mark.parametrize("is_running", [True, False])
def test_page_with_bad_sectors_in_both_copies_is_rebuilt_once_the_error_has_lasted(is_running):
    files, file, live = filled()
    for copy in files.copies:
        copy.bad_pages = {0}
    for _ in range(CHECKS):
        file.recheck([0])
    take_census(file, live)
    assert all(map(files.has_key, live))
    if is_running:
        file.recheck(())
    else:
        (file := KeyFile(files.copies, file.version)).load(0, bad_pages=frozenset({0}))
    take_census(file, live)
    assert (file.unusable_pages, file.rebuilt_page_count) == (set(), 1)
    assert [*filter(files.has_key, live)] == live[KEYS_PER_PAGE:]


@pytest.mark.parametrize("copy", [0, 1])
def test_start_repairs_a_bad_sector_unless_the_other_copy_is_outdated(copy):
    files, file, live = filled(1)
    file.destroy(live, 0)
    older = files.copies[1 - copy].content.copy()
    live = [reference for reference, _ in file.generate(1)]
    files.copies[copy].bad_pages = {0}
    assert opened(files, file.version).repaired_page_count == 1
    files.copies[copy].bad_pages, files.copies[1 - copy].content = {0}, older
    with pytest.raises(DatabaseUnreadable):
        opened(files, file.version)
    assert all(map(files.has_key, live))
