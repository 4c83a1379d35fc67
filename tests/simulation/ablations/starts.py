"""Ablations for the start of a host with its backup."""

from functools import partial

from cluster.backup.restore import decision, start, takeover
from cluster.backup.writer import lineage
from cluster.backup.writer.following import Follower
from kvnode.services.repair.ledger import RepairLedger
from tests.simulation.ablations import ablation, collect_tests, instead
from tests.simulation.following.disasters import Disaster

_SCENARIOS = collect_tests("tests/simulation/test_following.py")


def _meet(*disks_and_delay, **circumstances):
    test = _SCENARIOS.test_one_host_serves_after_a_disaster_and_no_erased_person
    return partial(test, 0, Disaster(*disks_and_delay, **circumstances), [])


@instead(decision, "_decide_after_rollback", "I109: ", _meet())
def rolled_back_host_serves(*_):
    """A start does not catch up with the backup."""
    return decision.Decision(decision.Action.SERVE)


@instead(decision, "judge_host", "I109: ", _meet("empty", "old", 45))
def replaced_host_catches_up(*_):
    """A start ignores the id of the writer."""
    return lineage.Standing.ROLLED_BACK


@instead(Follower, "_is_outdated", "I109: ", _meet(is_unreachable=True))
def host_keeps_serving_once_its_target_is_back(*_):
    """Only a start checks the backup."""


@instead(takeover, "wait_for_silence", "I1(09|20): ", _meet("old", "old", 45))
def restore_does_not_wait_for_a_live_host(*_):
    """The restore claims the backup before the follower has responded to the knock."""


@ablation("I120: ", _meet("old", "empty", 45, fails_a_write=True))
def one_failed_write_skips_the_check_for_a_live_host(patch):
    patch.setattr(takeover, "_WRITE_ATTEMPTS", 1)


@instead(start._Start, "_keep_refusing", "I120: ", _meet("old", "empty", 45))
def refused_restore_waits_for_a_reboot(*_):
    """Each retry checks for a live host again."""


@instead(start._Start, "_keep_refusing", "I120: ", _meet("old", "old", 45))
def old_machine_waits_for_a_reboot(*_):
    """A copy of the directory keeps trying to catch up."""


@instead(lineage, "_has_left", "I121: .* has left", _meet(is_intended=True))
def host_catches_up_with_the_backup_that_it_left(*_):
    return False


@instead(RepairLedger, "_unfence", "I122: ", _meet("corrupt"))
def lone_node_stays_on_probation(self, original, partition):
    original(self, partition)
    self._states.probation.start(partition)


@instead(lineage, "_has_left", "I121: .* moved to", _meet(is_intended=True))
def disk_from_before_a_move_counts_as_having_left(state, _, followed_id):
    """The list of earlier backups is ignored."""
    return followed_id not in ("", state.id)
