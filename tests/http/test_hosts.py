"""The Host check, which keeps a web page from reaching a cluster through DNS rebinding."""

from contextlib import nullcontext

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.planner import plan_cluster
from kvnode.config.clusterfile import override_settings
from kvnode.errors import ConfigError
from kvnode.security.hosts import document_api_hosts, operations_port_hosts
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.settings import HttpSettings
from tests.support.http import bearer, one_loop, request, serving, without_core

NEW = plan_cluster(cluster_id="ab" * 16, nodes=3, regions=1, port_base=8000, config=None)
BODY = b'{"content": "x"}'
TRACED = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"

labels = st.from_regex(r"[a-z0-9-]{1,8}", fullmatch=True) | st.sampled_from(
    ["localhost", "127.0.0.1", "stele.example.com"]
)
ports = st.sampled_from(["", ":", ":80", ":65535"])


def hosts_of(**tables):
    return document_api_hosts(override_settings(NEW, tables, "test"))


def with_host(raw, host):
    return raw.replace(b"Host: stele", b"Host: " + host.encode("latin-1"))


@given(st.lists(labels, min_size=1, max_size=3), st.sampled_from(["org", "io", "org."]), ports)
def test_new_cluster_rejects_every_name_that_a_site_could_register(parts, domain, port):
    allowed = hosts_of(http={"allowed_hosts": ["stele.example.com"]})
    for hosts in (document_api_hosts(NEW), allowed):
        assert not hosts.allows(".".join([*parts, domain]) + port)


@given(st.ip_addresses(), ports)
def test_every_ip_address_is_allowed(address, port):
    host = f"[{address}]" if address.version == 6 else str(address)
    assert document_api_hosts(NEW).allows(host + port)


@pytest.mark.parametrize("host", ["", "localhost", "LocalHost.:1", "app.localhost", "my_stele:80"])
def test_local_names_are_allowed(host):
    assert document_api_hosts(NEW).allows(host)


@pytest.mark.parametrize("host", ["[", ":80", ".", "io.", "a@localhost", "localhost:x", "é", "a b"])
def test_malformed_host_is_rejected(host):
    assert not document_api_hosts(NEW).allows(host)


def test_names_in_the_cluster_file_are_allowed_in_any_case():
    nodes = [
        {"id": f"a{n}", "region": "a", "zone": "z", "host": f"N{n}.example.com"}
        | {"http_port": 1, "rpc_port": 2, "ops_port": 3}
        for n in range(3)
    ]
    hosts = hosts_of(
        insecure=True,
        node=nodes,
        edge={"host": "lb.example.com"},
        http={"allowed_hosts": ["Api.example.com"]},
    )
    for host in ("n1.example.com:8000", "LB.example.com", "api.example.com.:443"):
        assert hosts.allows(host)
    assert not hosts.allows("www.api.example.com")


@pytest.mark.parametrize("name", ["http://a.example", "a.example:80", "*.example", "", "é.example"])
def test_setting_rejects_a_value_that_could_never_match(name):
    with pytest.raises(ConfigError, match="a host name without a port"):
        hosts_of(http={"allowed_hosts": [name]})


@pytest.mark.parametrize("insecure", [False, True])
def test_operations_port_accepts_listed_names_but_no_wildcard(insecure):
    tables = {"insecure": insecure, "http": {"allowed_hosts": ["*", "ops.example"]}}
    hosts = operations_port_hosts(override_settings(NEW, tables, "test"), "127.0.0.1")
    assert hosts.allows("ops.example:10101")
    assert not hosts.allows("page.example")
    assert not hosts.allows("*")
    assert hosts.allows("192.0.2.1") == insecure


def test_cluster_file_without_a_list_accepts_no_foreign_name():
    """Regression: files of early releases lack the key, and were open to DNS rebinding."""
    assert not hosts_of().allows("attacker.example")
    assert hosts_of().allows("localhost")


@one_loop
@pytest.mark.parametrize("core", [nullcontext, without_core])
async def test_foreign_host_is_rejected_on_every_route_and_has_no_effect(core):
    with core():
        async with serving() as served:
            created = await served.call("POST", "/documents", BODY, Idempotency_Key="k")
            path = created.headers["location"]
            requests = [
                *(request("GET", path + query) for query in ("", "?r=2", "?r=3")),
                *(request("GET", page) for page in ("/documents?key=k", "/objects/k", "/docs")),
                request("GET", path, traceparent=TRACED),
                request("POST", "/documents", BODY),
                request("POST", "/documents", BODY, traceparent=TRACED),
                request("POST", "/documents/_bulk", b'{"operations": []}'),
                request("PUT", "/objects/new", b"x"),
                request("POST", "/documents/take?key=k"),
                request("DELETE", path + "?erase=true"),
            ]
            records = dict(served.store.records)
            async with await served.connect() as wire:
                # An earlier request on the connection, as from a proxy, does not admit later ones.
                assert (await wire.ask(requests[0])).status == 200
                for raw in requests:
                    problem = (await wire.ask(with_host(raw, "page.example:80"))).problem
                    assert (problem.status, problem.code) == (403, "host-not-allowed"), raw
                    assert "'page.example'" in problem.detail
                    assert "allowed_hosts" in problem.detail
                assert served.store.records == records
                for raw in requests:
                    assert (await wire.ask(raw)).status < 300, raw
            assert (await served.ask(with_host(requests[0], "\xff"))).problem.status == 403
            assert (await served.ask(b"OPTIONS / HTTP/1.0\r\n\r\n")).status == 200


@one_loop
async def test_any_host_is_served_with_a_wildcard():
    async with serving(http=HttpSettings(allowed_hosts=("*",))) as served:
        assert (await served.call("POST", "/documents", BODY)).status == 201


@one_loop
async def test_secure_cluster_does_not_check_the_host():
    async with serving(http=HttpSettings(allowed_hosts=()), book=ClusterRegistry()) as served:
        assert (await served.call("POST", "/documents", BODY, **bearer())).status == 201


@pytest.mark.parametrize("name", ["host.docker.internal", "host.containers.internal"])
def test_container_may_name_its_host(name):
    allowed = document_api_hosts(NEW)
    assert allowed.allows(f"{name}:8080")
    assert not any(map(allowed.allows, [f"{name}.example", f"my{name}", "wiki.internal"]))
