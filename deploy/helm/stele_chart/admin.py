"""A minimal client for the nodes' admin API, authenticated by the operator's certificate."""

import json
import ssl
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from tempfile import NamedTemporaryFile
from typing import Any, Final

from .errors import Transient
from .plan import Layout
from .regions import Peers, RegionStates, added_regions
from .release import Release, ordinal_of
from .settings import Tables

_PORT: Final = 10000
_TIMEOUT_S: Final = 10
_THREADS: Final = 8
#: Every region has at least this many nodes.
NODES_MIN: Final = 3


class Admin:
    """Sends admin API requests to the nodes of one region.

    Args:
        operator: The parsed operator.stele.
        addresses: The address of each node to connect to, by ordinal.
    """

    def __init__(self, operator: Tables, addresses: Mapping[int, str]) -> None:
        self._addresses, self._added_regions = addresses, added_regions(operator)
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
            views = [view for view in pool.map(view_of, self._addresses) if view]
        return layout_of(views, self._added_regions)

    def layout_at(self, node: int) -> Layout | None:
        """Return the layout that one node reports. Raises Transient."""
        return layout_of([self.request(node, "GET", "layout")], self._added_regions)

    def region_states(self, node: int) -> RegionStates:
        """Raises Transient."""
        view = self.request(node, "GET", "regions")
        # Release 0.9 reports only the first of these.
        keys = ("gone", "left_regions", "retiring_regions", "new_regions")
        return RegionStates(*(frozenset(view.get(key, ())) for key in keys))


def admin_of(release: Release, operator: Tables, region: str, nodes: Collection[int]) -> Admin:
    """Return a client for some nodes of another region."""
    return Admin(operator, {n: release.host(n, region) for n in nodes})


def fetch_peers(release: Release, operator: Tables) -> Peers | str:
    """Return what a ready node of another region reports, or else why none did."""

    def query(place: tuple[str, int]) -> Peers | str:
        region, n = place
        admin = admin_of(release, operator, region, [n])
        try:
            cluster = admin.request(n, "GET", "cluster")
            if not cluster["ready"]:
                return f"{release.host(n, region)} is not ready"
            layouts = admin.request(n, "GET", "layout")["regions"].values()
            initiator = admin.request(n, "GET", "regions").get("initiator")
        except Transient as error:
            return f"{release.host(n, region)}: {error}"
        return Peers(
            members={name: region["members"] for name, region in cluster["regions"].items()},
            left=frozenset(cluster.get("left_regions", ())),
            initiator=initiator,
            copies=max(layout.get("target_copies", 0) for layout in layouts),
        )

    others = sorted(release.regions.keys() - {release.own_region})
    with ThreadPoolExecutor(_THREADS) as pool:
        found = list(pool.map(query, [(name, n) for n in range(NODES_MIN) for name in others]))
    if reports := [report for report in found if isinstance(report, Peers)]:
        # A region that has lost its volumes may not know the added regions yet.
        return max(reports, key=lambda report: len(report.members) + len(report.left))
    return "; ".join(map(str, found[: len(others)]))


def layout_of(views: list[Tables], added: Collection[str]) -> Layout | None:
    """Return the newest layout among the nodes' responses to GET /admin/layout."""
    if not views:
        return None
    epochs = {view["node"]: view["regions"][view["region"]]["epoch"] for view in views}
    newest = max(views, key=lambda view: epochs[view["node"]])
    own = newest["regions"][newest["region"]]
    # An added region's real layouts start at epoch 2. Until then, its nodes report a placeholder.
    members = [] if newest["region"] in added and own["epoch"] == 1 else own["members"]
    return Layout(
        epoch=own["epoch"],
        members={ordinal_of(member["id"]): member["zone"] for member in members},
        stable=own["phase"] == "stable",
        leaving=frozenset(ordinal_of(m["id"]) for m in members if m.get("leaving")),
        copies=own.get("copies", 0),
        coordinator=ordinal_of(newest["begins_at"]),
        known_by=frozenset(ordinal_of(node) for node in epochs if epochs[node] == own["epoch"]),
        regions=frozenset(newest["regions"]),
    )
