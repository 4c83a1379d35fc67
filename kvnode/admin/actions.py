"""The handlers of a node's admin routes, and the actions on nodes and regions."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from kvnode.admin import erasure_routes, reports
from kvnode.admin.access import access_routes
from kvnode.admin.document_erasure import erase
from kvnode.admin.listener import Route, RouteResult
from kvnode.admin.lookup import serve_lookup
from kvnode.admin.period_recovery import recover_page
from kvnode.admin.recovery import recover_deleted_document
from kvnode.admin.recovery_search import list_candidates
from kvnode.admin.settings import change_settings
from kvnode.admin.stored_names import translate_to_stored_names
from kvnode.errors import AdminRequestRefused
from kvnode.node import Node
from kvnode.services.jobs import Job
from kvnode.topology.settings import host_and_port
from kvnode.views import routes
from kvnode.views.backup import RestoreBatch, StoredNamesRequest
from kvnode.views.erasure import (
    EraseDocumentsRequest,
    EraseRequest,
    EraseSubjectRequest,
    EraseTenantRequest,
    ErasureStatusRequest,
    LookupRequest,
    ReplayRequest,
    VerifyReceiptsRequest,
)
from kvnode.views.follower import BackupName, Confirmation, GateOrder, MarkRequest, Reservation
from kvnode.views.former_disks import FormerDisksView
from kvnode.views.layout import CopiesRequest, LayoutCommitRequest, StagedChanges
from kvnode.views.nodes import (
    RegionsView,
)
from kvnode.views.recovery import CandidatesRequest, RecoveriesRequest
from kvnode.views.regions import NewRegion
from kvnode.views.routes import AdminRoute
from kvnode.views.settings import SettingsChange


def admin_routes(node: Node) -> Sequence[Route]:
    """Return all routes of a node's admin API."""
    background, changes = node.background, node.layout_changes

    def report_route(
        route: AdminRoute[Any], build: Callable[..., RouteResult], *, brief: bool = False
    ) -> Route:
        """Build a GET route that responds with ``build(node)``."""
        return Route(route, partial(build, node), supports_brief_response=brief)

    def erasure_route(
        route: AdminRoute[Any], erase: Callable[..., Awaitable[RouteResult]], body: type
    ) -> Route:
        return Route(route, partial(erase, node), body, True)

    return [
        report_route(routes.CLUSTER, reports.report_cluster),
        report_route(routes.STATUS, reports.report_status, brief=True),
        report_route(routes.MEMBERS, reports.report_members, brief=True),
        report_route(routes.LAYOUT, reports.report_layout, brief=True),
        report_route(routes.RING, reports.report_ring),
        report_route(routes.REGIONS, reports.report_regions),
        report_route(routes.HINTS, reports.report_hints),
        report_route(routes.LIFECYCLE, reports.report_expiry_purge_and_repair),
        report_route(routes.QUARANTINE, reports.report_quarantine),
        report_route(routes.CONFLICTS, reports.report_key_conflicts),
        Route(routes.FORMER_DISKS, lambda: FormerDisksView(node.former_disks.all())),
        report_route(routes.BACKUP_INFO, reports.report_backup_info, brief=True),
        Route(routes.SETTINGS, node.config.report),
        Route(routes.CHANGE_SETTINGS, partial(change_settings, node), SettingsChange, True),
        Route(routes.OWNERS, partial(reports.report_document_replicas, node, "")),
        Route(
            routes.TENANT_OWNERS,
            partial(reports.report_document_replicas, node),
        ),
        Route(
            routes.RECOVER,
            partial(recover_deleted_document, node, ""),
            bytes,
            True,
        ),
        Route(
            routes.TENANT_RECOVER,
            partial(recover_deleted_document, node),
            bytes,
            True,
        ),
        Route(routes.RECOVERY_CANDIDATES, partial(list_candidates, node), CandidatesRequest),
        Route(routes.RECOVERIES, partial(recover_page, node), RecoveriesRequest, True),
        Route(routes.LOOKUP, partial(serve_lookup, node), LookupRequest),
        Route(routes.ERASE, partial(erase, node), EraseRequest, True),
        erasure_route(
            routes.ERASE_DOCUMENTS, erasure_routes.erase_documents, EraseDocumentsRequest
        ),
        erasure_route(routes.ERASE_SUBJECT, erasure_routes.erase_subject, EraseSubjectRequest),
        erasure_route(routes.ERASE_TENANT, erasure_routes.erase_tenant, EraseTenantRequest),
        erasure_route(routes.REPLAY_ERASURE, erasure_routes.replay_erasure, ReplayRequest),
        Route(
            routes.VERIFY_RECEIPTS,
            partial(erasure_routes.verify_receipts, node),
            VerifyReceiptsRequest,
        ),
        Route(
            routes.ERASURE_STATUS,
            partial(erasure_routes.erasure_status, node),
            ErasureStatusRequest,
        ),
        Route(routes.BACKUP_QUERY, background.backup_reader.handle_encoded_request, bytes),
        Route(routes.STORED_NAMES, partial(translate_to_stored_names, node), StoredNamesRequest),
        Route(routes.RESTORE, background.restorer.restore_batch, RestoreBatch),
        Route(routes.FOLLOWED_BACKUP, node.followed_backup.report),
        Route(routes.FOLLOW, node.followed_backup.follow, BackupName),
        Route(routes.UNFOLLOW, node.followed_backup.unfollow),
        Route(routes.FOLLOWER_MARK, node.followed_backup.mark, MarkRequest),
        Route(routes.FOLLOWER_RESERVE, node.followed_backup.reserve, Reservation),
        Route(routes.FOLLOWER_CONFIRM, node.followed_backup.confirm, Confirmation),
        Route(routes.FOLLOWER_GATE, node.followed_backup.apply_gate_order, GateOrder),
        Route(routes.ACCEPT_LOSS, node.followed_backup.accept_loss),
        Route(routes.REPAIR, background.antientropy.repair_now),
        Route(routes.TRUST, background.ledger.unfence_all),
        Route(routes.ADOPT_NODE_KEYS, background.wrapping.confirm_list, None, True),
        Route(routes.UPGRADE, node.upgrade.collect_upgrade_status),
        Route(routes.FINALIZE_UPGRADE, node.upgrade.enable_newest_format),
        Route(routes.RAISE_FORMAT, node.upgrade.enable_format, int),
        Route(routes.CLOCK, node.clocks.clock_status),
        Route(routes.CONFIRM_CLOCK, node.clocks.accept_current_time),
        Route(routes.DRAIN, partial(drain_or_resume_node, node)),
        Route(routes.END_DRAIN, partial(drain_or_resume_node, node, back=True)),
        Route(routes.LEAVE, partial(_start_durably, node, changes.start_node_removal)),
        Route(routes.REPLACE, partial(_start_durably, node, changes.rebuild_node)),
        Route(routes.CONFIRM_WIPED, partial(confirm_wiped, node), None, True),
        Route(routes.STAGE_LAYOUT, changes.stage, StagedChanges),
        Route(routes.PLAN_LAYOUT, changes.preview_staged_change),
        Route(
            routes.COMMIT_LAYOUT,
            partial(_start_durably, node, changes.commit),
            LayoutCommitRequest,
        ),
        Route(routes.RAISE_COPIES, changes.raise_copies, CopiesRequest),
        Route(routes.REVERT_LAYOUT, changes.discard_staged_change),
        Route(routes.REGION_GONE, partial(declare_region_gone_or_back, node, gone=True)),
        Route(routes.REGION_BACK, partial(declare_region_gone_or_back, node, gone=False)),
        Route(routes.ADD_REGION, partial(add_region, node), NewRegion),
        Route(routes.RETIRE_REGION, partial(retire_region, node)),
        Route(routes.FORGET_REGION, partial(forget_region, node)),
        *access_routes(node),
    ]


