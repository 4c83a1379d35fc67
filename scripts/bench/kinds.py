"""The kinds of request that real clients send, and the cluster that each kind is sent to.

Each kind differs from its baseline in one respect, so their ratio shows what that difference costs.
"""

from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from functools import partial
from itertools import cycle
from random import Random
from typing import Final, NamedTuple
from uuid import UUID

from scripts.bench.requests import Material, Request, http, is_text, succeeds
from scripts.stage.balancers import ENVOY, HAPROXY

#: The key of a loaded document is this prefix followed by its number.
KEY_PREFIX: Final = "document-"
TOKENS: Final = 2_000
ORIGIN: Final = "https://app.example.com"
ATTRIBUTES: Final = {"media_type": "text/markdown"}

#: The headers that Node.js 20 adds to ``fetch(url)``.
_FETCH: Final = (
    "connection: keep-alive",
    "accept: */*",
    "accept-language: *",
    "sec-fetch-mode: cors",
    "user-agent: node",
    "accept-encoding: gzip, deflate",
)
#: The headers that Chrome adds to a same-origin ``fetch(url)`` on a site that sets cookies.
_BROWSER: Final = (
    "Connection: keep-alive",
    'sec-ch-ua-platform: "Linux"',
    (
        "User-Agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) "
        "Chrome/140.0.0.0 Safari/537.36"
    ),
    'sec-ch-ua: "Chromium";v="140", "Not=A?Brand";v="24", "Google Chrome";v="140"',
    "sec-ch-ua-mobile: ?0",
    "Accept: */*",
    "Sec-Fetch-Site: same-origin",
    "Sec-Fetch-Mode: cors",
    "Sec-Fetch-Dest: empty",
    f"Referer: {ORIGIN}/orders",
    "Accept-Encoding: gzip, deflate, br, zstd",
    "Accept-Language: en-US,en;q=0.9",
    "Cookie: theme=dark; visitor=6f1c0b52e97d4a38b5d2c4e07a91f3d6",
)


class Setup(Enum):
    """A configuration of the cluster. All have three nodes per region."""

    ONE_REGION = auto()
    #: Every loaded document has ATTRIBUTES.
    MEDIA_TYPE = auto()
    CORS = auto()
    SECURE = auto()
    #: Two regions behind Envoy, as ``make up`` starts them.
    DEFAULT = auto()


#: Returns the header lines of one request.
_Headers = Callable[[Random], Sequence[str]]


def _no_headers(_: Random) -> Sequence[str]:
    return ()


def _proxy_headers(random: Random) -> Sequence[str]:
    client = f"2001:db8::{random.getrandbits(16):x}"
    return (
        f"X-Forwarded-For: {client}",
        f"X-Real-IP: {client}",
        "X-Forwarded-Host: api.example.com",
        "X-Forwarded-Port: 443",
        "X-Forwarded-Proto: https",
        "Via: 1.1 proxy.example.com",
    )


def _unsampled_trace(random: Random) -> Sequence[str]:
    trace, span = random.randrange(1, 2**128), random.randrange(1, 2**64)
    return (f"traceparent: 00-{trace:032x}-{span:016x}-00",)


def _request_id(random: Random) -> Sequence[str]:
    return (f"X-Request-Id: {UUID(int=random.getrandbits(128), version=4)}",)


def _reads(
    material: Material, random: Random, headers: _Headers = _no_headers, *, all_tokens: bool = False
) -> Iterator[Request]:
    for token in cycle(material.tokens if all_tokens else [material.token]):
        target = f"/documents/{random.choice(material.ids)}"
        yield Request(http("GET", target, token=token, headers=headers(random)), is_text)


def _reads_with(*lines: str) -> Callable[[Material, Random], Iterator[Request]]:
    return partial(_reads, headers=lambda _: lines)


def _reads_by_key(material: Material, random: Random) -> Iterator[Request]:
    while True:
        target = f"/documents?key={KEY_PREFIX}{random.randrange(len(material.ids))}"
        yield Request(http("GET", target, token=material.token), is_text)


def _creates(
    material: Material, random: Random, headers: _Headers = _no_headers, **fields: object
) -> Iterator[Request]:
    while True:
        body = {"content": random.choice(material.contents), **fields}
        content = http("POST", "/documents", body, token=material.token, headers=headers(random))
        yield Request(content, succeeds)


