"""Builds the benchmark's HTTP requests as bytes, and checks their responses.

A load generator must cost less than the servers that it measures. All requests are therefore built
before the measurement, and a response is parsed only far enough to tell success from failure.
"""

import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate, cycle
from random import Random
from typing import Any, Final, NamedTuple

import msgspec

CONTENT_BYTES: Final = 1024
#: The number of documents in a bulk request.
BULK_DOCUMENTS: Final = 100
_LINE_BYTES: Final = 64
_VOCABULARY: Final = 16_384
#: The letters, beginning with the most frequent ones in English.
_LETTERS: Final = "etaoinshrdlucmfwypvbgkjqxz"
#: A placeholder for each request's idempotency key. It is in upper case, which no content is.
_KEY: Final = b"KEY"
_CONTENT_LENGTH: Final = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)

#: A response checker. It takes all bytes received since the request was sent, and returns whether
#: the request succeeded, or None while the response is incomplete.
Judge = Callable[[bytes], bool | None]


class Request(NamedTuple):
    content: bytes
    judge: Judge
    kind: str = ""
    #: Sent a moment after ``content``, in a separate TCP segment.
    late: bytes = b""
    #: The index of the endpoint that gets the request, in a routed load.
    server: int = 0


def succeeds(received: bytes) -> bool | None:
    """Return whether a response has a 2xx status, or None if it is incomplete."""
    return None if _body_start(received) is None else received[9:10] == b"2"


def is_text(received: bytes) -> bool | None:
    """Return whether a read succeeded with a full-size document, or None if it is incomplete."""
    good = succeeds(received)
    return good and len(received) > CONTENT_BYTES


def all_succeed(received: bytes) -> bool | None:
    """Return whether all operations of a bulk request succeeded, or None if it is incomplete.

    This checks the body, because a bulk response has status 200 even if operations failed.
    """
    start = _body_start(received)
    return None if start is None else received.startswith(b'{"errors":false', start)


def json_body(response: bytes) -> dict[str, Any]:
    return msgspec.json.decode(response[_body_start(response) :], type=dict[str, Any])


def _body_start(received: bytes) -> int | None:
    """Return the offset of an HTTP response's body, or None if the response is incomplete."""
    head_end = received.find(b"\r\n\r\n")
    if head_end < 0:
        return None
    found = _CONTENT_LENGTH.search(received, 0, head_end)
    length = int(found[1]) if found else 0
    return head_end + 4 if len(received) >= head_end + 4 + length else None


def http(
    method: str,
    target: str,
    body: object = None,
    *,
    token: str = "",
    key: str = "",
    headers: Sequence[str] = (),
) -> bytes:
    """Build an HTTP request. ``body`` is encoded as JSON, unless it is already bytes."""
    lines = [f"{method} {target} HTTP/1.1", "Host: bench", *headers]
    if token:
        lines.append(f"Authorization: Bearer {token}")
    content = (
        b"" if body is None else body if isinstance(body, bytes) else msgspec.json.encode(body)
    )
    if content:
        lines += ["Content-Type: application/json", f"Content-Length: {len(content)}"]
    if key:
        lines.append(f"Idempotency-Key: {key}")
    return "\r\n".join([*lines, "", ""]).encode() + content


