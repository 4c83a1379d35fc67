"""Lets ``put``, ``get``, ``load`` and similar commands send requests to a cluster's HTTP API.

Rules
-----
1. A command checks the nodes' readiness before it sends any document. So no document goes to
   another cluster that uses the same ports, and the command does not wait for a hanging node.
2. A secure cluster accepts only requests with a token. The command uses the operator's credentials
   to issue itself a short-lived one.
"""

import logging
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from functools import cached_property
from typing import Annotated, Final, cast

import msgspec
import typer

import docservice.client as stele
from cluster.admin import api
from cluster.admin.fanout import Responses, first_response
from cluster.commands.options import (
    ClusterDirectoryOption,
    Invocation,
    OutputFormat,
    OutputOption,
    TenantOption,
)
from cluster.directory import ClusterDirectory
from cluster.errors import EXIT_DEGRADED, EXIT_UNREACHABLE, EXIT_USAGE, CommandError, UsageError
from docservice.client import Options, Retrying
from docservice.client.errors import Outcome
from docservice.client.sync import BlockingCore
from docservice.client.wire import Answer, Operation, single_request
from kvnode.config.commands import DEFAULT_CLUSTER_DIRECTORY
from kvnode.topology.settings import NodeSettings
from kvnode.views.credentials import COMMAND_TOKEN_NAME
from kvnode.views.formatting import LARGE_CLUSTER_THRESHOLD

#: HTTP statuses that mean that the command's arguments or input are invalid.
_USAGE_ERROR_STATUSES: Final = (400, 413, 415, 422)
#: Enough time for one attempt.
_RETRY_DURATION_MIN_S: Final = 1.0
_ATTEMPT_TIMEOUT_S: Final = 8.0
_PROBE_TIMEOUT_S: Final = 1.0
_TOKEN_LIFETIME_DAYS: Final = 1 / 24
_WRITE_OUTCOME_MESSAGES: Final[Mapping[Outcome, str]] = {
    "not_applied": "nothing was changed",
    "unknown": "the request may or may not have been applied",
    "applied": "the request was applied",
}


class _Readiness(msgspec.Struct):
    """The ``ready`` field of a ``/readyz`` response.

    The type for the full response is not used, because its module is slow to import.
    """

    ready: bool


class _IssuedToken(msgspec.Struct):
    """The response to a request for a new token, reduced to the token itself."""

    token: str


readiness_request = api.get("/readyz", _Readiness)


def client_options(retry_for_s: float) -> Options:
    """Return the options for a client that retries each request for up to ``retry_for_s``."""
    # A command has few requests in flight and backs off between attempts, so retries need no
    # budget. It needs no session either, because it has made no earlier requests.
    retrying = Retrying(try_timeout_s=_ATTEMPT_TIMEOUT_S, budget_max=math.inf)
    # The command reports failures itself.
    logging.getLogger("stele.client").addHandler(logging.NullHandler())
    return {"deadline_s": retry_for_s, "retrying": retrying, "session": False}


