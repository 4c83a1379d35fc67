"""The people and documents of the large erasure run, and the application that stores them."""

import base64
import hashlib
import http.client
import json
import ssl
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from docservice.http.wire.bodies import BULK_OPERATIONS_MAX
from scripts.stage.cluster import ClusterError, LocalCluster

DOCUMENTS_PER_PERSON: Final = 100
#: The tenants of ten people in turn. The last tenant is the one that gets erased.
_TENANT_CYCLE: Final = ("shop",) * 6 + ("bank",) * 3 + ("leaver",)
TENANTS: Final = tuple(dict.fromkeys(_TENANT_CYCLE))
_KEYED_PER_PERSON: Final = 4
_REQUEST_TIMEOUT_S: Final = 90.0


class Person(NamedTuple):
    """A subject of one tenant. Other tenants use the same string for their own people."""

    tenant: str
    subject: str


class Document(msgspec.Struct, eq=False, gc=False):
    """A document with a unique content. Its id is empty until its create is acknowledged."""

    person: Person
    content: str
    key: str | None
    id: str = ""


def _token(name: str) -> str:
    """Return 24 characters that look random, so that no file contains them by chance."""
    return base64.b64encode(hashlib.blake2b(name.encode(), digest_size=18).digest(), b"xy").decode()


class Population:
    """All documents of a run, in the order of their creation."""

    def __init__(self) -> None:
        self.people: list[Person] = []
        self.documents: list[Document] = []
        #: The documents that an erasure has covered.
        self.erased: set[Document] = set()

    def add_people(self, count: int) -> list[Document]:
        """Add people, and return their documents.

        A bulk request stores its documents in few partitions, so the people take turns. That
        spreads each person's documents over the database.
        """
        people = []
        for number in range(len(self.people), len(self.people) + count):
            cycle, place = divmod(number, len(_TENANT_CYCLE))
            tenant = _TENANT_CYCLE[place]
            subject = _token(f"person {cycle}.{place - _TENANT_CYCLE.index(tenant)}")
            people.append(Person(tenant, subject))
        self.people += people
        return [
            self.add_document(person, has_key=turn < _KEYED_PER_PERSON)
            for turn in range(DOCUMENTS_PER_PERSON)
            for person in people
        ]

    def add_document(self, person: Person, *, has_key: bool) -> Document:
        number = len(self.documents)
        key = _token(f"key {number}") if has_key else None
        self.documents.append(Document(person, _token(f"content {number}"), key))
        return self.documents[-1]

    def live(self, tenant: str | None = None) -> list[Document]:
        return [
            document
            for document in self.documents
            if tenant in (None, document.person.tenant) and document not in self.erased
        ]

    def documents_of(self, person: Person) -> list[Document]:
        return [document for document in self.documents if document.person is person]


class Application:
    """Sends the tenants' requests to the nodes of a secure cluster."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        target = cluster.target(TENANTS)
        self._tls = ssl.create_default_context(cafile=target.ca)
        self._tokens = {
            tenant: Path(file).read_text("ascii").strip() for tenant, file in target.tokens.items()
        }

    def connection_to(self, node: str) -> http.client.HTTPSConnection:
        address = self._cluster.http_url(node).removeprefix("https://")
        return http.client.HTTPSConnection(address, timeout=_REQUEST_TIMEOUT_S, context=self._tls)

    def post(
        self, connection: http.client.HTTPConnection, tenant: str, path: str, body: object
    ) -> dict[str, Any]:
        """Send a request, and return the body of its response. Raises ClusterError."""
        headers = {"Authorization": f"Bearer {self._tokens[tenant]}"}
        connection.request(
            "POST", path, msgspec.json.encode(body), headers | {"Content-Type": "application/json"}
        )
        response = connection.getresponse()
        text = response.read()
        if response.status >= 300:
            raise ClusterError(f"POST {path} failed with {response.status}: {text[:300]!r}")
        decoded: dict[str, Any] = json.loads(text)
        return decoded

    def statuses(
        self, connection: http.client.HTTPConnection, documents: Sequence[Document]
    ) -> list[int]:
        """Read documents of one tenant from the nearest replica, and return each status."""
        gets = [{"op": "get", "id": document.id} for document in documents]
        response = self.post(
            connection, documents[0].person.tenant, "/documents/_bulk", {"operations": gets}
        )
        return [result["status"] for result in response["results"]]

    def create(self, documents: Iterable[Document], nodes: Sequence[str], level: str) -> None:
        """Store documents through several nodes at once, and note their ids."""
        groups: dict[tuple[str, bool], list[Document]] = {}
        for document in documents:
            groups.setdefault((document.person.tenant, not document.key), []).append(document)
        pages = [
            group[start : start + BULK_OPERATIONS_MAX]
            for group in groups.values()
            for start in range(0, len(group), BULK_OPERATIONS_MAX)
        ]

        def send_share(node: str) -> None:
            with closing(self.connection_to(node)) as connection:
                for page in pages[nodes.index(node) :: len(nodes)]:
                    self._create_page(connection, page, level)

        with ThreadPoolExecutor(len(nodes)) as pool:
            list(pool.map(send_share, nodes))

    def _create_page(
        self, connection: http.client.HTTPConnection, page: Sequence[Document], level: str
    ) -> None:
        creates = [
            {"op": "create", "content": document.content, "subjects": [document.person.subject]}
            | ({"idempotency_key": document.key} if document.key else {})
            for document in page
        ]
        path, tenant = f"/documents/_bulk?consistency={level}", page[0].person.tenant
        results = self.post(connection, tenant, path, {"operations": creates})["results"]
        for document, result in zip(page, results, strict=True):
            if result["status"] != 201:
                raise ClusterError(f"a create failed: {result}")
            document.id = result["id"]
