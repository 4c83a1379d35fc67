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
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import cached_property
from typing import Annotated, Final, cast

import typer

import docservice.client as stele
from cluster.admin import api
from cluster.admin.cluster import Cluster
from cluster.admin.pinning import context_for_documents
from cluster.commands.options import (
    ClusterDirectoryOption,
    Invocation,
    OutputFormat,
    OutputOption,
    TenantOption,
)
from cluster.errors import EXIT_DEGRADED, EXIT_UNREACHABLE, EXIT_USAGE, CommandError, UsageError
from docservice.client import Options, Retrying
from docservice.client.errors import Outcome
from docservice.client.sync import BlockingCore
from docservice.client.wire import Answer, Operation, single_request, with_unique_keys
from kvnode.config.commands import DEFAULT_CLUSTER_DIRECTORY
from kvnode.views import routes
from kvnode.views.credentials import COMMAND_TOKEN_NAME

#: HTTP statuses that mean that the command's arguments or input are invalid.
_USAGE_ERROR_STATUSES: Final = (400, 413, 415, 422)
#: Enough time for one attempt.
_RETRY_DURATION_MIN_S: Final = 1.0
_ATTEMPT_TIMEOUT_S: Final = 8.0
_TOKEN_LIFETIME_DAYS: Final = 1 / 24
_WRITE_OUTCOME_MESSAGES: Final[Mapping[Outcome, str]] = {
    "not_applied": "nothing was changed",
    "unknown": "the request may or may not have been applied",
    "applied": "the request was applied",
}

PatienceOption = Annotated[
    float,
    typer.Option(
        "--patience", metavar="SECONDS", help="Seconds to keep retrying after temporary errors."
    ),
]


def client_options(retry_for_s: float) -> Options:
    """Return the options for a client that retries each request for up to ``retry_for_s``."""
    # A command has few requests in flight and backs off between attempts, so retries need no
    # budget. It needs no session either, because it has made no earlier requests.
    retrying = Retrying(try_timeout_s=_ATTEMPT_TIMEOUT_S, budget_max=math.inf)
    # The command reports failures itself.
    logging.getLogger("stele.client").addHandler(logging.NullHandler())
    return {"deadline_s": retry_for_s, "retrying": retrying, "session": False}


def find_usable_nodes(
    cluster: Cluster,
    tenant: str,
    retry_for_s: float,
    allow: Sequence[str] = ("create", "read", "delete"),
) -> tuple[dict[str, str], Options]:
    """Probe the nodes, and return ({URL: node id} of the usable nodes, client options).

    In a large cluster, only an evenly spaced sample of the nodes is probed.
    """
    options = client_options(retry_for_s)
    if tenant and not cluster.is_secure:
        raise UsageError(
            f"{cluster.var.root} is not a secure cluster, so it has no tenants. Omit --tenant."
        )
    nodes = cluster.serving_nodes()
    if tls_context := context_for_documents(cluster, nodes):
        request = routes.new_token_request(COMMAND_TOKEN_NAME, allow, tenant, _TOKEN_LIFETIME_DAYS)
        options |= {"token": lambda: cluster.send_to_any(request).token, "ca": tls_context}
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
                help="How many replicas must respond: one, two, quorum or all (default: the "
                "cluster's replication.default_level). A take always needs a majority.",
            ),
        ] = None,
        tenant: TenantOption = "",
        retry_for_s: PatienceOption = 10.0,
    ) -> None:
        super().__init__(var, output)
        self.consistency = parse_consistency(consistency)
        self.tenant, self._retry_for_s = tenant, max(retry_for_s, _RETRY_DURATION_MIN_S)

    @cached_property
    def _nodes_and_options(self) -> tuple[dict[str, str], Options]:
        return find_usable_nodes(self.cluster, self.tenant, self._retry_for_s)

    def open_client(self) -> BlockingCore:
        """Return a client of the usable nodes. The caller must close it."""
        nodes, options = self._nodes_and_options
        # Successive commands use one region, because another may lack a key's latest writes.
        region_of = {node.id: node.region for node in self.cluster.nodes}
        by_region: dict[str, list[str]] = {}
        for url, name in nodes.items():
            by_region.setdefault(region_of[name], []).append(url)
        return BlockingCore(by_region, **options)

    @contextmanager
    def connect(self) -> Iterator[Callable[[Operation], tuple[str, Answer]]]:
        """Yield a function that sends an operation, and returns its node's id and the response."""
        nodes, _ = self._nodes_and_options
        with closing(self.open_client()) as client:

            def send(operation: Operation) -> tuple[str, Answer]:
                request = single_request(operation, self.consistency)
                response = client.send(with_unique_keys(request, [operation]))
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


def check_level_of_majority(level: str | None, action: str) -> None:
    """Raise UsageError unless ``--consistency`` is the majority that an action needs."""
    if level not in (None, "quorum", "local_quorum", "each_quorum"):
        reason = f"{action} always needs a majority of the replicas"
        raise unused_option_error(f"--consistency {level}", reason)


def unused_option_error(option: str, reason: str) -> UsageError:
    """Return the error for an option that the command would have to ignore."""
    return UsageError(f"{option} would have no effect, because {reason}. Omit it.")
