"""Which regions a command sees, when its file and the nodes disagree."""

from kvnode.topology.settings import NodeSettings
from kvnode.views.members import ClusterView, RegionMembers, build_roster

A1, B1 = (
    NodeSettings(id=f"{region}1", region=region, zone="z1", http_port=at, rpc_port=2, ops_port=3)
    for at, region in enumerate("ab", start=10)
)


def _view(node, *members, ready=True, **fields):
    regions = {member.region: RegionMembers(2, [member.id]) for member in members}
    return ClusterView(node.id, ready, regions, [*members], **fields)


def test_region_that_another_operator_has_added_is_found():
    roster = build_roster([A1], [_view(A1, A1, B1, listed_regions=["a", "b"])])
    assert roster.regions == ("a", "b")
    assert [node.joins for node in roster.current] == [False, True]


def test_region_of_the_file_is_absent_only_if_a_ready_node_lacks_it():
    outside = _view(B1, A1, ready=False)
    assert build_roster([A1, B1], [_view(A1, A1), outside]).current == [A1]
    assert build_roster([A1, B1], [outside]).regions == ("a", "b")


def test_running_node_of_a_region_that_has_left_gets_no_requests():
    views = [_view(A1, A1, B1, ready=False), _view(B1, B1, left_regions=["a"])]
    roster = build_roster([A1, B1], views)
    assert (roster.regions, roster.current, roster.nodes) == (("b",), [B1], (A1, B1))


def test_gone_region_that_the_file_lacks_stays_only_while_it_is_listed():
    for listed, regions in ([], ("a",)), (["a", "b"], ("a", "b")):
        view = _view(A1, A1, B1, gone_regions=["b"], listed_regions=listed)
        assert build_roster([A1], [view]).regions == regions