def _creates_with_late_body(material: Material, random: Random) -> Iterator[Request]:
    for request in _creates(material, random):
        head, blank_line, body = request.content.partition(b"\r\n\r\n")
        yield request._replace(content=head + blank_line, late=body)


class Kind(NamedTuple):
    """One row of a table."""

    name: str
    title: str
    #: Generates an endless stream of requests.
    requests: Callable[[Material, Random], Iterator[Request]]
    #: The name of the kind that this one is compared with.
    baseline: str = ""
    setup: Setup = Setup.ONE_REGION
    #: The load balancer that requests go through; empty if they go directly to the nodes.
    balancer: str = ""
    #: Connections per node, or 0 for the default. With 1, a node wakes up for every request.
    connections: int = 0
    #: Requests per second, or None to send as fast as they are served.
    rate_per_s: float | None = None

    @property
    def is_create(self) -> bool:
        return "create" in self.name


_read = partial(Kind, baseline="read")
_unbatched_read = partial(Kind, requests=_reads, baseline="read-few", connections=1)
_paced_read = partial(Kind, requests=_reads, baseline="read-paced", rate_per_s=2000.0)
_create = partial(Kind, baseline="create")

KINDS: Final = (
    Kind("read", "plain read", _reads),
    _read("read-fetch", "read, headers of Node's fetch", _reads_with(*_FETCH)),
    _read("read-browser", "read, headers of a browser", _reads_with(*_BROWSER)),
    _read("read-proxy", "read, headers of a proxy", partial(_reads, headers=_proxy_headers)),
    _read("read-envoy", "read through Envoy", _reads, balancer=ENVOY),
    _read("read-haproxy", "read through HAProxy", _reads, balancer=HAPROXY),
    Kind("read-few", "plain read, 3 connections", _reads, connections=1),
    _unbatched_read("read-few-envoy", "read through Envoy, 3 connections", balancer=ENVOY),
    _unbatched_read("read-few-haproxy", "read through HAProxy, 3 connections", balancer=HAPROXY),
    _paced_read("read-paced", "plain read, 2,000/s", baseline=""),
    _paced_read("read-paced-envoy", "read through Envoy, 2,000/s", balancer=ENVOY),
    _paced_read("read-paced-haproxy", "read through HAProxy, 2,000/s", balancer=HAPROXY),
    _read("read-key", "read by key", _reads_by_key),
    _read("read-media-type", "read, media type", _reads, setup=Setup.MEDIA_TYPE),
    _read("read-trace", "read, new traceparent", partial(_reads, headers=_unsampled_trace)),
    _read("read-cors", "read, CORS", _reads_with(f"Origin: {ORIGIN}"), setup=Setup.CORS),
    Kind("read-token", "read, TLS, one token", _reads, setup=Setup.SECURE),
    Kind(
        "read-tokens",
        f"read, TLS, {TOKENS:,} tokens",
        partial(_reads, all_tokens=True),
        "read-token",
        Setup.SECURE,
    ),
    Kind("create", "plain create", _creates),
    _create("create-ttl", "create, ttl_seconds", partial(_creates, ttl_seconds=86_400)),
    _create("create-null-ttl", "create, ttl_seconds null", partial(_creates, ttl_seconds=None)),
    _create("create-media-type", "create, media type", partial(_creates, attributes=ATTRIBUTES)),
    _create(
        "create-request-id", "create, new X-Request-Id", partial(_creates, headers=_request_id)
    ),
    _create("create-late-body", "create, body after headers", _creates_with_late_body),
    _create("create-envoy", "create through Envoy", _creates, balancer=ENVOY),
    _create("create-haproxy", "create through HAProxy", _creates, balancer=HAPROXY),
)

_default = partial(Kind, setup=Setup.DEFAULT)

DEFAULT_CLUSTER: Final = (
    _default("default-read-envoy", "read through the load balancer", _reads, balancer=ENVOY),
    _default("default-read", "read directly", _reads),
    _default("default-create-envoy", "create through the load balancer", _creates, balancer=ENVOY),
    _default("default-create", "create directly", _creates),
)


def with_baselines(kinds: Sequence[Kind], names: Sequence[str]) -> list[Kind]:
    """Return the kinds with these names, and the kinds that they are compared with."""
    wanted = {*names, *(kind.baseline for kind in kinds if kind.name in names)}
    return [kind for kind in kinds if kind.name in wanted]
