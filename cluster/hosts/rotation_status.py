"""Compares the nodes' credentials with the operator's files, for ``rotate`` and others."""

import shlex
import ssl
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final

from cluster.admin import api, discovery
from cluster.admin.api import NoResponse
from cluster.admin.cluster import Cluster, ClusterUnreachable, map_in_threads
from cluster.deployment.operator_file import OperatorFile
from cluster.directory import ClusterDirectory
from cluster.secure.files import ClusterFiles
from kvnode.config.commands import quote_path
from kvnode.security.trust import Stage, newest_authority_fingerprint
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes
from kvnode.views.credentials import (
    COMMAND_TOKEN_NAME,
    CredentialsView,
    OperatorFileUse,
    TokenUse,
    tokens_in_use,
)
from kvnode.views.findings import Finding, Severity, make_finding
from kvnode.views.formatting import format_duration
from kvnode.views.nodes import IssuedTokensSummary
from kvnode.views.templates import FindingValues

#: Each process's report, or the reason why there is none.
Reports = Mapping[str, CredentialsView | NoResponse]
#: A follower reads a new operator file once its current update has ended.
_FOLLOWER_SWITCH_S: Final = 60.0


def fetch_reports(cluster: Cluster, nodes: Sequence[NodeSettings]) -> Reports:
    received, errors = cluster.try_each(lambda node: api.send(node, routes.CREDENTIALS()), nodes)
    return {**received, **errors}


def received_views(reports: Reports) -> list[CredentialsView]:
    return [view for view in reports.values() if isinstance(view, CredentialsView)]


def describe_lag(view: CredentialsView, stage: Stage, authority: str) -> str:
    """Return how a process falls short of a stage, or "" if it has reached that stage."""
    if view.stage.number < stage.number:
        return f"still has the credentials of {view.stage}"
    is_same_ca = view.authority == newest_authority_fingerprint(authority)
    if view.stage.generation == stage.generation and not is_same_ca:
        return "has a CA from a rotation that was started elsewhere"
    return ""


def service_name(address: str) -> str:
    return f"document service on {address}"


def find_lagging(reports: Reports, stage: Stage, authority: str) -> dict[str, str]:
    """Return each process that is not known to have reached a stage, with the reason."""
    lagging = {}
    for view in received_views(reports):
        # To a node that is ahead, as in another region, processes at this stage lag too.
        if view.stage == stage:
            for name in (*view.lagging_nodes, *map(service_name, view.lagging_services)):
                lagging[name] = "is connected with earlier credentials"
    for name, report in reports.items():
        if isinstance(report, NoResponse):
            reason = report.reason if isinstance(report, api.AccessDenied) else report
            lagging[name] = f"cannot be queried ({reason})"
        elif lag := describe_lag(report, stage, authority):
            lagging[name] = lag
    return dict(sorted(lagging.items()))


def used_tokens(reports: Reports) -> list[TokenUse]:
    return tokens_in_use(use for view in received_views(reports) for use in view.tokens)


def old_operator_files(
    reports: Reports, generation: int, own_name: str, renewed_at_s: float
) -> list[OperatorFileUse]:
    """Return the latest use of each operator file that is older than ``generation``.

    A follower may finish an update with the caller's file after that was renewed. A node then keeps
    reporting the old file, because it looks like a second copy on that host. That use is omitted.
    """
    uses = [use for view in received_views(reports) for use in view.operator_files]
    renewed = {use.client for use in uses if use.name == own_name and use.generation >= generation}

    def was_switching(use: OperatorFileUse) -> bool:
        used_at_s = use.expires_at_s - use.left_s - use.idle_s
        is_own = use.name == own_name and use.client in renewed
        return is_own and 0 <= used_at_s - renewed_at_s + 1 <= _FOLLOWER_SWITCH_S

    latest = {
        (use.name, use.client): use
        for use in sorted(uses, key=lambda use: -use.idle_s)
        if use.generation < generation and not was_switching(use)
    }
    return [latest[key] for key in sorted(latest)]


def expiring_operator_file_findings(own: OperatorFile, reports: Reports) -> Iterator[Finding]:
    """Yield a finding for each operator file that the nodes have seen, and that expires soon.

    Copies of ``own`` are omitted, because the advice on that file covers them.
    """
    uses = (use for view in received_views(reports) for use in view.operator_files)
    expiring = {(use.name, use.client, use.expires_at_s): use for use in uses if use.expires_soon}
    for (name, client, expires_at_s), use in sorted(expiring.items()):
        if (name, expires_at_s) != (own.credentials.name, own.expires_at_s):
            end = f"expires in {format_duration(use.left_s)}" if use.left_s > 0 else "has expired"
            yield make_finding(
                "certificate",
                f"the file of {name} on {client}",
                severity=None if use.left_s > 0 else Severity.CRITICAL,
                **own.values_to_replace_copy(name) | {"why": f"has a certificate that {end}"},
            )


def installed_token_files(var: ClusterDirectory) -> dict[str, str]:
    """Return the files that the timer of this cluster's service renews, quoted, by their name."""
    with suppress(OSError):
        if directory := var.host.tokens_directory:
            return {file.name: quote_path(file) for file in directory.iterdir()}
    return {}


def expiring_token_findings(reports: Reports, files: Mapping[str, str] = {}) -> Iterator[Finding]:
    """Yield a finding for each token in use that expires soon, or has expired."""
    views = received_views(reports)
    for use in tokens_in_use(use for view in views for use in (*view.tokens, *view.expired_tokens)):
        if use.expires_soon:
            values = FindingValues(host=use.client, arguments=token_arguments(use))
            if use.name in files:
                values |= {"kind": "token-file", "file": files[use.name]}
            yield make_finding(
                "token-expiring" if use.left_s > 0 else "token-expired",
                f"token {use.name}",
                **values | {"why": format_duration(abs(use.left_s))},
            )


