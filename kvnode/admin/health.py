"""The health checks of a node.

A failing readiness check makes ``/readyz`` report the node as not ready, with a reason. The other
checks produce *findings*: problem reports with a code and advice (``kvnode.views.findings``). For
some problems, the faulty node can be identified only by comparing the reports of several nodes.
``kvnode.views.doctor`` produces those findings.
"""

from collections.abc import Iterator, Sequence
from enum import Enum
from typing import Final, Unpack

import msgspec

from kvnode.config.running import RunningSettings
from kvnode.errors import Damage
from kvnode.node import PEER_CONNECT_GRACE_S, Node
from kvnode.replica.quarantine import QuarantineState
from kvnode.rpc.rejections import ConnectionRejection
from kvnode.storage.places import is_old_database
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import ACCESS_LOG_KEY
from kvnode.views.catalog import FindingCode
from kvnode.views.doctor import DISCONNECT_WARNING_AFTER_S, LAYOUT_STUCK_AFTER_S
from kvnode.views.expiry import certificate_findings
from kvnode.views.findings import Finding, Severity, describe_finding, make_finding
from kvnode.views.formatting import format_count, format_tenant
from kvnode.views.key_usage import key_list_findings, wrapping_findings
from kvnode.views.nodes import (
    DOWNTIME_REPORT_THRESHOLD_S,
    RESTORING_REASON,
    DrainState,
)
from kvnode.views.templates import FindingValues

#: Other modules find these health checks by name.
EVENT_LOOP_LAG_CHECK_NAME: Final = "lag"
MEMBERSHIP_CHECK_NAME: Final = "membership"
CATCH_UP_CHECK_NAME: Final = "catch-up"
_WRITES_CHECK_NAME: Final = "writes"
#: Event loop lag above this is reported, because it delays every request. The lag is an average
#: over recent wake-ups, so a single short stall is not reported.
EVENT_LOOP_LAG_WARNING_S: Final = 1.0
#: A disk is reported as slow when a write takes this long on average. A healthy disk stays below
#: 0.1 s.
_SLOW_DISK_WRITE_S: Final = 0.3
#: Load balancers avoid a node whose writes take this long.
_STALLED_DISK_WRITE_S: Final = 1.0
#: A purge is reported as stuck after waiting this long for a node.
PURGE_STUCK_AFTER_S: Final = 300.0
#: Anti-entropy repair with a peer is overdue if none has completed for this many repair intervals.
_REPAIR_OVERDUE_AFTER_ROUNDS: Final = 3
#: A repair is never reported as overdue before this time, even if the repair interval is short.
_REPAIR_OVERDUE_MIN_S: Final = 60.0
#: If gossip shows that a peer was active at least this long after this node lost its connection to
#: the peer, then other nodes can still reach that peer.
_PEER_STILL_ALIVE_MARGIN_S: Final = 1.0
#: The text of the warning about a cluster that runs with ``insecure = true``.
INSECURE_MODE_WARNING: Final = describe_finding(make_finding("openness", "")).symptom
#: If only these checks fail, the node still serves the requests for which enough replicas are up,
#: and returns 503 for the rest. A load balancer may use it while no node is ready.
_NON_FATAL_READINESS_CHECKS: Final = frozenset(
    {"quorum", "peers", "joining", "fences", "time", CATCH_UP_CHECK_NAME}
)
#: These checks have the severity NOTE, because they indicate no loss of redundancy or headroom
#: that lasts while all nodes are up.
_INFORMATIONAL_CHECKS: Final = frozenset(
    {
        "commits",
        "slow-peers",
        "conflicts",
        "damage",
        "keys",
        "sealing",
        "wrapping",
        "orphans",
        "comparisons",
        "downtime",
        "probation",
        "erasure",
        "unwiped",
        "medium",
        "strays",
        "access-log",
        "settings",
    }
)
#: The alert has the same threshold.
_ERASURE_LIMIT_WARNING_SHARE: Final = 0.5
_UNREADY_REASON_BY_DRAIN_STATE: Final = {
    DrainState.SERVING: "",
    DrainState.DRAINING: "an operator is draining it",
    DrainState.DRAINED: "an operator has drained it",
    DrainState.STOPPING: "draining",
}


class CheckSeverity(Enum):
    """How a failing check affects the node."""

    #: Most requests would fail or return unreliable results, so the node is not ready.
    UNREADY = "unready"
    #: The node serves requests, with reduced redundancy or headroom.
    WARNING = "warning"
    #: The node serves requests normally, but an operator should know about the condition.
    NOTE = "note"


class HealthCheckResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of one health check."""

    name: str
    severity: CheckSeverity = msgspec.field(name="weight")
    #: The problem, phrased to follow the node's name; empty if the check passes.
    problem: str = msgspec.field(name="trouble")
    findings: Sequence[Finding] = ()


def run_readiness_checks(node: Node) -> list[HealthCheckResult]:
    """Run the health checks that can make a node unready."""
    joining = sum(
        node.placement.serves_reads_by_partition[partition]
        for partition in node.lease_manager.partitions_without_lease
    )
    fenced = sum(
        node.placement.serves_reads_by_partition[partition]
        for partition in node.background.ledger.fenced_partitions()
    )
    unready = {
        "draining": _UNREADY_REASON_BY_DRAIN_STATE[node.background.drain.state],
        "region": node.state.region_states.describe_own_problem(),
        MEMBERSHIP_CHECK_NAME: membership_problem(node),
        "backup": node.client_gate.closed_reason(),
        "time": node.state.clock_guard.wrong_clock_message,
        "quorum": _quorum_problem(node),
        "peers": _startup_peer_wait_problem(node),
        "joining": f"a peer must confirm this disk for {format_count(joining, 'partition')}"
        if joining
        else "",
        "fences": f"rebuilding {format_count(fenced, 'partition')}" if fenced else "",
        CATCH_UP_CHECK_NAME: node.background.region_catch_up.describe_return(),
    }
    if unready["region"] == unready[MEMBERSHIP_CHECK_NAME] != "":
        # Nothing else matters for a node whose region is not in the cluster.
        unready = dict.fromkeys(unready, "") | {MEMBERSHIP_CHECK_NAME: unready["region"]}
    if node.is_restoring:
        # The restore ends a closure, and lifts the fences of a database that has replaced a
        # corrupt one.
        unready |= {"restore": RESTORING_REASON, "backup": "", "fences": ""}
    return [HealthCheckResult(name, CheckSeverity.UNREADY, text) for name, text in unready.items()]


def run_checks(node: Node) -> list[HealthCheckResult]:
    """Run all health checks of a node."""
    warnings = {
        "hellos": _handshake_problem(node),
        "regions": _unreachable_regions_problem(node),
        "layout": _stuck_layout_change_problem(node),
    }
    return [
        *run_readiness_checks(node),
        *(HealthCheckResult(name, CheckSeverity.WARNING, text) for name, text in warnings.items()),
        HealthCheckResult("links", CheckSeverity.NOTE, _unreachable_peers_problem(node)),
        HealthCheckResult(_WRITES_CHECK_NAME, CheckSeverity.NOTE, _write_problem(node)),
        *(
            _build_check_result(node, name, results)
            for name, results in findings_by_check(node).items()
        ),
    ]


def _write_problem(node: Node) -> str:
    disk = node.replica.disk
    if node.replica.disk_low or disk.out_of_space:
        return "is short of disk space, so load balancers prefer other nodes"
    is_slow = (
        max(disk.average_commit_duration_s(), disk.running_commit_s()) >= _STALLED_DISK_WRITE_S
    )
    return "has a stalled disk, so load balancers prefer other nodes" if is_slow else ""


def _build_check_result(node: Node, name: str, results: Sequence[Finding]) -> HealthCheckResult:
    """Build the result of the health check ``name`` from the problems that it found."""
    messages = [
        (finding.nodes == [node.own_settings.id], describe_finding(finding)) for finding in results
    ]
    texts = [
        message.symptom
        if is_own
        else f"reports that {message.affected_nodes_text} {message.symptom}"
        for is_own, message in messages
    ]
    severity = CheckSeverity.NOTE if name in _INFORMATIONAL_CHECKS else CheckSeverity.WARNING
    return HealthCheckResult(name, severity, ", and ".join(texts), results)


def findings_by_check(node: Node) -> dict[str, list[Finding]]:
    """Return the problems that a node detects by itself, grouped by health check name."""
    own, replica, background = node.own_settings.id, node.replica, node.background
    certificates, now_s = node.certificates, node.clock.wall_ms() / 1000
    copied_ms, conflict_count = node.state.incarnations.copy_detected_ms, len(replica.conflicts)
    orphans, quarantined = (
        replica.quarantine.counts[state]
        for state in (QuarantineState.ORPHAN, QuarantineState.AWAITING_CHECK)
    )
    lag_s, node_keys = node.background_throttle.lag_s, background.wrapping.status()
    commit_s = replica.disk.average_commit_duration_s()
    contradicted = background.removal_verifier.surviving_copy_count
    # These have their own finding.
    orphans -= len(replica.quarantine.corrupt_orphan_ids)
    why = certificates.identity_provider_warning() if certificates else ""
    lost_lines = node.config.problems.get(ACCESS_LOG_KEY, "")
    guard = node.state.clock_guard
    # A wrong clock is reported by the clock check, and not also as a jump.
    jump_s = 0.0 if guard.is_wrong else guard.jump_ms / 1000
    jump = FindingValues(jump_s=abs(jump_s), left_s=guard.seconds_until_confirmed)

    def finding_if(
        code: FindingCode, applies: object, **values: Unpack[FindingValues]
    ) -> list[Finding]:
        """Return a list with one finding about this node if ``applies`` is true, or else []."""
        return [make_finding(code, own, **values)] if applies else []

    return {
        "disk": finding_if("disk", replica.disk_low),
        "copy": finding_if("copy", copied_ms, at_ms=copied_ms),
        EVENT_LOOP_LAG_CHECK_NAME: finding_if(
            EVENT_LOOP_LAG_CHECK_NAME, lag_s > EVENT_LOOP_LAG_WARNING_S, lag_s=lag_s
        ),
        "provider": finding_if("provider", why, why=why),
        "openness": finding_if("openness", node.settings.insecure),
        "removals": finding_if("removals", contradicted, count=contradicted),
        "commits": finding_if(
            "commits",
            commit_s >= _SLOW_DISK_WRITE_S and not replica.disk.out_of_space,
            commit_s=max(commit_s, replica.disk.running_commit_s()),
        ),
        "slow-peers": [
            make_finding("slow", peer, others=[own], lag_s=response_s)
            for peer, response_s in node.gossip.slow_peers.response_s_by_node.items()
        ],
        "conflicts": finding_if("conflicts", conflict_count, count=conflict_count),
        "clock": list(_clock_findings(node)),
        "jump": [
            *finding_if("clock-ahead", jump_s > 0 and guard.is_jump_witnessed, **jump),
            *finding_if("clock-back", jump_s < 0, **jump),
        ],
        "downtime": [
            *finding_if(
                "downtime",
                jump_s > DOWNTIME_REPORT_THRESHOLD_S and not guard.is_jump_witnessed,
                **jump,
            ),
            *finding_if("clock-unconfirmed", not (guard.is_proven or guard.is_wrong), **jump),
        ],
        "capacity": [
            make_finding(resource.value, own, why=text)
            for resource, text in node.capacity.shortage_warnings.items()
        ],
        "certificate": (
            list(certificate_findings(own, certificates.warnings(now_s))) if certificates else []
        ),
        "purge": list(_blocked_purge_findings(node)),
        "damage": list(_corruption_findings(node)),
        "keys": list(_key_file_findings(node)),
        "sealing": list(_sealing_findings(node)),
        "node-keys": list(key_list_findings(own, node_keys)),
        "wrapping": [*wrapping_findings(own, node_keys), *node.key_placement_findings],
        "orphans": [
            *finding_if("orphans", orphans, count=orphans),
            *finding_if("quarantine", quarantined, count=quarantined),
        ],
        "comparisons": list(_antientropy_findings(node)),
        "probation": list(_probation_findings(node)),
        "erasure": list(_erasure_findings(node)),
        "unwiped": list(_unwiped_disk_findings(node)),
        "medium": [
            make_finding(risk.code, own, why=risk.reason) for risk in replica.sealing.medium_risks()
        ],
        "access-log": finding_if("access-log", lost_lines, why=lost_lines),
        "strays": list(_stray_file_findings(node)),
        "settings": list(unapplied_settings_findings(own, node.config)),
    }


def unapplied_settings_findings(name: str, config: RunningSettings) -> Iterator[Finding]:
    """Report the overrides that are not in effect in the process ``name``."""
    if config.keys_awaiting_restart:
        yield make_finding("settings-restart", name, keys=config.keys_awaiting_restart)
    for why, key in {why: key for key, why in reversed(config.problems.items())}.items():
        if key != ACCESS_LOG_KEY:
            yield make_finding("settings-failed", name, keys=key, why=why)


def failed_check_messages(checks: list[HealthCheckResult], severity: CheckSeverity) -> list[str]:
    """Return the problem descriptions of the failing checks with the given severity."""
    return [result.problem for result in checks if result.problem and result.severity is severity]


def can_serve_degraded(checks: list[HealthCheckResult]) -> bool:
    """Return whether a node can still serve some requests, even if it fails ``/readyz``.

    A load balancer falls back to such a node if no node passes ``/readyz``.
    """
    unready = {
        result.name
        for result in checks
        if result.problem and result.severity is CheckSeverity.UNREADY
    }
    return unready <= _NON_FATAL_READINESS_CHECKS


def can_store_writes(checks: list[HealthCheckResult]) -> bool:
    """Return False if a node's disk is too full or too slow, although the node may be ready.

    Such a node stays ready, because it still serves reads, and all others may be as full.
    """
    return not any(result.problem for result in checks if result.name == _WRITES_CHECK_NAME)


def membership_problem(node: Node) -> str:
    """Return why a node is not an active member of its region, or "" if it is."""
    states = node.state.region_states
    if states.is_outside or states.has_left(node.region):
        return states.describe_own_problem()
    if node.layouts.may_coordinate_writes:
        return ""
    if node.own_settings.node_id in node.layouts.own_region_layout.leaving:
        return "leaving: it has handed over its documents"
    if node.layouts.is_member:
        outdated = ", ".join(node.layouts.remote_nodes_with_outdated_layout())
        return f"joining: waiting for {outdated} to learn the new layout"
    return "not a member of its region: `stele layout` shows whether it is staged to join"


def _quorum_problem(node: Node) -> str:
    # A node that is no member serves no partition yet, and may be connected to no other node.
    if not node.layouts.is_member or node.has_quorum():
        return ""
    share = node.placement.fraction_of_partitions_with_quorum(
        node.settings.replication.copies // 2 + 1
    )
    served = f"only {max(share, 0.01):.0%} of the partitions have" if share else "no partition has"
    problem = f"{served} a quorum of nodes up"
    return f"{problem}, it {refused}" if (refused := _handshake_problem(node)) else problem


def failed_handshakes(node: Node) -> dict[str, ConnectionRejection]:
    """Return the peers that are reachable but fail the RPC handshake, each with the reason.

    The result is empty until this node has joined the cluster. Until then failures are expected,
    because peers reject a node that is not in their layout.

    The result omits former members, and the nodes of any other region that an operator has declared
    lost. This node still tries to connect to them, but their host names may no longer exist or may
    now belong to other machines.
    """
    refused = node.transport.handshake_failures
    if not (refused and node.layouts.is_member) or node.state.region_states.has_left(node.region):
        return {}
    expected = {*node.rings.nodes, *(added.id for added in node.layout_changes.staged_changes.add)}
    for region in node.state.region_states.gone_regions:
        if region != node.region:
            expected.difference_update(node.rings.nodes_of(region))
    return {peer: refusal for peer, refusal in refused.items() if peer in expected}


def _handshake_problem(node: Node) -> str:
    refused = {peer: refusal.reason for peer, refusal in failed_handshakes(node).items()}
    reasons = dict.fromkeys(refused.values())
    return ", ".join(
        f"cannot connect to {' and '.join(name for name, why in refused.items() if why == reason)}"
        f" ({reason})"
        for reason in reasons
    )


def seconds_since_disconnect(node: Node, peer: NodeId) -> float:
    """Return the seconds since this node lost its connection to a peer (0 = connected)."""
    since_ms = node.reachability.disconnected_since_ms.get(peer)
    return 0.0 if since_ms is None else (node.clock.now_ms() - since_ms) / 1000


def _unreachable_peers_problem(node: Node) -> str:
    """Describe the peers that this node cannot reach although other nodes can, or return ""."""
    if not node.layouts.is_member:
        return ""
    membership, now_s = node.gossip.membership, node.clock.monotonic_s()
    refused = failed_handshakes(node)
    apart = [
        peer
        for peer in node.peers_in_region
        if seconds_since_disconnect(node, peer)
        >= max(
            DISCONNECT_WARNING_AFTER_S,
            membership.seconds_since_activity(peer, now_s) + _PEER_STILL_ALIVE_MARGIN_S,
        )
        and peer in membership.up
        and peer not in refused
    ]
    return f"cannot reach {', '.join(apart)}, although other nodes can" if apart else ""


def _startup_peer_wait_problem(node: Node) -> str:
    if (
        not node.layouts.is_member
        or node.has_reached_all_peers
        or node.uptime_s >= PEER_CONNECT_GRACE_S
    ):
        return ""
    absent = [peer for peer in node.peers_in_region if not node.transport.connected(peer)]
    return f"waiting for {', '.join(absent)} to connect" if absent else ""


def _unreachable_regions_problem(node: Node) -> str:
    region_states = node.state.region_states
    others = [] if region_states.is_own_region_gone else region_states.other_active_regions
    since_ms = {name: node.reachability.region_unreachable_since_ms(name) for name in others}
    # A node that has just started is not connected to other regions yet.
    cut_off = [name for name, ms in since_ms.items() if ms is not None]
    is_past_startup = node.uptime_s >= PEER_CONNECT_GRACE_S
    return f"cannot reach region {' or '.join(cut_off)}" if cut_off and is_past_startup else ""


def _stuck_layout_change_problem(node: Node) -> str:
    still_s = node.layout_changes.time_without_progress_s
    if still_s < LAYOUT_STUCK_AFTER_S:
        return ""
    waits_for = node.layouts.members_blocking_phase()
    if node.own_settings.node_id in waits_for:
        done, total = node.background.transfer.transfer_progress()
        left = ", ".join(
            [
                format_count(total - done, "partition"),
                *node.background.transfer.describe_pending_handover(),
            ]
        )
        return f"has blocked a layout change for {still_s:.0f} s: it has {left} left"
    return f"has waited {still_s:.0f} s for {', '.join(waits_for)} to continue a layout change"


def _clock_findings(node: Node) -> Iterator[Finding]:
    """Yield a finding if this node's clock differs too much from the clocks of most peers.

    With only two nodes, either clock may be the wrong one.
    """
    guard, most_s = node.state.clock_guard, node.settings.lifecycle.clock_skew_max_s
    far = guard.skewed_peers
    if 2 * len(far) > len(guard.skews):
        apart_s = max(skew.min_absolute_offset_s for skew in far.values())
        severity = Severity.CRITICAL if apart_s > most_s else Severity.WARNING
        values = FindingValues(apart_s=apart_s, others=sorted(far), most_s=most_s)
        yield make_finding("clock", node.own_settings.id, severity=severity, **values)


def _corruption_findings(node: Node) -> Iterator[Finding]:
    """Report the corrupt records that were repaired, that are left, and that are in quarantine."""
    own, scrub = node.own_settings.id, node.background.scrub
    healed, unrepaired = scrub.replaced_count, scrub.unrepaired_count
    if unrepaired:
        values = FindingValues(count=healed + unrepaired, replaced=healed)
        if scrub.only_copy_count:
            values["kind"] = "only-copy"
        yield make_finding("damage-left", own, **values)
    # A write may have replaced a corrupt record before the scrub could.
    elif healed or (scrub.corrupt_count and not scrub.quarantined_count):
        yield make_finding("damage", own, count=healed or 1, replaced=healed)
    if quarantined := len(node.replica.quarantine.corrupt_orphan_ids):
        yield make_finding("damage-quarantined", own, count=quarantined)


def _key_file_findings(node: Node) -> Iterator[Finding]:
    """Report the damage to the key files, whether it is repaired or not."""
    own, status = node.own_settings.id, node.background.sealing.status()
    if status.has_read_errors:
        yield make_finding("disk-unreadable", own)
    if status.broken_page_count:
        yield make_finding("keys-broken", own, count=status.broken_page_count)
    if status.lost_key_count:
        yield make_finding("keys-lost", own, count=status.lost_key_count)
    if status.repaired_page_count:
        yield make_finding("keys-repaired", own, count=status.repaired_page_count)
    if node.database_damage in (Damage.KEY_FILES_LOST, Damage.KEY_FILES_MISMATCH):
        values = FindingValues(why=node.database_replaced_reason)
        if node.database_damage == Damage.KEY_FILES_MISMATCH:
            values["kind"] = "mismatch"
        yield make_finding("keys-unusable", own, **values)


def _stray_file_findings(node: Node) -> Iterator[Finding]:
    """Report the entries of the data directory that are neither the node's nor old databases."""
    own = node.own_settings.id
    try:
        places = node.replica.sealing.old_database_directories()
    except OSError as error:
        yield make_finding("disk-unchecked", own, why=str(error))
        return
    if strays := [place for place in places if not is_old_database(place)]:
        yield make_finding("stray-files", own, file=strays)


