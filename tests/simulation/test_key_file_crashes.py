"""The key file keeps its live keys and loses its destroyed ones, in the worst case of each rule."""

from functools import partial
from random import Random

from kvnode.storage.sealing.key_file import KeyFile, KeyFileVersion
from kvnode.storage.sealing.pages import KEYS_PER_PAGE, PAGE_BYTES
from tests.support.key_files import MemoryKeyFiles


def filled():
    """Return the files, their ``KeyFile`` and the references of one full page."""
    files = MemoryKeyFiles()
    file = KeyFile(files.copies, KeyFileVersion(b"file id!"))
    return files, file, [reference for reference, _ in file.generate(KEYS_PER_PAGE)]


def loaded(files, version):
    file = KeyFile(files.copies, version)
    file.load(dropped_before=9)
    return file


def assert_keys(files, *, live=(), destroyed=()):
    assert all(map(files.has_key, live)), "a live key is lost"
    assert not any(map(files.has_key, destroyed)), "a destroyed key is left"


def test_power_cut_at_any_step_loses_no_live_key():
    for seed in range(100):
        files, file, (dropped, *live) = filled()
        files.crash_during(partial(file.destroy, [dropped], 1), steps=seed % 4)
        files.lose_power(Random(seed))
        assert_keys(files, live=live)


def test_repeated_destruction_spares_the_next_keys_of_the_slots():
    files, file, references = filled()
    file.destroy(references[:100], 1)
    newer = [reference for reference, _ in file.generate(100)]
    file.destroy(references[:100], 1)
    assert_keys(files, live=newer + references[100:], destroyed=references[:100])


def test_destruction_that_has_reached_one_copy_is_completed_by_a_start():
    files, file, (dropped, *live) = filled()
    files.crash_during(partial(file.destroy, [dropped], 1), steps=2)
    loaded(files, file.version)
    assert_keys(files, live=live, destroyed=[dropped])


def test_broken_page_keeps_its_keys_until_a_census_rebuilds_it():
    files, file, (unused, *live) = filled()
    for copy in files.copies:
        copy.content[PAGE_BYTES - 1] ^= 1
    file = loaded(files, file.version)
    file.generate(1)
    census = file.start_census()
    for reference in live:
        census.add(reference)
    file.destroy_unused(census, range(1))
    assert_keys(files, live=live, destroyed=[unused])


def test_census_destroys_only_unused_keys_that_are_older():
    files, file, (unused, *live) = filled()
    census = file.start_census()
    for reference in live:
        census.add(reference)
    newer = [reference for reference, _ in file.generate(1)]
    file.destroy_unused(census, range(2))
    assert_keys(files, live=live + newer, destroyed=[unused])
