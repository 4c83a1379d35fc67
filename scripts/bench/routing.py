"""Measures what routing saves on twelve saturated nodes, and how their cost compares with three.

One Python process cannot saturate the nodes, so the load generator stands in for many clients. It
chooses a request's node with the client's own code, from the nodes' Stele-Routing headers.
"""

import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from itertools import count, cycle
from pathlib import Path
from random import Random
from secrets import token_hex
from statistics import median
from typing import Final

from docservice.client.routing import Routing, id_low_bits_of_ticket, parse_routing
from scripts.bench.clusters import Stele
from scripts.bench.load import Endpoint, LoadError, fetch, high_priority, priority_note
from scripts.bench.requests import Request, contents, http, json_body, read, succeeds
from scripts.bench.results import Line, Table, machine
from scripts.bench.rounds import Lane, interleave, measure_idle, ratio
from scripts.bench.secrets.clients import CODE_TTL_S
from scripts.bench.secrets.stele import store_secret, take_secret
from scripts.bench.servers import Servers, Work, fill

SMALL, ANY_NODE, ROUTED = "3 nodes", "12, any node", "12, routed"
_ROUNDS: Final = 7
_REQUESTS: Final = 2_000
_DOCUMENTS: Final = 20_000
_CONNECTIONS_PER_NODE: Final = 33
_ROUTING_HEADER: Final = re.compile(rb"\r\nStele-Routing: ([^\r]+)")


class _Requests:
    """The endless streams of requests to one cluster. Without routes, any node gets them."""

    def __init__(self, ids: Sequence[str], texts: Sequence[str], routes: Sequence[Routing]) -> None:
        self._ids, self._texts, self._routes, self._random = ids, texts, routes, Random(1)

    def reads(self) -> Iterator[Request]:
        for document_id in cycle(self._random.sample(self._ids, len(self._ids))):
            yield self._to_replica(read(document_id), int(document_id[-4:], 16))

    def puts(self) -> Iterator[Request]:
        prefix = token_hex(8)
        for number, text in zip(count(), cycle(self._texts)):
            key, headers = f"{prefix}-{number}", [f"Request-Nonce: {token_hex(16)}", "Stele-TTL: 0"]
            put = Request(http("PUT", f"/objects/{key}", text.encode(), headers=headers), succeeds)
            yield self._to_replica(put, self._routes and self._routes[0].id_low_bits_of_key(key))

    def logins(self) -> Iterator[Request]:
        """Yield creates of secrets, each followed by the take of one from an earlier burst."""
        waiting = deque[bytes]()

        def note(received: bytes) -> bool | None:
            if has_succeeded := succeeds(received):
                waiting.append(received)
            return has_succeeded

        for number in count():
            # A node gives a new secret an id in one of its own partitions.
            create = store_secret(f"user-{number}", CODE_TTL_S, "")
            yield create._replace(judge=note, server=number % max(len(self._routes), 1))
            if waiting:
                ticket = json_body(stored := waiting.popleft())["ticket"]
                yield self._to_replica(take_secret(stored, ""), id_low_bits_of_ticket(ticket))

    def _to_replica(self, request: Request, id_low_bits: object) -> Request:
        if not self._routes:
            return request
        assert isinstance(id_low_bits, int)
        replicas = [at for at, routing in enumerate(self._routes) if routing.owns(id_low_bits)]
        return request._replace(server=self._random.choice(replicas))


#: Each operation's stream, and its number of requests.
_OPERATIONS: Final[dict[str, tuple[Callable[[_Requests], Iterator[Request]], int]]] = {
    "read": (_Requests.reads, 1),
    "put": (_Requests.puts, 1),
    "login": (_Requests.logins, 2),
}


async def measure_routing(directory: Path, documents: int | None) -> Table:
    """Measure each operation in all three ways, in the same rounds. Raises ClusterError."""
    notes, texts = list(machine(directory)), list(contents(documents or _DOCUMENTS, Random(1)))
    with ExitStack() as running:
        (few, few_nodes, few_ids), (many, many_nodes, many_ids) = [
            await _start(directory, size, texts, running) for size in (3, 12)
        ]
        routes = [await _learn_routes(node, many_ids) for node in many_nodes]
        ways = {
            SMALL: (few, few_nodes, _Requests(few_ids, texts, ())),
            ANY_NODE: (many, many_nodes, _Requests(many_ids, texts, ())),
            ROUTED: (many, many_nodes, _Requests(many_ids, texts, routes)),
        }
        await measure_idle([[few], [many]])
        lines = []
        for operation, (stream, request_count) in _OPERATIONS.items():
            lanes = []
            for way, (servers, nodes, requests) in ways.items():
                work = Work(nodes, stream(requests), connections=_CONNECTIONS_PER_NODE)
                lanes.append(Lane(way, servers, work._replace(is_routed=way == ROUTED)))
            with high_priority():
                await interleave(lanes, _ROUNDS, _REQUESTS)
            lines.append(_line(operation, request_count, lanes))
    method = (
        "Microseconds of CPU time per operation, summed over all nodes, minus their idle use. A "
        "ratio is the median of the ratios within a round, ± its standard error.",
        f"{_CONNECTIONS_PER_NODE} connections per node, and no TLS. A read has R=1, and a login is "
        f"a secret's create and its take. {priority_note()}",
    )
    return Table("routing", lines, [*method, *notes])


async def _start(
    directory: Path, size: int, texts: Sequence[str], running: ExitStack
) -> tuple[Servers, list[Endpoint], list[str]]:
    cluster = running.enter_context(closing(Stele(directory / str(size), nodes=size)))
    cluster.up()
    servers, nodes = cluster.serving()
    # Bulk requests to all nodes of a large cluster would time out on a small machine.
    return servers, nodes, await fill(nodes[:1], texts)


async def _learn_routes(node: Endpoint, ids: Sequence[str]) -> Routing:
    for document_id in ids:
        found = _ROUTING_HEADER.search(await fetch(node, read(document_id)))
        if found and (routing := parse_routing(found[1].decode())):
            return routing
    raise LoadError(f"the node on port {node.port} has sent no Stele-Routing header.")


def _line(operation: str, request_count: int, lanes: Sequence[Lane]) -> Line:
    small, any_node, routed = (lane.cpu_us for lane in lanes)
    return {
        "": operation,
        "rounds": len(small),
        **{lane.name: request_count * median(lane.cpu_us) for lane in lanes},
        "any node, to 3": str(ratio(any_node, small)),
        "routed, to 3": str(ratio(routed, small)),
    }
