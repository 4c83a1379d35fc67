"""``stele config`` changes a running cluster, and reports only what the nodes confirm."""

import http.client
import json
import re
import socket
from contextlib import closing

import pytest

from cluster.local import balancer
from scripts.stage.cluster import call, redis_config, wait_until
from tests.support.clusters import QUICK, routing

pytestmark = pytest.mark.cluster
SIZE = "documents.content_bytes_max"


def text_of(result):
    return " ".join((result.stdout + result.stderr).split())


def doctor_codes(cluster):
    report = json.loads(cluster.stele("doctor", "-o", "json", exit_code=None).stdout)
    return {finding["code"] for finding in report["findings"] if "settings" in finding["code"]}


def test_size_limit_follows_the_advice_on_open_connections_and_absent_processes(make_cluster):
    cluster = make_cluster(config=QUICK)
    cluster.up()
    cluster.stop("a3")
    address = cluster.http_url("a2").removeprefix("http://")
    with closing(http.client.HTTPConnection(address, timeout=30)) as connection:

        def put(key):
            connection.request("PUT", f"/objects/{key}", b"x" * 6000)
            response = connection.getresponse()
            return response.status, response.read().decode()

        status, problem = put("first")
        assert status == 413
        connection.request("GET", "/objects/first")
        connection.getresponse().read()
        printed = text_of(cluster.stele(*re.search("`stele (.*)`", problem)[1].split()))
        assert "in effect on a1 and a2" in printed.replace("a1, a2", "a1 and a2")
        assert "Not checked: a3" in printed
        assert put("first")[0] == 201

        cluster.start("a3")
        (row,) = json.loads(cluster.stele("config", "get", SIZE, "-o", "json").stdout)["settings"]
        assert (row["value"], row["source"], row["nodes"]) == (10_000, "cluster", cluster.nodes)
        with routing(cluster) as url:
            assert call("POST", f"{url}/documents", {"content": "x" * 6000}).status == 201
        rejected = cluster.stele("config", "set", SIZE, "7", exit_code=2)
        assert "Nothing was changed" in text_of(rejected)
        cluster.stele("config", "unset", SIZE)
        assert put("second")[0] == 413

    assert "restart --all" in text_of(cluster.stele("config", "set", "gossip.interval_s", "0.3"))
    assert doctor_codes(cluster) == {"settings-restart", "settings-overridden"}


def test_redis_port_opens_when_it_is_free_and_closes_again(make_cluster, monkeypatch):
    cluster = make_cluster(nodes=1, config=QUICK + redis_config(1).replace("true", "false"))
    cluster.up()
    settings = cluster.var.settings()
    address = "127.0.0.1", settings.node[0].http_port + settings.redis.port_offset
    with socket.create_server(address), monkeypatch.context() as patch:
        patch.setattr("cluster.admin.settings._SPREAD_TIMEOUT_S", 0)
        failed = cluster.stele("config", "set", "redis.enabled", "true", exit_code=1)
        assert "is not in effect on a1" in text_of(failed)
        cluster.stele("restart", "a1")
        assert doctor_codes(cluster) == {"settings-failed"}
    wait_until(lambda: not doctor_codes(cluster))
    with socket.create_connection(address, 30) as client, client.makefile("rb") as replies:
        command = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$500000\r\n%b\r\n" % bytes(500_000)
        client.sendall(command)
        cluster.stele(*re.search("`stele (.*)`", replies.readline().decode())[1].split())
        client.sendall(command)
        assert replies.readline() == b"+OK\r\n"
        cluster.stele("config", "set", "redis.enabled", "false")
        assert replies.readline() == b""
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(address, 30)


@pytest.mark.needs("envoy")
def test_load_balancer_stops_repeating_puts_before_keys_can_be_reused(make_cluster, monkeypatch):
    cluster = make_cluster(nodes=1, config=QUICK, edge=True)
    cluster.up()
    key, pids, seen = "documents.reuse_deleted_keys", cluster.running(), []
    planned = cluster.stele("edge", "config", "--set", f"{key}=true").stdout
    assert cluster.stele("edge", "config").stdout != planned

    def has_reloaded(*arguments, original=balancer.has_reloaded, **options):
        if result := original(*arguments, **options):
            seen.append((cluster.view("a1", "settings")["settings"][key]["value"], options))
        return result

    monkeypatch.setattr(balancer, "has_reloaded", has_reloaded)
    cluster.stele("config", "set", key, "true")
    assert cluster.stele("edge", "config").stdout == planned
    cluster.stele("config", "unset", key)
    assert seen == [(False, {"is_drained": True}), (False, {"is_drained": False})]
    assert cluster.running() == pids

    call("POST", f"{cluster.ops_url('a1')}/admin/settings", {"set": {"http.cors_origins": ["*"]}})
    assert doctor_codes(cluster) == {"edge-settings"}
    cluster.stele("restart", "edge")
    assert doctor_codes(cluster) == set()
    response = call("GET", f"http://127.0.0.1:{cluster.edge_port}/objects/absent")
    assert "*" in response.headers.values()