def _sealing_findings(node: Node) -> Iterator[Finding]:
    """Report the rows that are not sealed yet, and the rewrite of the tables that held them."""
    own, status = node.own_settings.id, node.background.sealing.status()
    if status.progress is not None:
        values = FindingValues(progress=status.progress)
        if node.replica.disk_low:
            values["kind"] = "paused"
        yield make_finding("sealing", own, **values)
    elif status.rewrite_progress is not None:
        yield make_finding("sealing-rewrite", own, progress=status.rewrite_progress)


def _probation_findings(node: Node) -> Iterator[Finding]:
    """Report the partitions on probation, except those that are still being rebuilt."""
    replica, own = node.replica, node.own_settings.id
    count = sum(
        not replica.states.is_fenced(partition)
        for partition in replica.states.probation.started_at_s
    )
    if not count:
        return
    awaited = node.background.probation_review.awaited_peers
    if others := sorted(peer for peer in awaited if not node.transport.connected(peer)):
        values = FindingValues(count=count, kind="unreachable", others=others)
        yield make_finding("probation", own, severity=Severity.WARNING, **values)
    else:
        yield make_finding("probation", own, count=count)


def _erasure_findings(node: Node) -> Iterator[Finding]:
    """Report content that may have outlived the erasure deadline, and blocked requests."""
    own, background = node.own_settings.id, node.background
    if overdue_s := background.own_erasure_overdue_s:
        yield make_finding("erasure-overdue", own, for_s=overdue_s)
    if late := background.undelivered_erasures.overdue_s:
        yield make_finding("erasure-undelivered", own, others=[*late], for_s=max(late.values()))
    orders = node.replica.erasure_orders
    if node.state.clock_guard.is_in_future(
        orders.created_until_ms - node.state.clock_guard.tolerance_ms
    ):
        yield make_finding("erasure-ahead", own, at_ms=orders.created_until_ms)
    tenant, count, limit = orders.fullest_tenant()
    if count >= _ERASURE_LIMIT_WARNING_SHARE * limit:
        yield make_finding("erasure-limit", own, why=format_tenant(tenant), count=limit)
    count, limit = orders.operators_usage()
    if count >= _ERASURE_LIMIT_WARNING_SHARE * limit:
        yield make_finding("erasure-limit", own, why="operators", count=limit, kind="operators")


