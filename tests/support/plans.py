"""Planned clusters: settings for regions of any size, and three example hosts."""

from cluster.secure.plan import parse_host_spec
from kvnode.topology.settings import ClusterSettings, EdgeSettings, HttpSettings, NodeSettings

ID, SECRET = "ab" * 16, "cd" * 32
THREE = [parse_host_spec(f"a{number}=10.0.0.{number}") for number in (1, 2, 3)]


def planned(regions, http=None):
    """Return settings with these node counts per region, and the ports that ``make up`` uses."""
    nodes = [
        NodeSettings(
            id=f"{region}{number}",
            region=region,
            zone=f"z{number}",
            http_port=8000 + 100 * place + number,
            rpc_port=9000 + 100 * place + number,
            ops_port=10_000 + 100 * place + number,
        )
        for place, (region, count) in enumerate(regions.items(), start=1)
        for number in range(1, count + 1)
    ]
    ports = EdgeSettings(port=8080, admin_port=10_080)
    return ClusterSettings(
        cluster_id="0" * 32, edge=ports, http=http or HttpSettings(), node=tuple(nodes)
    )
