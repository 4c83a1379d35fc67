"""Ablations of the rules for read errors, and for the age of spare keys."""

from functools import partial

from kvnode.errors import DatabaseCorrupt, DatabaseUnreadable, ReadFailed, Unreadable
from kvnode.replica import replica, votes
from kvnode.runtime.ports import CorruptionTolerantScanResult
from kvnode.storage.leveldb import LevelDBEngine
from kvnode.storage.sealing import key_file
from kvnode.storage.sealing.engine import SealingEngine
from kvnode.storage.sealing.key_file import KeyFile
from kvnode.storage.sealing.key_ring import KeyRing
from tests.simulation.ablations import ablation, collect_tests, first_failing, instead, played

tests = collect_tests("tests/simulation/test_read_errors.py")
engines = collect_tests("tests/unit/kvnode/storage/sealing/test_engine.py")

_LOST, _CHANGED = "I49: the key of the live row", "rows change during read errors|hints are lost"


def _errors(*arguments):
    return partial(tests.test_read_errors_on_all_nodes_change_no_row, *arguments)


def _read_as_empty(patch):
    """An unreadable page is rebuilt from the slots that can be read."""
    read = key_file.try_read
    patch.setattr(key_file, "try_read", lambda *arguments: read(*arguments) or b"")


@ablation(_LOST, _errors("memory", "both key files", "always", 1, False))
def unreadable_page_counts_as_broken(patch):
    _read_as_empty(patch)


def _random_histories():
    try:
        played("histories", read_errors=1, transient=0)(_LOST)
    except ExceptionGroup as group:
        # The disk itself rejects the write, in the node's work on its key files.
        raise group.exceptions[0] from None


@ablation(_LOST, _random_histories)
def unreadable_page_counts_as_broken_in_random_histories(patch):
    _read_as_empty(patch)


@instead(
    KeyFile,
    "load",
    "a database is set aside",
    _errors("memory", "both key files", "always", 1, True),
)
def start_takes_a_read_error_for_corruption(self, original, *arguments, **options):
    try:
        original(self, *arguments, **options)
    except DatabaseUnreadable as error:
        # The new database has no key files yet, so its start succeeds.
        if self.version.page_count:
            raise DatabaseCorrupt(str(error)) from error


@instead(
    LevelDBEngine,
    "_require_corruption",
    _CHANGED,
    _errors("leveldb", "the tables", "always", 3, False),
)
def io_error_of_a_table_counts_as_corruption(*_):
    pass


@instead(
    SealingEngine,
    "scan_skipping_corruption",
    _CHANGED,
    _errors("memory", "both key files", "always", 3, False),
)
def scan_skips_unreadable_rows(self, original, start, stop, *limits):
    try:
        return original(self, start, stop, *limits)
    except ReadFailed:
        return CorruptionTolerantScanResult([], [(start, stop)])


@ablation(
    "a read error undoes a delete",
    first_failing(tests.test_unreadable_tombstone_is_not_replaced_by_an_older_record, 1),
)
def unreadable_record_is_replaced(patch):
    patch.setattr(replica, "CorruptRecord", Unreadable)


@ablation("a read error drops a vote", first_failing(tests.test_unreadable_vote_is_kept, 1))
def unreadable_vote_is_dropped(patch):
    patch.setattr(votes, "CorruptRecord", Unreadable)


@instead(
    KeyFile,
    "recheck",
    "no page is rebuilt",
    partial(tests.test_page_with_bad_sectors_is_repaired_and_its_loss_is_logged, 0, False),
)
def bad_page_is_never_given_up(self, original, suspects):
    self._failed_check_count = 0
    original(self, suspects)


@instead(
    KeyRing,
    "_retire_spares",
    "an old copy opens the row",
    first_failing(engines.test_copy_of_the_key_files_opens_no_row_that_is_written_a_minute_later),
)
def spare_keys_never_grow_old(*_):
    pass