def tenants_by_token_name(
    issued: Iterable[IssuedTokensSummary], now_s: float
) -> dict[str, list[str]]:
    """Return the tenants for which each name has a valid token."""
    tenants: dict[str, list[str]] = {}
    for token in issued:
        is_valid = datetime.fromisoformat(token.expires_at).timestamp() > now_s
        if is_valid and token.name != COMMAND_TOKEN_NAME:
            tenants.setdefault(token.name, []).append(token.tenant)
    return tenants


def _mixed_tenant_findings(
    cluster: Cluster, nodes: Sequence[NodeSettings], now_s: float
) -> Iterator[Finding]:
    try:
        issued = cluster.send_to_any(routes.TOKENS(), nodes).issued if nodes else []
    except ClusterUnreachable:
        yield make_finding("credentials-unread", *(node.id for node in nodes))
        return
    for name, tenants in tenants_by_token_name(issued, now_s).items():
        if len(tenants) > 1:
            others = [tenant or "_default" for tenant in tenants]
            # One name for each customer's tenant may be intended, and must not fail the doctor.
            severity = Severity.WARNING if "" in tenants else Severity.NOTE
            yield make_finding(
                "token-tenants", f"token {name}", severity=severity, others=others, arguments=name
            )


def token_arguments(use: TokenUse) -> str:
    """Return the arguments of ``stele token new`` that replace a token."""
    tenant = ["--tenant", use.tenant] if use.tenant else []
    # Earlier releases issued tenants' tokens with ``operate``, which now grants them only metrics.
    scopes = dict.fromkeys(
        "metrics" if tenant and scope == "operate" else scope for scope in use.scopes
    )
    return shlex.join([use.name, "--allow", ",".join(scopes), *tenant])


def repeatable_step(stage: Stage) -> str:
    """Return the subcommand of ``stele rotate`` that brings lagging processes to a stage."""
    return "start" if stage.phase == "overlap" else "finish"


def left_behind_finding(var: ClusterDirectory, node: NodeSettings, file: Path) -> Finding:
    """Return the finding for a node that can get the current credentials only as a file."""
    return make_finding(
        "rotation-missed",
        node.id,
        kind=var.advice.remedies.kind_of_missed_rotation,
        host=node.host,
        file=str(file),
    )


def credentials_findings(
    cluster: Cluster, responding: Sequence[NodeSettings], unresponsive: Sequence[NodeSettings]
) -> Iterator[Finding]:
    """Yield the findings about expiring credentials, an unfinished rotation, and lagging nodes."""
    files, reports = ClusterFiles(cluster.var), fetch_reports(cluster, responding)
    # A node reports on the certificate in its own file.
    is_operator = files.operator_file().credentials.kind == "operator"
    if is_operator and (expiring := files.operator_file().expiry_finding(time.time())):
        yield expiring
    yield from expiring_operator_file_findings(files.operator_file(), reports)
    yield from expiring_token_findings(reports, installed_token_files(cluster.var))
    readable = [node for node in responding if isinstance(reports[node.id], CredentialsView)]
    yield from _mixed_tenant_findings(cluster, readable, time.time())
    own, views = files.operator_bundle(), received_views(reports)
    stage = max([own.stage, *(view.stage for view in views)], key=lambda stage: stage.number)
    if stage.is_rotating:
        yield make_finding("rotation-unfinished", "the cluster")
    if not own.generation:
        # After a rotation, these nodes are reported as lagging.
        if unread := [name for name, report in reports.items() if isinstance(report, NoResponse)]:
            yield make_finding("credentials-unread", *unread)
        return
    step = repeatable_step(stage)
    node_kind = cluster.var.advice.remedies.kind_of_lagging_node
    for name, reason in find_lagging(reports, own.stage, own.authority).items():
        kind = "service" if name.startswith(service_name("")) else node_kind
        severity = None if stage.is_rotating else Severity.CRITICAL
        yield make_finding(
            "rotation-lagging", name, severity=severity, why=reason, phase=step, kind=kind
        )
    generations = map_in_threads(_presented_generation, unresponsive)
    for node, generation in zip(unresponsive, generations, strict=True):
        if generation is None or generation >= stage.generation:
            continue
        if generation in stage.accepted_generations:
            why = "does not accept the new credentials"
            yield make_finding("rotation-lagging", node.id, why=why, phase=step, kind=node_kind)
        else:
            file = files.node_file_path(node.id) if is_operator else Path(f"{node.id}.stele")
            yield left_behind_finding(cluster.var, node, file)


def _presented_generation(node: NodeSettings) -> int | None:
    """Return the generation of a node's certificate, or None if it presents none of its own."""
    from kvnode.security import authority  # noqa: PLC0415 (slow to import)

    certificate = fetch_presented_certificate(node, discovery.PROBE_TIMEOUT_S)
    return authority.certificate_generation(certificate) if certificate else None


def fetch_presented_certificate(node: NodeSettings, timeout_s: float) -> str:
    """Return a node's certificate, or "" if it presents none of its own.

    The certificate is not verified, because its CA may be retired or unknown here. So it must not
    be the reason to trust the node.
    """
    from kvnode.security import authority  # noqa: PLC0415 (slow to import)

    try:
        certificate = ssl.get_server_certificate((node.host, node.ops_port), timeout=timeout_s)
        subject = authority.certificate_subject(certificate)
    except OSError, ValueError:
        return ""
    return certificate if subject == ("node", node.cluster_id, node.id) else ""
