"""Rings for tests: small ones given as the owners of each partition, and random candidates."""

from hypothesis import strategies as st

from kvnode.topology.ids import NodeId
from kvnode.topology.layout import Layout, RebalancePhase
from kvnode.topology.rings import Rings
from kvnode.topology.settings import NodeSettings

weights = st.sampled_from([0.5, 1.0, 1.0, 2.0, 3.0])


def member(name, region="a", zone="z1", number=1, **more):
    """A member of a region that listens nowhere."""
    ports = dict.fromkeys(("http_port", "rpc_port", "ops_port"), number)
    return NodeSettings(id=name, region=region, zone=zone, **ports, **more)


def candidate(name, zone, host, weight=1.0):
    """Return a member with the attributes that ``claim`` uses."""
    return member(name, zone=zone, host=host, weight=weight)


def rings_with(owners):
    """The rings of these regions. Their members are exactly the owners."""
    layouts = []
    region_of = {}
    for region, by_partition in owners.items():
        nodes = dict.fromkeys(node for own in by_partition for node in own)
        members = tuple(member(node, region) for node in nodes)
        held = tuple(by_partition)
        copies = max(map(len, held))
        layouts.append(Layout(region, 1, RebalancePhase.STABLE, copies, members, held, held, held))
        region_of |= dict.fromkeys(nodes, region)
    return Rings(layouts, region_of)


@st.composite
def candidates_of_a_region(draw, nodes_max=9):
    """Generate nodes in up to four zones, sometimes with several on one host."""
    names = draw(st.permutations([NodeId(f"n{i}") for i in range(nodes_max)]))
    return [
        candidate(node, f"z{draw(st.integers(0, 3))}", f"h{draw(st.integers(0, 2))}", draw(weights))
        for node in names[: draw(st.integers(1, nodes_max))]
    ]
