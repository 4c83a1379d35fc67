"""Ablations for the closing of a cluster, by the rules of ``closing`` and ``gate``."""

from types import SimpleNamespace

from msgspec.structs import replace

from cluster.backup.nodes.marks import MarkedNodes
from cluster.backup.writer import closing
from kvnode.services.backup.gate import ClientGate
from tests.simulation.ablations import collect_tests, instead, played
from tests.simulation.ablations.following import run_test

tests = collect_tests("tests/simulation/test_closing.py")
_RANDOM = played("following", one_node=0, transient=0)
_CLOSES = "behind its backup"


def _judging_with(change):
    """Return a replacement for ``judge_history`` whose input passes through ``change``."""

    def judge(original, manifest, info, marks, *, has_read_all):
        given = SimpleNamespace(manifest=manifest, marks=marks, has_read_all=has_read_all)
        change(given)
        return original(given.manifest, info, given.marks, has_read_all=given.has_read_all)

    judge.__name__, judge.__doc__ = change.__name__, change.__doc__
    return judge


# cluster.backup.writer.closing


@instead(closing, "lacks_delete", "I115: ", _RANDOM)
async def missing_deletes_close_nothing(*_):
    """Rule 5."""
    return False


@instead(
    MarkedNodes,
    "reserve",
    _CLOSES,
    run_test(tests.test_replaced_replica_with_the_only_copy_of_a_delete_closes_nothing),
)
async def one_node_counts_as_a_majority(self, original, commit, instance):
    """Rule 1."""
    await original(self, commit, instance)
    return True


@instead(closing, "judge_history", _CLOSES, run_test(tests.test_node_that_is_down_closes_nothing))
@_judging_with
def node_that_is_down_is_ignored(given):
    """Rule 1."""
    given.has_read_all = True


@instead(closing, "judge_history", "I116: ", _RANDOM)
@_judging_with
def any_instance_owns_the_backup(given):
    """Rule 2."""
    if state := given.manifest.following:
        given.marks = [replace(mark, instance=state.instance) for mark in given.marks]


@instead(
    closing,
    "judge_history",
    _CLOSES,
    run_test(
        tests.test_backup_that_a_copy_of_the_disks_has_continued_closes_nothing,
        has_other_addresses=False,
    ),
)
@_judging_with
def running_nodes_prove_nothing(given):
    """Rule 3."""
    given.marks = [replace(mark, has_been_current=False) for mark in given.marks]


@instead(closing, "lacks_delete", _CLOSES, run_test(tests.test_lost_creates_close_nothing))
async def any_rollback_closes(*_):
    """Rule 5."""
    return True


# kvnode.services.backup.gate


@instead(
    ClientGate,
    "_is_open",
    "waiting for the follower",
    run_test(tests.test_rolling_restart_needs_no_follower),
)
async def open_peer_ends_no_wait(*_):
    """Rule 4."""
    return False


@instead(
    ClientGate,
    "_inherit_history",
    _CLOSES,
    run_test(tests.test_copy_and_rolling_restart_close_nothing),
)
async def restart_forgets_the_history(*_):
    """Rule 6."""
