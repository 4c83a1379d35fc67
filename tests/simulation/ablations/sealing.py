"""Ablations of the rules for sealed rows. The rule on retries has its ablation in ``leveldb``."""

from functools import partial

from kvnode.replica.eraser import Eraser
from kvnode.services.repair import sealing
from kvnode.services.repair.sealing import SealingCheck
from kvnode.storage.keys import HINT_PREFIX
from kvnode.storage.sealing import engine, key_file, key_ring, leftovers
from kvnode.storage.sealing.engine import SealingEngine
from kvnode.storage.sealing.key_file import KeyCensus, KeyFile
from kvnode.storage.sealing.key_ring import KeyRing
from kvnode.storage.sealing.pages import KEYS_PER_PAGE, PAGE_BYTES
from kvnode.storage.sealing.values import KEY_BYTES, reference_to, slot_of
from tests.simulation import key_checks
from tests.simulation.ablations import ablation, collect_tests, instead

crashes = collect_tests("tests/simulation/test_key_file_crashes.py")
faults = collect_tests("tests/simulation/test_key_faults.py")

_LOST, _LEFT = "a live key is lost", "a destroyed key is left"
_CONTENT_LEFT = r"still: \[\('a1', 'r'\)\]"
_MISMATCH = "I49: a1 starts with files that do not match"


def _fault(kind):
    return partial(faults.test_documents_survive_a_fault_and_doctor_names_it, kind)


def _erasure(*, is_killed):
    return partial(faults.test_key_of_an_erased_document_is_destroyed_at_once, 0, is_killed)


def _old_rows(*, is_killed):
    return partial(faults.test_old_rows_are_sealed_and_then_leave_the_files, 0, is_killed)


# The key file -----------------------------------------------------------------------------


@instead(KeyFile, "_write_copy", _LOST, crashes.test_power_cut_at_any_step_loses_no_live_key)
def both_copies_written_at_once(self, copy, contents):
    for number, content in contents.items():
        self._files[copy].write(number * PAGE_BYTES, content)
    if contents and copy == 1:
        for file in self._files:
            file.sync()


_REPEATED = crashes.test_repeated_destruction_spares_the_next_keys_of_the_slots


@instead(key_file, "_fill", _LOST, _REPEATED)
def new_keys_overwrite_used_slots(original, number, keys):
    keys[:] = [bytes(KEY_BYTES)] * KEYS_PER_PAGE
    return original(number, keys)


@instead(KeyFile, "destroy", _LOST, _REPEATED)
def slot_cleared_whatever_key_it_has(self, original, references, before):
    slots = map(slot_of, references)
    return original(self, [reference_to(slot, self.read_key(slot, 0)) for slot in slots], before)


_HALF_DESTROYED = crashes.test_destruction_that_has_reached_one_copy_is_completed_by_a_start


@ablation(_LEFT, _HALF_DESTROYED)
def earlier_generation_of_a_page_wins(patch):
    def earliest(*values, **options):
        return (min if "key" in options else max)(*values, **options)

    patch.setattr(key_file, "max", earliest, raising=False)


@instead(KeyFile, "_replace_stale_copies", _LEFT, _HALF_DESTROYED)
def stale_copy_of_a_page_is_kept(*_):
    pass


_BROKEN = crashes.test_broken_page_keeps_its_keys_until_a_census_rebuilds_it


@instead(KeyFile, "load", _LOST, _BROKEN)
def broken_page_cleared_without_a_census(self, original, dropped_before, **options):
    original(self, dropped_before, **options)
    self._write({number: self._salvage(number, set()) for number in self.broken_pages})


@instead(KeyFile, "_salvage", _LEFT, _BROKEN)
def rebuilt_page_keeps_unused_keys(self, number, _):
    return [self.read_key(number * KEYS_PER_PAGE + index, 0) for index in range(KEYS_PER_PAGE)]


_CENSUS = crashes.test_census_destroys_only_unused_keys_that_are_older


@instead(KeyFile, "destroy_unused", _LEFT, _CENSUS)
def census_destroys_nothing(*_):
    return 0


@instead(KeyFile, "destroy_unused", _LOST, _CENSUS)
def census_destroys_newer_keys(self, original, *arguments):
    self._newer_than_census = KeyCensus(frozenset())
    return original(self, *arguments)


@instead(KeyFile, "load", _MISMATCH, _fault("tables rolled back"))
def key_files_newer_than_the_tables_are_accepted(self, original, dropped_before, **options):
    original(self, dropped_before + 1_000_000, **options)


# The key ring -----------------------------------------------------------------------------


@instead(KeyFile, "_write_copy", "I49: .* is written before its key", _erasure(is_killed=False))
def spare_keys_not_synced(self, copy, contents):
    for number, content in contents.items():
        self._files[copy].write(number * PAGE_BYTES, content)