def find_usable_nodes(
    var: ClusterDirectory, tenant: str, retry_for_s: float
) -> tuple[dict[str, str], Options]:
    """Probe the nodes, and return ({URL: node id} of the usable nodes, client options).

    In a large cluster, only an evenly spaced sample of the nodes is probed.
    """
    settings, options = var.settings(), client_options(retry_for_s)
    if tenant and not settings.secure:
        raise UsageError(
            f"{var.root} is not a secure cluster, so it has no tenants. Omit --tenant."
        )
    sample = settings.node[:: -(-len(settings.node) // LARGE_CLUSTER_THRESHOLD)]
    responding = Responses(
        sample, lambda node, _: readiness_request(node, _PROBE_TIMEOUT_S)
    ).received
    ready = [name for name, probe in responding.items() if probe.ready]
    nodes = [node for node in sample if node.id in (ready or responding)]
    if tls_context := api.client_tls_context(nodes[0]):
        allow = ("create", "read", "delete")
        body = {
            "name": COMMAND_TOKEN_NAME,
            "tenant": tenant,
            "allow": allow,
            "days": _TOKEN_LIFETIME_DAYS,
        }
        request = api.post("/admin/tokens", _IssuedToken, body)
        options |= {"token": lambda: first_response(nodes, request).token, "ca": tls_context}
    return {api.base_url(node, node.http_port): node.id for node in nodes}, options


class DocumentInvocation(Invocation):
    """Holds the options that ``get``, ``put``, ``take`` and ``rm`` share, and sends requests."""

    def __init__(
        self,
        var: ClusterDirectoryOption = DEFAULT_CLUSTER_DIRECTORY,
        output: OutputOption = OutputFormat.TABLE,
        consistency: Annotated[
            str | None,
            typer.Option(
                "-c",
                "--consistency",
                help="How many replicas must respond: one, two, quorum or all (default: as "
                "configured in the cluster).",
            ),
        ] = None,
        tenant: TenantOption = "",
        retry_for_s: Annotated[
            float,
            typer.Option(
                "--patience",
                metavar="SECONDS",
                help="Seconds to keep retrying after temporary errors.",
            ),
        ] = 10.0,
    ) -> None:
        super().__init__(var, output)
        self._consistency = parse_consistency(consistency)
        self.tenant, self._retry_for_s = tenant, max(retry_for_s, _RETRY_DURATION_MIN_S)

    @cached_property
    def _nodes_and_options(self) -> tuple[dict[str, str], Options]:
        return find_usable_nodes(self.var, self.tenant, self._retry_for_s)

    @property
    def usable_nodes(self) -> list[NodeSettings]:
        """The nodes to which the command sends its requests."""
        names = set(self._nodes_and_options[0].values())
        return [node for node in self.settings.node if node.id in names]

    @contextmanager
    def connect(self) -> Iterator[Callable[[Operation], tuple[str, Answer]]]:
        """Yield a function that sends an operation, and returns its node's id and the response."""
        nodes, options = self._nodes_and_options
        with closing(BlockingCore(list(nodes), **options)) as client:

            def send(operation: Operation) -> tuple[str, Answer]:
                response = client.send(single_request(operation, self._consistency))
                return nodes[response.server], response

            yield send

    def send_operations(self, operations: Iterable[Operation]) -> Iterator[tuple[str, Answer]]:
        """Send operations in order, and yield each response with the id of its node."""
        with self.connect() as send:
            yield from map(send, operations)


@contextmanager
def explain_client_errors(retry_advice: str = "") -> Iterator[None]:
    """Turn an error of the Python client into a CommandError with the appropriate exit code.

    For a write, pass ``retry_advice``. The message then states whether the write was applied, and
    adds the advice if the outcome is unknown. For a read, leave ``retry_advice`` empty.
    """
    try:
        yield
    except stele.SteleError as error:
        problem_text, code = f"no node responds ({error})", EXIT_UNREACHABLE
        if isinstance(error, stele.TakeOutcomeUnknown):
            problem_text = str(error)
        if isinstance(error, stele.ProblemError):
            problem = error.problem
            problem_text = f"{problem.title}: {problem.detail}" if problem.detail else problem.title
            code = EXIT_USAGE if problem.status in _USAGE_ERROR_STATUSES else EXIT_DEGRADED
        sentence = problem_text.rstrip(".")
        if retry_advice:
            sentence += f"; {_WRITE_OUTCOME_MESSAGES[error.outcome]}"
        if retry_advice and error.outcome == "unknown":
            sentence += f", and {retry_advice}"
        raise CommandError(f"{sentence}.", code) from error


def parse_consistency(consistency: str | None, *, sloppy: bool | None = None) -> stele.How:
    """Return the client's request options for the value of ``--consistency``. Raises UsageError."""
    try:
        return stele.How(cast("stele.Consistency | None", consistency), sloppy)
    except ValueError as error:
        raise UsageError(f"--{error}.") from None
