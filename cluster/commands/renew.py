"""``stele renew``: replaces the certificates of the nodes and of the operator's file."""

from functools import partial
from typing import Annotated

import typer

from cluster.admin import api
from cluster.admin.api import NoResponse, RequestRejected
from cluster.admin.cluster import Cluster, map_in_threads
from cluster.commands.hosts import CertificateHostNamesOption
from cluster.commands.options import Invocation, OptionalNodesArgument
from cluster.deployment.operator_file import OperatorFile
from cluster.errors import UsageError
from cluster.hosts.rotation_status import (
    Reports,
    expiring_operator_file_findings,
    fetch_presented_certificate,
    fetch_reports,
)
from cluster.runners.choice import runner_of
from cluster.secure.ca_key import is_due_for_renewal
from cluster.secure.files import ClusterFiles
from cluster.secure.plan import parse_certificate_names
from kvnode.runtime.paths import exists
from kvnode.views import routes
from kvnode.views.findings import describe_finding
from kvnode.views.formatting import format_list


def renew(
    call: Invocation,
    nodes: OptionalNodesArgument = None,
    name: CertificateHostNamesOption = None,
    region: Annotated[str | None, typer.Option(help="Renew only this region's nodes.")] = None,
    if_due: Annotated[
        bool,
        typer.Option(
            "--if-due",
            help="Do nothing unless a certificate expires within 90 days, or is not valid yet.",
        ),
    ] = False,
) -> None:
    """Renew the nodes' TLS certificates without a restart.

    This works even if the certificates have expired. If you name no NODE, the command renews the
    certificates of all nodes and your own operator certificate. Replace the copies of your operator
    file afterwards, such as the backup host's.

    Host names that you added earlier with --name stay in the certificates. To replace them, pass
    --name again. Exits with code 1 if a node could not be reached.
    """
    cluster_files = ClusterFiles(call.var)
    _check_selection(call, nodes, name, region, if_due=if_due)
    names = None if name is None else parse_certificate_names(name)
    if if_due and not _is_any_due(call, cluster_files.operator_file()):
        return
    if not nodes:
        cluster_files.renew_operator_certificate()
        call.report(f"{call.var.credentials.cluster_file} has a new certificate")
    cluster = Cluster(call.var, partial(call.var.settings, allow_expired=True))
    hosts_in_file = {node.id: node.host for node in cluster.file.node}
    runner_of(call).sync_files(cluster)
    current = [node for node in cluster.roster.current if region in (None, node.region)]
    selected, unreachable = [], []
    for member in cluster.nodes_named(nodes) if nodes else current:
        if hosts_in_file.get(member.id, member.host) == member.host:
            selected.append(member)
            continue
        # The thief of a node file can register an address, and a certificate would confirm it.
        unreachable.append(member.id)
        call.report(
            f"{member.id} still has its old certificate, because it has moved to {member.host}; "
            f"if that host is yours, run `stele renew {member.id}`"
        )
    for node, credentials in cluster_files.renew_node_certificates(selected, names).items():
        new = {"certificate": credentials.certificate, "key": credentials.key}
        try:
            api.send(cluster.node_named(node), routes.RENEW_CERTIFICATE(body=new))
        except (RequestRejected, NoResponse) as error:
            unreachable.append(node)
            advice = f"retry with `stele renew {node}`, or copy the new node file to its host"
            call.report(f"{node} still has its old certificate: {error}; {advice}")
        else:
            call.report(f"{node} uses a new certificate")
    renewed = [node.id for node in selected if node.id not in unreachable]
    if not nodes:
        reports = fetch_reports(cluster, cluster.nodes_named(renewed))
        _report_certificates_not_renewed(call, cluster_files.operator_file(), reports)
    call.print_final_result(
        {"renewed": renewed, "silent": unreachable}, exit_code=bool(unreachable)
    )


def _check_selection(
    call: Invocation,
    nodes: list[str] | None,
    name: list[str] | None,
    region: str | None,
    *,
    if_due: bool,
) -> None:
    if nodes and name:
        raise UsageError(
            "--name applies to all nodes, so it cannot be combined with NODE arguments. Omit the "
            "NODE arguments."
        )
    if if_due and (nodes or name or region):
        raise UsageError("--if-due renews all certificates as they are. Omit the other arguments.")
    if nodes and region:
        raise UsageError(
            "--region cannot be combined with NODE arguments. Pass either a region or node names."
        )
    if region and region not in (regions := call.var.settings().region_names):
        raise UsageError(f"there is no region {region}. Choose one of {', '.join(regions)}.")


def _is_any_due(call: Invocation, own: OperatorFile) -> bool:
    """Return whether any certificate needs a renewal, and otherwise print the result."""
    if is_due_for_renewal(own.credentials.certificate):
        return True
    # A node file gets its new certificate even while the node is down, so only the node can tell.
    nodes = Cluster(call.var, partial(call.var.settings, allow_expired=True)).roster.current
    fetch = partial(fetch_presented_certificate, timeout_s=routes.DEFAULT_TIMEOUT_S)
    presented = map_in_threads(fetch, nodes)
    if any(map(is_due_for_renewal, filter(None, presented))):
        return True
    silent = [node.id for node, text in zip(nodes, presented, strict=True) if not text]
    unchecked = f", but {format_list(silent)} did not respond" if silent else ""
    call.print_final_result(
        {"renewed": [], "silent": silent},
        f"no certificate is due{unchecked}",
        exit_code=bool(silent),
    )
    return False


def _report_certificates_not_renewed(call: Invocation, own: OperatorFile, reports: Reports) -> None:
    """Name the certificates that ``stele renew`` cannot reach."""
    # The follower of `stele serve` reads the file that was just renewed.
    if call.var.host.backup is None:
        call.report(
            f"copies of {own.path.name}, such as the backup host's, keep their old certificate; "
            "replace them with the new file"
        )
    for finding in expiring_operator_file_findings(own, reports):
        message = describe_finding(finding)
        call.report(message.summary if finding.values["file"] == own.path.name else str(message))
    if exists(call.var.load_balancer_config_file) and not call.var.settings().tls.certificate:
        call.report("the load balancer keeps its certificate until `stele restart edge`")
