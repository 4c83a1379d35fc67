"""A test cluster's claim must cover every port on which its nodes can listen."""

import socket
from unittest.mock import Mock

import pytest

from cluster.planner import plan_cluster
from scripts.stage import cluster as stage
from scripts.stage.cluster import NODES_MAX, ClusterError, claim_ports
from scripts.stage.ports import free_ports

#: Linux's default. Any outgoing connection can take a port from here on.
FIRST_EPHEMERAL_PORT = 32768


def ports_of(tmp_path, base, regions, nodes):
    config = tmp_path / "config.toml"
    config.write_text("[redis]\nenabled = true\n")
    settings = plan_cluster(
        cluster_id="ab" * 16, nodes=nodes, regions=regions, port_base=base, config=config
    )
    return [
        port
        for node in settings.node
        for port in (*node.ports, settings.redis.port(node.http_port))
    ]


def test_no_cluster_listens_on_an_ephemeral_port(tmp_path):
    assert max(ports_of(tmp_path, max(stage._PORT_BASES), 3, NODES_MAX)) < FIRST_EPHEMERAL_PORT


@pytest.mark.parametrize(("regions", "nodes"), [(1, 3), (3, NODES_MAX)])
def test_block_with_a_busy_port_is_not_claimed(tmp_path, monkeypatch, regions, nodes):
    base = stage._PORT_BASES[0]
    monkeypatch.setattr(stage, "_PORT_BASES", [base])
    monkeypatch.setattr(stage, "_listen", lambda port: Mock())
    for busy in ports_of(tmp_path, base, regions, nodes):
        monkeypatch.setattr(stage, "_is_free", busy.__ne__)
        with pytest.raises(ClusterError, match="no block of ports is free"):
            claim_ports(regions, nodes)


def test_free_port_stays_reserved_until_a_server_asks_for_it():
    ports = free_ports(3)
    assert len(set(ports)) == 3
    for port in ports:
        # The kernel applies this same check to each candidate for a socket that binds port 0.
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", port))
        socket.create_server(("127.0.0.1", port)).close()
