"""The table of a node's admin routes, and the actions on nodes and regions."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from kvnode.admin import erasures, reports
from kvnode.admin.access import access_routes
from kvnode.admin.erasure import erase
from kvnode.admin.listener import Route, RouteResult
from kvnode.admin.lookup import serve_lookup
from kvnode.admin.recovery import recover_deleted_document
from kvnode.admin.settings import change_settings
from kvnode.admin.stored_names import translate_to_stored_names
from kvnode.errors import AdminRequestRefused
from kvnode.node import Node
from kvnode.services.jobs import Job
from kvnode.topology.settings import host_and_port
from kvnode.views.backup import RestoreBatch, StoredNamesRequest
from kvnode.views.erasure import (
    EraseDocumentsRequest,
    EraseRequest,
    EraseSubjectRequest,
    EraseTenantRequest,
    ErasureStatusRequest,
    LookupRequest,
)
from kvnode.views.former_disks import FormerDisksView
from kvnode.views.layout import CopiesRequest, LayoutCommitRequest, StagedChanges
from kvnode.views.nodes import (
    RegionsView,
)
from kvnode.views.settings import SettingsChange


def admin_routes(node: Node) -> Sequence[Route]:
    """Return all routes of a node's admin API."""
    background, changes = node.background, node.layout_changes

    def report_route(path: str, build: Callable[..., RouteResult], *, brief: bool = False) -> Route:
        """Build a GET route that responds with ``build(node)``."""
        return Route("GET", path, partial(build, node), supports_brief_response=brief)

    def erasure_route(path: str, erase: Callable[..., Awaitable[RouteResult]], body: type) -> Route:
        return Route("POST", f"erasures/{path}", partial(erase, node), body, True)

    return [
        report_route("status", reports.report_status, brief=True),
        report_route("members", reports.report_members, brief=True),
        report_route("layout", reports.report_layout, brief=True),
        report_route("ring", reports.report_ring),
        report_route("regions", reports.report_regions),
        report_route("hints", reports.report_hints),
        report_route("lifecycle", reports.report_expiry_purge_and_repair),
        report_route("quarantine", reports.report_quarantine),
        report_route("conflicts", reports.report_key_conflicts),
        Route("GET", "former-disks", lambda: FormerDisksView(node.former_disks.all())),
        report_route("backup", reports.report_backup_info),
        Route("GET", "settings", node.config.report),
        Route("POST", "settings", partial(change_settings, node), SettingsChange, True),
        Route("GET", "owners/{document_id}", partial(reports.report_document_replicas, node, "")),
        Route(
            "GET",
            "tenants/{tenant}/owners/{document_id}",
            partial(reports.report_document_replicas, node),
        ),
        Route(
            "POST",
            "recover/{document_id}",
            partial(recover_deleted_document, node, ""),
            bytes,
            True,
        ),
        Route(
            "POST",
            "tenants/{tenant}/recover/{document_id}",
            partial(recover_deleted_document, node),
            bytes,
            True,
        ),
        Route("POST", "lookup", partial(serve_lookup, node), LookupRequest),
        Route("POST", "erase", partial(erase, node), EraseRequest, True),
        erasure_route("documents", erasures.erase_documents, EraseDocumentsRequest),
        erasure_route("subject", erasures.erase_subject, EraseSubjectRequest),
        erasure_route("tenant", erasures.erase_tenant, EraseTenantRequest),
        Route(
            "POST", "erasures/status", partial(erasures.erasure_status, node), ErasureStatusRequest
        ),
        Route("POST", "backup", background.backup_reader.handle_encoded_request, bytes),
        Route("POST", "backup/names", partial(translate_to_stored_names, node), StoredNamesRequest),
        Route("POST", "restore", background.restorer.restore_batch, RestoreBatch),
        Route("POST", "repair", background.antientropy.repair_now),
        Route("POST", "trust", background.ledger.unfence_all),
        Route("GET", "upgrade", node.upgrade.collect_upgrade_status),
        Route("POST", "upgrade/finalize", node.upgrade.enable_newest_format),
        Route("GET", "clock", node.clocks.clock_status),
        Route("POST", "clock/confirm", node.clocks.accept_current_time),
        Route("POST", "nodes/{node}/drain", partial(drain_or_resume_node, node)),
        Route("DELETE", "nodes/{node}/drain", partial(drain_or_resume_node, node, back=True)),
        Route("POST", "nodes/{node}/leave", changes.start_node_removal),
        Route("POST", "nodes/{node}/replace", changes.rebuild_node),
        Route("POST", "nodes/{node}/wiped", partial(confirm_wiped, node), None, True),
        Route("POST", "layout/stage", changes.stage, StagedChanges),
        Route("POST", "layout/plan", changes.preview_staged_change),
        Route("POST", "layout/commit", changes.commit, LayoutCommitRequest),
        Route("POST", "layout/copies", changes.raise_copies, CopiesRequest),
        Route("POST", "layout/revert", changes.discard_staged_change),
        Route("POST", "gone/{region}", partial(declare_region_gone_or_back, node, gone=True)),
        Route("POST", "back/{region}", partial(declare_region_gone_or_back, node, gone=False)),
        *access_routes(node),
    ]


def drain_or_resume_node(node: Node, name: str, *, back: bool = False) -> Job | None:
    """Start draining this node, or put it back in service if ``back`` is set.

    Returns the job that tracks the drain, or None if ``back`` is set. Raises AdminRequestRefused if
    ``name`` is not this node's id, or if this node is shutting down.
    """
    if name == node.own_settings.id:
        draining = node.background.drain
        if not back:
            return draining.begin()
        draining.return_to_service()
        return None
    members = (member for layout in node.rings.layouts.values() for member in layout.members)
    known = {member.id: member for member in (*members, *node.settings.node)}
    if name not in known:
        raise AdminRequestRefused(f"there is no node {name!r}; the nodes are {', '.join(known)}")
    other = node.access.node_with_current_address(known[name])
    url = f"http{'s' if node.certificates else ''}://{host_and_port(other.host, other.ops_port)}"
    raise AdminRequestRefused(
        f"the request for node {name} was sent to node {node.own_settings.id}; "
        f"send the request to {url}/admin/nodes/{name}/drain"
    )


async def confirm_wiped(node: Node, name: str, operator: str) -> FormerDisksView:
    """Record that the former disks of the node ``name`` are wiped, and return their records.

    Raises AdminRequestRefused if there is no such disk, or if this node's disk is full.
    """
    if node.replica.out_of_space:
        raise AdminRequestRefused(f"the disk of {node.own_settings.id} is full: free space first")
    disks = node.former_disks.confirm_wiped(name)
    await node.replica.wait_until_durable()
    node.log.info("disk.wiped", of=name, by=operator)
    return FormerDisksView(disks)


async def declare_region_gone_or_back(node: Node, region: str, *, gone: bool) -> RegionsView:
    """Record that an operator has declared a region lost (``gone=True``) or back in service.

    Returns the state of all regions once the change is on disk. Raises AdminRequestRefused if the
    region is unknown. It is also raised if a node is asked to declare its own region lost, or to
    declare another region lost while its own region is declared lost.
    """
    node.gone_region_tracker.declare_region_state(region, gone=gone)
    await node.replica.wait_until_durable()
    return reports.report_regions(node)
