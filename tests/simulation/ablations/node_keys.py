"""Ablations of the rules for node keys."""

import re
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from cluster.audit import search
from kvnode.config import validation
from kvnode.node import Node
from kvnode.replica import old_databases
from kvnode.services.repair.wrapping import Wrapping
from kvnode.storage.database import create_database
from kvnode.storage.directory import DatabaseDirectory
from kvnode.storage.identity import read_format_version
from kvnode.storage.sealing import engine, key_file, key_ring
from kvnode.storage.sealing.engine import SealingEngine
from kvnode.storage.sealing.key_file import KeyFile
from kvnode.storage.sealing.node_keys import NodeKeys
from kvnode.topology.formats import WRAPPING_FORMAT
from tests.contract.databases import put_sealed
from tests.simulation.ablations import ablation, collect_tests, instead, played

tests = collect_tests("tests/simulation/test_node_keys.py")
lists = collect_tests("tests/unit/kvnode/config/test_key_list.py")
recovery = collect_tests("tests/contract/test_old_databases.py")

_WRONG_LIST = tests.test_node_with_a_wrong_list_names_the_key_and_changes_nothing
_LARGE_BATCHES = partial(
    tests.test_batch_uses_the_reserved_slots_and_a_larger_one_waits_for_space, 0
)
_UPGRADE = partial(tests.test_wrapping_starts_as_soon_as_the_upgrade_is_finalized, 0)


# A start needs every key ------------------------------------------------------------------


@instead(key_file, "require_keys", "I93: a1 lacks a key", partial(_WRONG_LIST, False, True))
def files_compared_without_their_node_key(*_):
    pass


@instead(
    DatabaseDirectory,
    "require_node_keys",
    "I93: .* changes its files",
    partial(_WRONG_LIST, True, False),
)
def leveldb_opened_before_the_node_keys_are_checked(*_):
    pass


@instead(
    SealingEngine,
    "_load_keys",
    "a2 cannot start",
    partial(tests.test_node_leaves_its_own_key_off_the_disk_of_another_node, False),
)
def pages_wrapped_before_the_owner_is_checked(self, original, **options):
    original(self, **options | {"owner": None})


# When a key is unused ---------------------------------------------------------------------


@instead(
    KeyFile,
    "usage",
    "I94: .* but a page has it",
    partial(tests.test_key_stays_needed_while_one_copy_cannot_be_written, 0),
)
def key_unused_once_one_copy_has_a_newer_one(self, original):
    self._unequal_pages.clear()
    return original(self)


@instead(Wrapping, "_check_usage", "I94: ", played("wrapping", own_keys=1))
async def key_unused_once_its_pass_has_started(self, original):
    usage = await original(self)
    self._usage = usage._replace(page_counts={})
    return usage


@ablation("I94: .* opens a row", partial(tests.test_key_stays_needed_while_a_page_is_broken, 0))
def key_unused_although_a_page_is_broken(patch):
    patch.setattr(KeyFile, "unusable_pages", frozenset())
    usage = KeyFile.usage

    def without_broken_pages(self):
        found = usage(self)
        outdated = [number for number in found.outdated_pages if number not in self.broken_pages]
        counts = found.page_counts if outdated else {self.keys[0].id: 1}
        return found._replace(page_counts=counts, outdated_pages=outdated)

    patch.setattr(KeyFile, "usage", without_broken_pages)


@instead(
    Wrapping,
    "status",
    "I94: .* set aside",
    partial(tests.test_key_stays_needed_while_a_database_that_is_set_aside_has_it, True),
)
def key_unused_although_an_old_database_needs_it(self, original):
    self._old_databases = {}
    return original(self)


# A list that fails ------------------------------------------------------------------------


@instead(
    Wrapping,
    "_follow_list",
    "the node has changed its key",
    partial(tests.test_node_keeps_serving_while_its_list_is_unreadable, 0),
)
async def unreadable_list_counts_as_empty(self, original):
    await original(self)
    if self._list_problem:
        keys = self._engine.node_keys
        self._engine.use_node_keys(keys.with_own((), keys.all))


@instead(
    Wrapping,
    "_follow_list",
    "the node has adopted the wrong list",
    partial(tests.test_node_starts_with_the_right_list_after_it_has_run_with_a_wrong_one, 0),
)
async def wrong_list_adopted_without_a_confirmation(self, original):
    self._is_confirmed = True
    await original(self)


@instead(
    NodeKeys,
    "with_own",
    "cannot rewrap",
    partial(tests.test_node_keeps_a_key_that_is_removed_too_early_until_its_pass_has_ended, 0),
)
def key_forgotten_when_it_leaves_the_list(self, original, own, retained):
    return original(self, own, ())


# Where keys must not be, and where they must -----------------------------------------------


def _in_a_directory(test):
    def check():
        with TemporaryDirectory() as directory:
            test(Path(directory))

    return check


@ablation("a key is accepted as a path", lists.test_the_setting_cannot_put_a_key_into_a_node_file)
def node_file_may_contain_a_key(patch):
    patch.setattr(validation, "_NODE_KEY_PATTERN", re.compile("(?!)"))


def _audit_wrapped_directory(directory):
    create_database(directory, {})
    put_sealed(directory, {b"hint": b"content"}, NodeKeys(b"s" * 32))
    result = search.audit(directory, lambda piece: [True] * (b"content" in piece), 7)
    assert result.not_checked, "an audit without keys is complete"


@instead(
    search, "_check_node_keys", "an audit without keys", _in_a_directory(_audit_wrapped_directory)
)
def audit_ignores_missing_node_keys(*_):
    return set()


def _recover_wrapped_database(directory):
    with pytest.MonkeyPatch.context() as patch:
        recovery.test_a_wrapped_database_is_recovered_only_with_its_key_and_stays_wrapped(
            directory, patch
        )


@ablation("DID NOT RAISE", _in_a_directory(_recover_wrapped_database))
def recovery_ignores_missing_node_keys(patch):
    patch.setattr(old_databases, "require_node_keys", lambda *_: None)
    patch.setattr(engine, "require_keys", lambda *_: None)


# Full disks -------------------------------------------------------------------------------


@instead(
    SealingEngine,
    "_seal_and_write",
    "I95: ",
    _LARGE_BATCHES,
)
def rows_written_unsealed_on_a_full_disk(self, original):
    if self.is_short_of_keys:
        self._keys_to_seal = []
    original(self)


@instead(KeyFile, "generate", "no slots were reserved", _LARGE_BATCHES)
def no_slots_reserved_for_deletes(self, original, count, *_):
    return original(self, count)


@instead(
    Node,
    "_update_disk_low",
    "creates have used the keys",
    partial(tests.test_creates_stop_before_the_key_files_are_full_and_resume_with_space, 0),
)
def creates_may_use_the_reserved_slots(self):
    self.replica.disk_low = self.disk.is_low_on_space


@instead(
    key_ring,
    "free_leftover_slots",
    "I98",
    partial(tests.test_documents_can_be_removed_from_full_disks_even_after_crashes, 0, 5),
)
def crashes_use_up_the_reserved_slots(*_):
    return False


# The format -------------------------------------------------------------------------------


@instead(SealingEngine, "_allows_wrapping", "I96: ", _UPGRADE)
def pages_wrapped_in_any_format(_):
    return True


@instead(SealingEngine, "_allows_wrapping", "I96: ", _UPGRADE)
def pages_wrapped_before_the_format_is_durable(self):
    return read_format_version(self) >= WRAPPING_FORMAT