async def _start_durably[Argument](
    node: Node, start: Callable[[Argument], Job], argument: Argument
) -> Job:
    """Start a job that continues after a restart, and return it once a crash cannot undo that."""
    _refuse_if_disk_is_full(node)
    job = start(argument)
    await node.replica.disk.wait_until_durable()
    return job


def _refuse_if_disk_is_full(node: Node) -> None:
    if node.replica.disk.out_of_space:
        raise AdminRequestRefused(f"the disk of {node.own_settings.id} is full: free space first")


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
        f"send the request to {url}{routes.DRAIN(name).target}"
    )


async def confirm_wiped(node: Node, name: str, operator: str) -> FormerDisksView:
    """Record that the former disks of the node ``name`` are wiped, and return their records.

    Raises AdminRequestRefused if there is no such disk, or if this node's disk is full.
    """
    _refuse_if_disk_is_full(node)
    disks = node.former_disks.confirm_wiped(name)
    await node.replica.disk.wait_until_durable()
    node.log.info("disk.wiped", of=name, by=operator)
    return FormerDisksView(disks)


async def declare_region_gone_or_back(node: Node, region: str, *, gone: bool) -> RegionsView:
    """Record that an operator has declared a region lost (``gone=True``) or back in service.

    Returns the state of all regions once the change is on disk. Raises AdminRequestRefused if the
    region is unknown. It is also raised if a node is asked to declare its own region lost, or to
    declare another region lost while its own region is declared lost.
    """
    states = node.state.region_states
    if not gone and region in states.retiring_regions and not states.is_declared_gone(region):
        node.background.retirement.cancel(region)
    else:
        node.gone_region_tracker.declare_region_state(region, gone=gone)
    await node.replica.disk.wait_until_durable()
    return reports.report_regions(node)


async def add_region(node: Node, new: NewRegion) -> RegionsView:
    await node.background.region_addition.add(new)
    return reports.report_regions(node)


async def retire_region(node: Node, region: str) -> RegionsView:
    await node.background.retirement.begin(region)
    return reports.report_regions(node)


async def forget_region(node: Node, region: str) -> RegionsView:
    _refuse_if_disk_is_full(node)
    node.background.retirement.forget(region)
    await node.replica.disk.wait_until_durable()
    return reports.report_regions(node)
