"""A node that is cut off serves no deleted document through any interface, with no option given."""

import socket
from contextlib import closing

import pytest

from scripts.stage.balancers import ENVOY, running_balancer
from scripts.stage.cluster import call, redis_config, wait_until
from scripts.stage.proxied import ProxiedCluster
from scripts.stage.proxy import Impairment
from tests.support.clusters import QUICK, routing

pytestmark = [pytest.mark.cluster, pytest.mark.real_starts, pytest.mark.needs("envoy")]
SHORT = {"Stele-Timeout-Ms": "700"}


def redis(address, line):
    host, port = address.rsplit(":", 1)
    with socket.create_connection((host, int(port)), 30) as connection:
        connection.sendall(f"{line}\r\n".encode())
        return connection.recv(1000)


def bulk(url, operation, key, headers=None):
    body = {"operations": [{"op": operation, "key": key}] * 2}
    response = call("POST", f"{url}/documents/_bulk", body, headers or {})
    return response.json["results"][0]["status"] if response.status == 200 else response.status


def test_delete_through_each_interface_holds_for_the_reads_of_all(tmp_path):
    config = QUICK + redis_config(3)
    with closing(ProxiedCluster(tmp_path, 0, config=config, edge=True)) as cluster:
        cluster.start_all()
        with (
            routing(cluster) as service,
            running_balancer(ENVOY, cluster.settings, tmp_path) as balancer,
        ):
            balancer.wait_for(cluster.nodes)
            alone, other = cluster.http_url("a1"), cluster.http_url("a2")
            alone_redis, other_redis, _ = cluster.target().redis["a"]

            def finds(url, key):
                return call("GET", f"{url}/documents?key={key}", headers=SHORT).status == 200

            def delete_at(url, key):
                return call("DELETE", f"{url}/documents?key={key}").status == 204

            readers = {
                "node": lambda key: finds(alone, key),
                "bulk": lambda key: bulk(alone, "get", key, SHORT) == 200,
                "service": lambda key: any(finds(service, key) for _ in range(3)),
                "balancer": lambda key: any(finds(balancer.url, key) for _ in range(3)),
                "redis": lambda key: b"private" in redis(alone_redis, f"GET {key}"),
            }
            deleters = {
                "bulk": lambda key: bulk(other, "delete", key) == 204,
                "service": lambda key: delete_at(service, key),
                "balancer": lambda key: delete_at(balancer.url, key),
                "redis": lambda key: redis(other_redis, f"DEL {key}") in (b":1\r\n", b":0\r\n"),
            }
            for key in deleters:
                headers = {"Idempotency-Key": key}
                created = call("POST", f"{other}/documents?w=3", {"content": "private"}, headers)
                assert created.status == 201
            wait_until(lambda: all(read("bulk") for read in readers.values()))
            for link in cluster.network.links_crossing(["a1"]):
                link.impairments.append(Impairment(blocks=True))
            for key, delete in deleters.items():
                # The balancer may first choose the node that is cut off.
                wait_until(lambda key=key, delete=delete: delete(key))
                assert [name for name, read in readers.items() if read(key)] == [], key
            assert call("GET", f"{alone}/documents?key=bulk&consistency=one").status == 200
