"""A minimal client for the nodes' admin API, authenticated by the operator's certificate."""

import json
import ssl
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from tempfile import NamedTemporaryFile
from typing import Any, Final

from .errors import Transient
from .plan import Layout
from .release import ordinal_of
from .settings import Tables

_PORT: Final = 10000
_TIMEOUT_S: Final = 10
_THREADS: Final = 8


class Admin:
    """Sends admin API requests to the release's nodes.

    Args:
        operator: The parsed operator.stele.
        addresses: The address of each node to connect to, by ordinal.
    """

    def __init__(self, operator: Tables, addresses: Mapping[int, str]) -> None:
        self._addresses = addresses
        self._tls = ssl.create_default_context(cadata=operator["trust"]["authority"])
        # Certificates do not list pod addresses. Skipping the host name check is safe because the
        # CA signs certificates for this cluster only.
        self._tls.check_hostname = False
        (credentials,) = operator["credentials"]
        with NamedTemporaryFile("w", encoding="ascii") as file:
            file.write(credentials["certificate"] + credentials["key"])
            file.flush()
            self._tls.load_cert_chain(file.name)

    def request(self, node: int, method: str, path: str, body: object = None) -> Any:  # noqa: ANN401
        """Return a node's parsed response. Raises Transient."""
        what = f"{method} /admin/{path} on node {node}"
        if node not in self._addresses:
            raise Transient(f"{what} failed: its pod is not running")
        address = self._addresses[node]
        connection = HTTPSConnection(address, _PORT, timeout=_TIMEOUT_S, context=self._tls)
        try:
            connection.request(method, f"/admin/{path}", None if body is None else json.dumps(body))
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
        except (OSError, HTTPException) as error:
            raise Transient(f"{what} failed: {error}") from error
        finally:
            connection.close()
        if response.status >= HTTPStatus.BAD_REQUEST:
            raise Transient(f"{what} was rejected: {text.strip()}")
        return json.loads(text or "null")

    def layout(self) -> Layout | None:
        """Return the newest layout that any node reports; None if none responds."""

        def view_of(node: int) -> Tables | None:
            try:
                view: Tables = self.request(node, "GET", "layout")
            except Transient:
                return None  # The planner waits for nodes that are missing from `known_by`.
            return view

        with ThreadPoolExecutor(_THREADS) as pool:
            return layout_of([view for view in pool.map(view_of, self._addresses) if view])


def layout_of(views: list[Tables]) -> Layout | None:
    """Return the newest layout among the nodes' responses to GET /admin/layout."""
    if not views:
        return None
    epochs = {view["node"]: view["regions"][view["region"]]["epoch"] for view in views}
    newest = max(views, key=lambda view: epochs[view["node"]])
    own = newest["regions"][newest["region"]]
    return Layout(
        epoch=own["epoch"],
        members={ordinal_of(member["id"]): member["zone"] for member in own["members"]},
        stable=own["phase"] == "stable",
        leaving=frozenset(ordinal_of(m["id"]) for m in own["members"] if m.get("leaving")),
        copies=own.get("copies", 0),
        coordinator=ordinal_of(newest["begins_at"]),
        known_by=frozenset(ordinal_of(node) for node in epochs if epochs[node] == own["epoch"]),
    )
