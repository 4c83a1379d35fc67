"""``Cluster`` is a command's live view of a cluster, and sends requests to one, any or all nodes.

Rules
-----
1. The operator's file gives only the cluster's identity, the credentials and the first contacts.
   Members, addresses and settings come from the nodes, on first use. The file is never written.
2. If no node responds, every node rejects the operator, or a node's release is too old,
   ``ClusterUnreachable`` is raised. Only ``roster`` falls back to the file, for commands that
   diagnose, stop or start a cluster.
3. A request for any node goes to the last node that served such a request, and then to the ready
   nodes. Nodes that have just failed come last.
"""

import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from cluster.admin import api, discovery
from cluster.admin.api import AccessDenied, NoResponse, OutdatedNode, RequestRejected, WrongCluster
from cluster.directory import ClusterDirectory, select_by_name
from cluster.errors import EXIT_UNREACHABLE, CommandError, UsageError
from kvnode.topology.settings import ClusterSettings, NodeSettings, host_and_port
from kvnode.views.findings import describe_finding
from kvnode.views.members import ClusterView, Roster
from kvnode.views.routes import Request

#: The maximum number of nodes that are queried concurrently. If all these requests hang, the
#: remaining nodes are not queried until one times out.
_CONCURRENCY_MAX: Final = 128
#: How long a node that did not respond is avoided.
_FAILED_NODE_COOLDOWN_S: Final = 10.0
#: How often a command that runs until Ctrl-C looks for new members.
_REFRESH_INTERVAL_S: Final = 10.0


class ClusterUnreachable(CommandError):
    """No node responds."""

    default_exit_code = EXIT_UNREACHABLE


class ClusterDenied(ClusterUnreachable):
    """Nodes are running, but they reject the operator, belong to another cluster or are too old."""


class Responses[Result](NamedTuple):
    """The results of sending a request to several nodes, by node id."""

    received: dict[str, Result]
    errors: dict[str, NoResponse]


