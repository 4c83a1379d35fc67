"""Sends an admin request to several nodes: to all at once, or one by one until a node responds."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, Generic, TypeVar

from cluster.admin.api import AccessDenied, NoResponse, Request, WrongCluster, post
from cluster.errors import EXIT_UNREACHABLE, CommandError
from kvnode.topology.settings import NodeSettings
from kvnode.views.rejections import advice_for_rejection

_Result = TypeVar("_Result")
_Item = TypeVar("_Item")

#: The timeout of requests that go to many nodes.
TIMEOUT_S: Final = 5.0
#: The maximum number of nodes that are queried concurrently. If all these requests hang, the
#: remaining nodes are not queried until one times out.
_CONCURRENCY_MAX: Final = 128


# Many nodes ---------------------------------------------------------------------------------------


class ClusterUnreachable(CommandError):
    """No node responds."""

    default_exit_code = EXIT_UNREACHABLE


def map_in_threads(function: Callable[[_Item], _Result], items: Sequence[_Item]) -> list[_Result]:
    """Apply a function to all items in threads, and return the results in order."""
    with ThreadPoolExecutor(max_workers=min(len(items) or 1, _CONCURRENCY_MAX)) as pool:
        return list(pool.map(function, items))


class Responses(Generic[_Result]):
    """The responses and errors from sending one request to several nodes concurrently.

    The constructor sends the requests, and raises ClusterUnreachable if no node responds.
    """

    def __init__(self, nodes: Sequence[NodeSettings], request: Request[_Result]) -> None:
        self.received: dict[str, _Result] = {}
        #: The error of each node that did not respond.
        self.errors: dict[str, NoResponse] = {}
        responses = map_in_threads(lambda node: try_request(node, request), nodes)
        for node, response in zip(nodes, responses, strict=True):
            if isinstance(response, NoResponse):
                self.errors[node.id] = response
            else:
                self.received[node.id] = response
        if not self.received:
            raise unreachable_error(nodes, *self.errors.values())


def first_response(nodes: Sequence[NodeSettings], request: Request[_Result]) -> _Result:
    """Query the nodes in turn, and return the first response. Raises ClusterUnreachable."""
    errors: list[NoResponse] = []
    for node in nodes:
        response = try_request(node, request)
        if not isinstance(response, NoResponse):
            return response
        errors.append(response)
    raise unreachable_error(nodes, *errors)


def send_admin_request(
    node: NodeSettings,
    path: str,
    response_type: type[_Result],
    body: object = None,
    method: str = "POST",
) -> _Result:
    """Send a request to ``/admin/PATH`` on one node, and return the response.

    Raises ClusterUnreachable if the node does not respond, or RequestRejected.
    """
    return first_response([node], post(f"/admin/{path}", response_type, body, method))


def unreachable_error(nodes: Sequence[NodeSettings], *reasons: NoResponse) -> ClusterUnreachable:
    """Build the error to raise when no node has responded.

    ``reasons`` are the errors of the individual requests. If any request reached a different
    cluster or had its credentials rejected, the message reports that cause.
    """
    for reason in reasons:
        if isinstance(reason, WrongCluster):
            return ClusterUnreachable(
                f"{reason}. Pass the right cluster directory with --var DIR, or give one of the "
                "clusters different ports."
            )
        if isinstance(reason, AccessDenied):
            return ClusterUnreachable(f"{reason}; {advice_for_rejection(reason.reason)}.")
    tried = ", ".join(node.id for node in nodes)
    return ClusterUnreachable(
        f"no node responds (tried {tried}). Check the cluster with `stele status`."
    )


def try_request(node: NodeSettings, request: Request[_Result]) -> _Result | NoResponse:
    """Send a request to one node, and return the response.

    If the node does not respond, the NoResponse error is returned instead of raised.
    """
    try:
        return request(node, TIMEOUT_S)
    except NoResponse as error:
        return error