@instead(KeyRing, "add_rows", "I39: ", _erasure(is_killed=True))
def batch_does_not_list_its_dropped_keys(self, original, batch, dropped):
    original(self, batch, b"")


@instead(KeyRing, "add_rows", "I49: the key of the live row", _erasure(is_killed=False))
def key_destroyed_before_its_batch_is_durable(self, original, batch, dropped):
    self.file.destroy(key_ring._references_in([dropped]), 0)
    original(self, batch, dropped)


@instead(KeyRing, "_destroy_soon", _CONTENT_LEFT, _erasure(is_killed=False))
def dropped_keys_wait_for_an_erasure_pass(_):
    pass


@instead(KeyRing, "__init__", _CONTENT_LEFT, _erasure(is_killed=True))
def start_forgets_the_dropped_keys(self, original, *arguments, **options):
    destroy, KeyFile.destroy = KeyFile.destroy, lambda *_: set()
    try:
        original(self, *arguments, **options)
    finally:
        KeyFile.destroy = destroy


@instead(KeyRing, "add_rows", "doctor reports set", _fault("both files rolled back"))
def batch_does_not_record_the_generation(self, original, *arguments):
    version = self.file.version
    self.file.version = version._replace(generation=0)
    original(self, *arguments)
    self.file.version = version


@ablation("a1 stops", _fault("full, stopped"))
def full_disk_is_an_error_for_the_key_files(patch):
    for module in (key_file, key_ring, leftovers):
        patch.setattr(module, "DISK_FULL_ERRNOS", ())


@instead(
    SealingEngine,
    "fail",
    "the node goes on",
    partial(faults.test_node_stops_if_it_cannot_destroy_keys, 0),
)
def error_of_a_key_file_is_ignored(*_):
    pass


# The engine -------------------------------------------------------------------------------


@ablation(
    "I39: .* in the row b.h",
    partial(faults.test_erasure_covers_a_hint_that_does_not_open, 0),
)
def hints_not_sealed(patch):
    prefixes = engine.SEALED_PREFIXES.replace(HINT_PREFIX, b"")
    # The check of each commit uses the same list, and must not be the only one that notices.
    for module in (engine, key_checks):
        patch.setattr(module, "SEALED_PREFIXES", prefixes)


@instead(SealingEngine, "_prepare_batch", "no rewrite starts", _old_rows(is_killed=False))
def drop_of_an_unsealed_row_not_reported(self, original):
    self.on_unprotected_drop = lambda _: None
    original(self)


@instead(
    SealingEngine,
    "_open",
    "a majority of its replicas do not have it",
    partial(faults.test_document_whose_keys_are_all_lost_is_not_reported_absent, 0),
)
def row_that_does_not_open_is_absent(self, key, stored):
    return self.unseal(key, stored)


@instead(
    Eraser,
    "_drop_unsearchable_rows",
    "I43",
    partial(faults.test_erasure_covers_a_hint_that_does_not_open, 0),
)
async def erasure_skips_a_row_that_does_not_open(_):
    pass


# The pass ---------------------------------------------------------------------------------


@instead(
    SealingCheck,
    "_has_problem",
    "a1 has the broken key page",
    partial(faults.test_one_lost_key_costs_only_a_repair_of_its_record, 0, True),
)
def lost_key_starts_no_pass(self, _):
    return not self._ended_ms


@instead(SealingCheck, "_finish_pass", "no rewrite starts", _old_rows(is_killed=False))
def sealed_rows_stay_in_the_tables_too(self, original, state):
    self._start_rewrite = lambda: None
    original(self, state)


@instead(SealingCheck, "_resume_rewrite", "plaintext is left", _old_rows(is_killed=True))
def start_forgets_the_rewrite(_):
    pass


@instead(
    sealing,
    "seal_and_check",
    _LOST,
    partial(faults.test_census_spares_the_key_of_a_row_that_it_cannot_read, 0),
)
def census_ignores_unreadable_rows(original, *arguments):
    return original(*arguments)._replace(has_gaps=False)


@instead(
    SealingCheck,
    "_start_pass",
    "I49: the key of the live row",
    partial(faults.test_resumed_pass_spares_the_keys_of_the_rows_before_its_start, 0),
)
async def resumed_pass_destroys_keys(self, original, *arguments):
    await original(self, *arguments)
    self._pass.is_complete = True


@instead(SealingCheck, "run_once", "sealing fills a disk", _old_rows(is_killed=False))
async def sealing_ignores_a_low_disk(self, original):
    self._replica.disk_low = False
    return await original(self)


@instead(
    sealing,
    "handle_reported_rows",
    r"still: \[b.h",
    partial(faults.test_lost_hint_is_replaced_by_a_repair_without_waiting_for_a_pass, 0),
)
def lost_row_waits_for_a_pass(replica):
    replica.sealing.lost_rows._keys.clear()