def contents(count: int, random: Random) -> Iterator[str]:
    """Yield ``count`` texts of CONTENT_BYTES that need JSON escaping and compress like prose.

    The lines are short, and word frequencies follow Zipf's law. LevelDB's compressor saves a fifth,
    a little more than with real short texts.
    """
    words = [
        "".join(random.choices(_LETTERS, weights=range(26, 0, -1), k=random.randint(1, 10)))
        for _ in range(_VOCABULARY)
    ]
    ranks = list(accumulate(1 / rank for rank in range(1, _VOCABULARY + 1)))
    width = _LINE_BYTES - 1
    # This many words fill a line even if each has only one letter.
    lines = [
        " ".join(random.choices(words, cum_weights=ranks, k=_LINE_BYTES // 2))[:width] + "\n"
        for _ in range(_VOCABULARY)
    ]
    for _ in range(count):
        yield "".join(random.choices(lines, k=CONTENT_BYTES // _LINE_BYTES))


class Material(NamedTuple):
    """The document ids, contents and tokens from which requests to a cluster are built."""

    ids: Sequence[str]
    contents: Sequence[str]
    #: The bearer token, if the cluster is secure.
    token: str = ""
    #: Further tokens of the same tenant, for rows that simulate many clients.
    tokens: Sequence[str] = ()
    #: The keys of the documents are this prefix followed by 0, 1, 2 and so on.
    key_prefix: str = ""

    def split(self, count: int) -> list[Material]:
        """Divide the documents among ``count`` rows, so that none deletes those of another."""
        return [self._replace(ids=self.ids[first::count]) for first in range(count)]


def read(document_id: str, query: str = "", token: str = "") -> Request:
    return Request(http("GET", f"/documents/{document_id}{query}", token=token), is_text, "read")


def bulk(operations: Sequence[object], query: str = "", token: str = "") -> Request:
    body = {"operations": operations}
    return Request(http("POST", f"/documents/_bulk{query}", body, token=token), all_succeed)


def _reads(of: Material, query: str = "", count: int | None = None) -> list[Request]:
    return [read(one, query, of.token) for one in of.ids[:count]]


def _creates(of: Material, query: str = "", key: str = "") -> list[Request]:
    build = partial(http, "POST", f"/documents{query}", token=of.token, key=key)
    return [Request(build({"content": text}), succeeds, "create") for text in of.contents[:256]]


def _deletes(of: Material, query: str = "") -> list[Request]:
    build = partial(http, "DELETE", token=of.token)
    return [Request(build(f"/documents/{one}{query}"), succeeds, "delete") for one in of.ids]


def _takes(of: Material) -> list[Request]:
    build = partial(http, "POST", token=of.token, headers=["Content-Length: 0"])
    return [Request(build(f"/documents/{taken}/take"), is_text, "take") for taken in of.ids]


def _bulk_reads(of: Material) -> list[Request]:
    gets = [{"op": "get", "id": one} for one in of.ids]
    return [bulk(some, token=of.token) for some in _some_of(gets, 512)]


def _bulk_creates(of: Material) -> list[Request]:
    creates = [{"op": "create", "content": text} for text in of.contents]
    return [bulk(some, token=of.token) for some in _some_of(creates, 32)]


def _some_of(operations: Sequence[object], times: int) -> Iterator[list[object]]:
    random = Random(1)
    return (random.choices(operations, k=BULK_DOCUMENTS) for _ in range(times))


class Row(NamedTuple):
    """One kind of request, which becomes a row of the results table."""

    name: str
    title: str
    #: Builds the requests, which are then sent repeatedly.
    requests: Callable[[Material], list[Request]]
    #: The number of documents that one request reads or creates. Costs are reported per document.
    documents: int = 1

    def sent(self, material: Material) -> Iterator[Request]:
        """Yield the requests endlessly in random order. Each keyed request gets a new key."""
        made = self.requests(material)
        Random(1).shuffle(made)
        for number, request in enumerate(cycle(made)):
            if "keyed" in self.name:
                content = request.content.replace(_KEY, b"bench-%d" % number, 1)
                yield request._replace(content=content)
            else:
                yield request


#: The requests for the baseline server (``bare.py``). Rows of creates are compared with its POST,
#: and all other rows with its GET.
BARE: Final = (Row("get", "bare GET", _reads), Row("post", "bare POST", _creates))

READ_1: Final = Row("read-1", "read, R=1", _reads)
CREATE_1: Final = Row("create-1", "create, W=1", _creates)
#: The rows, in the order in which they are measured. Reads come before writes, because a read costs
#: more until LevelDB has compacted recent writes. Deletes come after all reads, because they remove
#: the documents that the reads use.
ROWS: Final = (
    READ_1,
    Row("read-again", "read again, R=1", partial(_reads, count=32)),
    Row("read-2", "read, R=2", partial(_reads, query="?r=2")),
    Row("bulk-read", "bulk read, R=1", _bulk_reads, BULK_DOCUMENTS),
    CREATE_1,
    Row("create-2", "create, W=2", partial(_creates, query="?w=2")),
    Row("create-keyed", "create with key, W=1", partial(_creates, key=_KEY.decode())),
    Row("delete", "delete, W=1", _deletes),
    Row("bulk-create", "bulk create, W=1", _bulk_creates, BULK_DOCUMENTS),
)
#: These are measured only on larger clusters, and against other stores.
KEYED_2: Final = Row(
    "keyed-2", "create with key, W=2", partial(_creates, query="?w=2", key=_KEY.decode())
)
DELETE_2: Final = Row("delete-2", "delete, W=2", partial(_deletes, query="?w=2"))
TAKE: Final = Row("take", "take", _takes)


def mixed(kinds: Sequence[str], material: Material) -> Iterator[Request]:
    """Yield requests of the given kinds in rotation, endlessly.

    A delete removes the oldest document that this generator has created. If there is none, a read
    is sent instead.
    """
    created = deque[str]()

    def note(received: bytes) -> bool | None:
        good = succeeds(received)
        if good:
            _, _, rest = received.partition(b"Location: /documents/")
            created.append(rest[: rest.index(b"\r")].decode())
        return good

    reads, creates = (row.sent(material) for row in BARE)
    for kind in cycle(kinds):
        if kind == "create":
            yield next(creates)._replace(judge=note)
        elif kind == "delete" and created:
            yield _deletes(material._replace(ids=[created.popleft()]))[0]
        else:
            yield next(reads)
