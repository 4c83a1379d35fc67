"""A single request goes to a replica of its document, once the client has learned the routes."""

import json
import time
from contextlib import ExitStack, closing
from types import SimpleNamespace
from urllib.parse import unquote
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from docservice.client.routing import id_low_bits_of_ticket
from docservice.http.wire.routing import RoutingHints
from docservice.operations.tickets import SecretAddress, Ticket, TicketCodec
from kvnode.model.attributes import Home
from kvnode.topology.ids import id_from_idempotency_key, secret_id
from tests.clients.drivers import JavaScriptDriver, needs_node
from tests.clients.proxy import Proxy, Request, response

CLUSTER_ID = bytes(range(16))
CODEC = TicketCodec(b"secret", CLUSTER_ID, "")
TIME = "2026-01-01T00:00:00Z"
#: Has the fields of every successful response.
RESULT = {"content": "", "checksum": "", "status": "waiting", "withdrawn": True}
RESULT |= {"created_at": TIME, "delete_at": None, "expires_at": TIME}


def ticket_and_handle(document_id, region="a"):
    address = SecretAddress(document_id, 2 * 10**12, Home(region, 0))
    return CODEC.format_ticket(Ticket(address, bytes(16), "login")), CODEC.format_handle(address)


class Cluster:
    """Scripted nodes, of which all but one are the replicas of a partition."""

    def __init__(self, proxies, region="a"):
        self.proxies, self.urls, self.misses = proxies, [proxy.url for proxy in proxies], 0
        self.ids_by_ticket, self.region, self.shift = {}, region, 0
        for number, proxy in enumerate(proxies):
            proxy.otherwise = lambda request, number=number: self._respond(number, request)

    def new_secret(self, number):
        document_id = secret_id(10**12, bytes([number]) * 10, number % 8, 8)
        ticket, handle = ticket_and_handle(document_id)
        self.ids_by_ticket |= {ticket: document_id, handle: document_id}
        return ticket, handle

    def _respond(self, number, request):
        if request.target.startswith("/secrets"):
            fields = json.loads(request.body)
            document_id = self.ids_by_ticket[fields.get("ticket") or fields["handle"]]
        else:
            key = unquote(request.target.partition("key=")[2])
            document_id = id_from_idempotency_key(CLUSTER_ID, "", key)
        own = SimpleNamespace(
            serves_partition=lambda at: (at + self.shift) % len(self.urls) != number
        )
        replication = SimpleNamespace(partitions=8)
        settings = SimpleNamespace(cluster_id=CLUSTER_ID.hex(), replication=replication)
        line = RoutingHints(own, settings, time.monotonic).routing_header_line(document_id, "")
        self.misses += bool(line)
        body = json.dumps(RESULT | {"id": str(UUID(bytes=document_id))}).encode()
        reply = response(200, body, {"Stele-Acks": "1/1", "Stele-Region": self.region})
        return reply.replace(b"\r\n", b"\r\n" + line, 1)


@pytest.fixture
def new_cluster(reusing):
    with ExitStack() as stack:
        yield lambda nodes, region="a": Cluster(
            [stack.enter_context(closing(Proxy(reusing))) for _ in range(nodes)], region
        )


CALLS = {
    "take": lambda client, cluster, n: client.secrets(
        "take", cluster.new_secret(n)[0], purpose="login"
    ),
    "status": lambda client, cluster, n: client.secrets("status", cluster.new_secret(n)[1]),
    "withdraw": lambda client, cluster, n: client.secrets("withdraw", cluster.new_secret(n)[1]),
    "put": lambda client, _, n: client.put("text", key=f"key {n}"),
}


def run(call, client, cluster):
    for number in range(24):
        assert not hasattr(call(client, cluster, number), "code")


@given(st.binary(min_size=10, max_size=10), st.from_regex(r"[a-z][a-z-]{0,31}", fullmatch=True))
def test_client_reads_the_partition_from_a_ticket_and_from_a_handle(random, region):
    document_id = secret_id(10**12, random)
    for text in ticket_and_handle(document_id, region):
        assert id_low_bits_of_ticket(text) == int.from_bytes(document_id[-2:])


@given(st.text() | st.from_regex(r"stele_[th]_[0-9A-Za-z]{0,200}", fullmatch=True))
def test_any_text_gives_a_valid_route_or_none(text):
    assert (id_low_bits_of_ticket(text) or 0) in range(2**16)


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_program_with_one_kind_of_call_misses_each_node_at_most_once(driver, new_cluster, call):
    cluster = new_cluster(3)
    driver.connect({"near": cluster.urls})
    run(call, driver, cluster)
    assert cluster.misses <= 3


@pytest.mark.parametrize("call", [CALLS["take"], CALLS["put"]], ids=["take", "put"])
def test_routes_follow_a_layout_change_and_stay_in_the_nearest_region(driver, new_cluster, call):
    near, far = new_cluster(3), new_cluster(1, "b")
    far.ids_by_ticket = near.ids_by_ticket
    driver.connect({"near": near.urls, "far": far.urls})
    run(call, driver, near)
    # One replica of each partition moves.
    near.shift, near.misses = 1, 0
    run(call, driver, near)
    assert near.misses <= 3
    assert far.proxies[0].requests == []


@needs_node
def test_javascript_clients_shuffle_a_region_and_keep_the_order_of_a_list(new_cluster):
    cluster = new_cluster(2)
    for proxy in cluster.proxies:
        proxy.otherwise = Request.forward
    with closing(JavaScriptDriver()) as client:
        for urls, used in ((cluster.urls, [True, False]), ({"a": cluster.urls}, [True, True])):
            for _ in range(40):
                client.connect(urls)
                client.get({"key": "k"})
            assert [bool(proxy.requests) for proxy in cluster.proxies] == used
            for proxy in cluster.proxies:
                proxy.requests.clear()
        for invalid in ({}, {"a": []}, {"a": [17]}):
            assert client.connect(invalid).code == "argument"
