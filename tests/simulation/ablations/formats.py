"""Ablations of the migration on opening, and of the rejection of peers that are too old."""

from functools import partial

from kvnode.client import ClusterClient
from kvnode.rpc import transport
from kvnode.storage import opening
from kvnode.topology.formats import OLDEST_FORMAT
from tests.simulation.ablations import ablation, collect_tests, instead
from tests.simulation.cluster import DOCS

tests = collect_tests("tests/simulation/test_upgrade.py")

_STOPPED = partial(tests.test_stopped_cluster_is_migrated_despite_a_power_cut, 0, 5, 0.2)


@ablation("the database has kept format 5", _STOPPED)
def older_database_served(patch):
    """A node writes today's rows into a database that an older release would still open."""
    patch.setattr(opening, "OLDEST_SERVED_FORMAT", OLDEST_FORMAT)


@instead(
    ClusterClient,
    "_announce_cluster_format",
    "a disk lacks format 8",
    partial(tests.test_first_upgraded_process_raises_the_format_of_its_peers, 0, DOCS),
)
def document_service_announces_no_format(self, node):
    """Nodes of release 0.9 that have an older format would reject its records."""


@ablation(
    "the old service was not rejected",
    partial(tests.test_document_service_before_0_9_is_rejected_with_the_remedy, 0),
)
def format_8_is_enough_for_a_peer(patch):
    """Releases 0.6 to 0.8 have that format too, but lack operations that this one sends."""
    patch.setattr(transport, "OLDEST_PEER_FEATURE", "format8")
