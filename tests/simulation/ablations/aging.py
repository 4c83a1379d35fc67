"""Ablations for a backup that gets old: its compaction, its healing, and an idle follower."""

from cluster.backup.restore import salvaging
from cluster.backup.writer import cleaning, compacting, healing, working_index
from cluster.backup.writer.cleaning import Cleaner
from cluster.backup.writer.healing import Healer
from tests.simulation.ablations import collect_tests, instead, played
from tests.simulation.ablations.following import run_test, scenarios

aging = collect_tests("tests/simulation/test_backup_aging.py")
healed = collect_tests("tests/simulation/test_backup_healing.py")

_RANDOM = played("aging", one_node=1, transient=0)


@instead(compacting, "needed_until_ms", "I114: ", _RANDOM)
def tombstone_goes_with_its_purge(*_):
    """An old disk may still have a document without a TTL."""
    return 1


@instead(Cleaner, "_compact", "I114: ", _RANDOM)
def compaction_trusts_the_clock_of_its_host(self, original, _):
    """A clock that is ahead finds every document expired."""
    return original(self, 1 << 50)


@instead(
    working_index,
    "_is_other_first_document",
    "a needed tombstone is dropped",
    run_test(aging.test_next_first_document_of_a_key_inherits_no_expiry),
)
def next_first_document_inherits_an_expiry_bound(*_):
    """A key's new generation 0 has no TTL, but its tombstone goes with that of its predecessor."""
    return False


@instead(
    cleaning,
    "is_compaction_due",
    "a line is left",
    run_test(aging.test_backup_returns_to_the_size_of_its_live_data),
)
def backup_is_never_compacted(*_):
    return False


@instead(
    Healer,
    "_require_complete",
    "DID NOT RAISE",
    run_test(healed.test_cluster_that_may_lack_something_changes_no_file, event="node_down"),
)
def healing_trusts_a_part_of_the_cluster(*_):
    """Rule 2."""


@instead(
    healing,
    "_has_seen_last_update",
    "DID NOT RAISE",
    run_test(healed.test_rollback_is_noticed_if_only_the_lost_files_showed_it),
)
def healing_trusts_a_rolled_back_cluster(*_):
    """Rule 3."""
    return True


@instead(
    Cleaner,
    "_scrub_if_due",
    "DID NOT RAISE",
    run_test(healed.test_follower_finds_a_flipped_bit_that_no_update_reads),
)
def follower_reads_no_old_file(*_):
    """Nothing notices a flipped bit until a restore needs the file."""
    yield
    return 0


@instead(
    salvaging,
    "_has_ended",
    "I112: ",
    run_test(scenarios.test_salvage_counts_no_expired_document_as_withheld),
)
def salvage_counts_expired_documents(*_):
    return False