class Cluster:
    """The cluster on which a command acts. Nothing is read or sent until it is needed.

    Args:
        read_file: Returns the file's settings with credentials. The default is ``var.settings``.
        distrusted: Nodes that are not asked about the members.
    """

    def __init__(
        self,
        var: ClusterDirectory,
        read_file: Callable[[], ClusterSettings] | None = None,
        distrusted: Collection[str] = (),
    ) -> None:
        self.var = var
        self._read_file, self._distrusted = read_file or var.settings, distrusted
        self._roster: Roster | None = None
        self._discovered_at_s = 0.0
        #: The nodes from before a periodic refresh. The file's may all have left since.
        self._last_known: Sequence[NodeSettings] = ()
        self._probes: dict[NodeSettings, ClusterView | NoResponse] = {}
        self._failed_at_s: dict[str, float] = {}
        self._preferred_node = ""

    # What the file knows

    @cached_property
    def file(self) -> ClusterSettings:
        """The content of the operator's file, whose nodes and settings may be out of date."""
        return self._read_file()

    @property
    def id(self) -> str:
        return self.file.cluster_id

    @property
    def is_secure(self) -> bool:
        return self.file.secure

    def service_at(self, host: str, ops_port: int) -> NodeSettings:
        """Describe a standalone document service as a node, so that it can receive requests."""
        name = host_and_port(host, ops_port)
        return api.copy_node_settings(self.file.node[0], id=name, host=host, ops_port=ops_port)

    # What the nodes know

    @property
    def roster(self) -> Roster:
        """All known nodes, even departed ones. If no node responds, these are the file's."""
        if self._roster is None:
            contacts = self._last_known or self.file.node
            found = discovery.discover(contacts, self._probe) or Roster(tuple(contacts))
            self._roster = replace(found, nodes=tuple(map(self._with_credentials, found.nodes)))
            self._discovered_at_s = time.monotonic()
            self.var.advice.use_hosts(found.nodes)
        return self._roster

    @property
    def regions(self) -> tuple[str, ...]:
        return self.roster.regions

    @property
    def responding(self) -> list[NodeSettings]:
        """The nodes that have reported the members."""
        nodes = self.roster.nodes
        return [node for node in nodes if isinstance(self._probes.get(node), ClusterView)]

    @property
    def nodes(self) -> list[NodeSettings]:
        """All members, and the nodes that are about to join or still run after leaving."""
        roster = self.roster
        errors = [probe for probe in self._probes.values() if isinstance(probe, NoResponse)]
        if outdated := [error for error in errors if isinstance(error, OutdatedNode)]:
            raise unreachable_error(roster.nodes, *outdated)
        if len(errors) == len(self._probes):
            raise unreachable_error(roster.nodes, *errors)
        return roster.current

    def region_nodes(self, region: str) -> list[NodeSettings]:
        return [node for node in self.nodes if node.region == region]

    def nodes_named(self, names: Sequence[str]) -> list[NodeSettings]:
        """Return the nodes with these ids or host names. Raises UsageError for an unknown name."""
        owner = "the cluster" if self.responding else str(self.var.cluster_file)
        return select_by_name(self.roster.nodes, names, owner)

    def node_named(self, name: str) -> NodeSettings:
        """Return one node. Raises UsageError for an unknown name, or a host with several nodes."""
        nodes = self.nodes_named([name])
        if len(nodes) > 1:
            raise UsageError(
                f"{name} is a host with several nodes ({', '.join(node.id for node in nodes)}), "
                "but this command takes a single node. Run it for each node in turn."
            )
        return nodes[0]

    def serving_nodes(self) -> list[NodeSettings]:
        """Return nodes for clients' requests: some ready ones, or else those that respond."""
        nodes = self.nodes
        new = [node for node in discovery.sample(nodes) if node not in self._probes]
        self._probe(new, discovery.PROBE_TIMEOUT_S)
        if serving := [node for node in nodes if self._is_ready(node)] or self.responding:
            return serving
        raise unreachable_error(nodes)

    def refresh(self) -> None:
        """Read the file and query the nodes again on next use, because either has changed."""
        self.__dict__.pop("file", None)
        self._roster, self._last_known, self._probes = None, (), {}

    def refresh_periodically(self) -> None:
        """Refresh unless that was done recently. Call this in each round of a live display."""
        if self._roster and time.monotonic() - self._discovered_at_s >= _REFRESH_INTERVAL_S:
            self.rediscover()

    def rediscover(self) -> None:
        """Refresh, but also contact the members found so far, because the file's may have left."""
        known = self._roster.current if self._roster else self._last_known
        self.refresh()
        self._last_known = [*{node.id: node for node in (*self.file.node, *known)}.values()]

    def _probe(self, nodes: Sequence[NodeSettings], timeout_s: float) -> list[ClusterView]:
        nodes = [self._with_credentials(node) for node in nodes if node.id not in self._distrusted]
        views, errors = self.try_each(partial(discovery.fetch_view, timeout_s=timeout_s), nodes)
        self._probes |= {node: views.get(node.id) or errors[node.id] for node in nodes}
        return list(views.values())

    def _with_credentials(self, node: NodeSettings) -> NodeSettings:
        return api.with_credentials_of(self.file.node[0], node)

    def _is_ready(self, node: NodeSettings) -> bool:
        probe = self._probes.get(node)
        return isinstance(probe, ClusterView) and probe.ready

    # Requests. All of these raise RequestRejected if a node rejects the request.

    def send[Result](self, node: NodeSettings, request: Request[Result]) -> Result:
        """Send a request to one node. Raises ClusterUnreachable."""
        return self.send_to_any(request, [node])

    def send_to_any[Result](
        self, request: Request[Result], nodes: Sequence[NodeSettings] | None = None
    ) -> Result:
        """Try the nodes in turn, and return the first response. Raises ClusterUnreachable."""
        nodes = self.nodes if nodes is None else nodes
        errors, rejections = list[NoResponse](), list[RequestRejected]()
        for node in sorted(nodes, key=self._rank):
            try:
                response = self.try_send(node, request)
            except RequestRejected as error:
                if not request.route.fails_over_on_rejection:
                    raise
                rejections.append(error)
                continue
            if not isinstance(response, NoResponse):
                if len(nodes) > 1:
                    self._preferred_node = node.id
                return response
            errors.append(response)
        raise rejections[0] if rejections else unreachable_error(nodes, *errors)

    def send_to_all[Result](
        self, request: Request[Result], nodes: Sequence[NodeSettings] | None = None
    ) -> Responses[Result]:
        """Send a request to all nodes at once. Raises ClusterUnreachable if none responds."""
        return self.query_each(lambda node: api.send(node, request), nodes)

    def query_each[Result](
        self, query: Callable[[NodeSettings], Result], nodes: Sequence[NodeSettings] | None = None
    ) -> Responses[Result]:
        """Like ``send_to_all``, with a function that queries one node or raises NoResponse."""
        nodes = self.nodes if nodes is None else nodes
        responses = self.try_each(query, nodes)
        if not responses.received:
            raise unreachable_error(nodes, *responses.errors.values())
        return responses

    def try_each[Result](
        self, query: Callable[[NodeSettings], Result], nodes: Sequence[NodeSettings]
    ) -> Responses[Result]:
        """Like ``query_each``, for a caller that reports the errors even if no node responds."""
        responses: Responses[Result] = Responses({}, {})
        results = map_in_threads(partial(self.try_query, query), nodes)
        for node, result in zip(nodes, results, strict=True):
            if isinstance(result, NoResponse):
                responses.errors[node.id] = result
            else:
                responses.received[node.id] = result
        return responses

    def try_send[Result](self, node: NodeSettings, request: Request[Result]) -> Result | NoResponse:
        """Send a request to one node, and return the response or the reason why there is none."""
        return self.try_query(lambda node: api.send(node, request), node)

    def try_query[Result](
        self, query: Callable[[NodeSettings], Result], node: NodeSettings
    ) -> Result | NoResponse:
        """Like ``try_send``, with a function that queries the node or raises NoResponse."""
        try:
            result = query(node)
        except NoResponse as error:
            self._failed_at_s[node.id] = time.monotonic()
            return error
        self._failed_at_s.pop(node.id, None)
        return result

    def has_just_failed(self, name: str) -> bool:
        """Return whether a node's last request was recent, and got no response."""
        failed_at_s = self._failed_at_s.get(name)
        return failed_at_s is not None and time.monotonic() - failed_at_s < _FAILED_NODE_COOLDOWN_S

    def _rank(self, node: NodeSettings) -> tuple[bool, bool, bool]:
        is_preferred = node.id == self._preferred_node
        return self.has_just_failed(node.id), not is_preferred, not self._is_ready(node)


def map_in_threads[Item, Result](
    function: Callable[[Item], Result], items: Sequence[Item]
) -> list[Result]:
    """Apply a function to all items in threads, and return the results in order."""
    with ThreadPoolExecutor(max_workers=min(len(items) or 1, _CONCURRENCY_MAX)) as pool:
        return list(pool.map(function, items))


def unreachable_error(nodes: Sequence[NodeSettings], *reasons: NoResponse) -> ClusterUnreachable:
    """Build the error to raise when no node has responded.

    ``reasons`` are the errors of the individual requests. If any request reached a different
    cluster, had its credentials rejected or got an error status, the message reports that cause.
    """
    for reason in reasons:
        if isinstance(reason, WrongCluster):
            return ClusterDenied(
                f"{reason}. Pass the right cluster directory with --cluster DIR, or give one of "
                "the clusters different ports."
            )
        if isinstance(reason, AccessDenied):
            return ClusterDenied(f"{reason}; {describe_finding(reason.finding).advice}.")
    failures = (str(reason) for reason in reasons if isinstance(reason, api.RequestFailed))
    problem = next(failures, f"no node responds (tried {', '.join(node.id for node in nodes)})")
    return ClusterUnreachable(f"{problem}. Check the cluster with `stele status`.")
