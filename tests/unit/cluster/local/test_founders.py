"""A host remembers that its founder has started, so that an empty disk is not a new cluster."""

from msgspec.structs import replace

from cluster.local.founders import FounderStarts
from tests.simulation.cluster import settings_of

GROWING = settings_of(1, copies=1, spares=1)


def test_founder_is_recorded_only_for_its_own_cluster(tmp_path):
    starts = FounderStarts(tmp_path / "a1.stele", GROWING, ["a1"])
    assert starts.recorded() == []
    starts.record()
    assert FounderStarts(tmp_path / "a1.stele", GROWING, ["a1"]).recorded() == ["a1"]
    other = replace(GROWING, cluster_id="f" * 32)
    assert FounderStarts(tmp_path / "a1.stele", other, ["a1"]).recorded() == []


def test_nodes_that_need_a_peer_to_serve_are_not_recorded(tmp_path):
    FounderStarts(tmp_path / "a2.stele", GROWING, ["a2"]).record()
    FounderStarts(tmp_path / "a1.stele", settings_of(3), ["a1"]).record()
    assert list(tmp_path.iterdir()) == []
