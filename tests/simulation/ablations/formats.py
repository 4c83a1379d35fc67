"""Ablations of the safeguards that keep this release out of a cluster with an older format."""

from functools import partial

from kvnode.rpc.format_check import FormatCheck
from kvnode.storage import identity
from kvnode.topology.formats import OLDEST_FORMAT
from tests.simulation.ablations import ablation, collect_tests, first_failing, instead

tests = collect_tests("tests/simulation/test_format_check.py")


_OLD_DATABASE = first_failing(tests.test_node_rejects_an_older_database_and_leaves_it_unchanged)
_STOPPED = first_failing(
    partial(tests.test_stopped_cluster_is_never_assumed_to_be_finalized, kind="unused database")
)
_FOUNDER = first_failing(tests.test_node_alone_in_its_file_does_not_start_if_unknown_nodes_call)


@ablation("changed an older database", _OLD_DATABASE)
def older_database_served(patch):
    """A node starts on a database of any format."""
    patch.setattr(identity, "OLDEST_SERVED_FORMAT", OLDEST_FORMAT)


@instead(FormatCheck, "_all_responded", "the process starts", _STOPPED)
def stopped_nodes_count_as_unused(self, formats):
    """A node with an empty disk starts a new cluster while the older one is stopped."""
    return True


@instead(FormatCheck, "_on_refused", "the founder starts", _FOUNDER)
def unknown_callers_ignored(self, peer, reason):
    """A founder with an empty disk takes its file for the complete cluster."""