def _unwiped_disk_findings(node: Node) -> Iterator[Finding]:
    """Report the former disks that may hold content, with one finding for each reason."""
    names_by_reason: dict[str, list[str]] = {}
    for unwiped in node.unwiped_nodes():
        names_by_reason.setdefault(unwiped.reason, []).append(unwiped.node)
    for reason, names in names_by_reason.items():
        yield make_finding("unwiped", *names, why=reason, names=names)


def _blocked_purge_findings(node: Node) -> Iterator[Finding]:
    """Report each node that has blocked tombstone purging for at least PURGE_STUCK_AFTER_S."""
    since_ms: dict[tuple[NodeId, str], int] = {}
    for veto in node.background.purge.vetoes.values():
        blocker = veto.node, veto.reason
        since_ms[blocker] = min(veto.since_ms, since_ms.get(blocker, veto.since_ms))
    for (name, reason), at_ms in since_ms.items():
        for_s = (node.clock.now_ms() - at_ms) / 1000
        if for_s >= PURGE_STUCK_AFTER_S:
            yield make_finding("purge", name, kind=reason, for_s=for_s)


def _antientropy_findings(node: Node) -> Iterator[Finding]:
    """Yield findings about anti-entropy repairs that are overdue or pending.

    A repair is pending if this node has dropped writes that it stored for hinted handoff. The
    target node has missed these writes, and now needs the repair to receive them.
    """
    settings, now_ms = node.settings, node.clock.now_ms()
    intervals_s = {node.region: settings.antientropy.interval_s}
    late: dict[str, float] = {}
    for peer, round_ in node.background.antientropy.rounds.items():
        since_s = (
            (now_ms - round_.last_complete_round_start_ms) / 1000
            if round_.last_complete_round_start_ms
            else node.clock.monotonic_s() - round_.peer_since_s
        )
        due_s = intervals_s.get(node.rings.region_of[peer], settings.regions.compare_interval_s)
        is_late = since_s > max(_REPAIR_OVERDUE_MIN_S, _REPAIR_OVERDUE_AFTER_ROUNDS * due_s)
        if is_late and round_.shared_partitions and node.transport.connected(peer):
            late[peer] = since_s
    if late:
        yield make_finding(
            "comparisons", node.own_settings.id, others=list(late), for_s=max(late.values())
        )
    if pending := node.replica.hints.pending_repairs():
        others = list(dict.fromkeys(repair.target_node for repair in pending))
        yield make_finding("owed", node.own_settings.id, others=others, count=len(pending))
