"""The health checks of a node, one for each thing that can go wrong.

Readiness checks produce a text for ``/readyz``. The other checks produce findings
(``kvnode.views.findings``), except where only ``kvnode.views.doctor`` can tell which node is at
fault.
"""

from collections.abc import Iterator, Sequence
from enum import Enum
from typing import Final, Unpack

import msgspec

from kvnode.node import CONNECT_GRACE_S, Node
from kvnode.replica.quarantine import State
from kvnode.rpc.rejections import Refusal
from kvnode.topology.ids import NodeId
from kvnode.views.catalog import Code
from kvnode.views.doctor import APART_S, LAYOUT_STUCK_S
from kvnode.views.expiry import certificate_findings
from kvnode.views.findings import Finding, Severity, describe, found
from kvnode.views.nodes import DrainState
from kvnode.views.templates import Values

#: These checks are also shown on their own.
LAG: Final = "lag"
MEMBERSHIP: Final = "membership"
#: Every request takes longer by the lag of the event loop. The lag is an average over the latest
#: wake-ups, so a single short stall is not reported.
LAG_TOLD_S: Final = 1.0
#: A disk is reported as slow when a write takes this long on average. A healthy disk peaks at 0.1
#: s.
_COMMIT_SLOW_S: Final = 0.3
#: A purge is reported as stuck after waiting this long for a node.
PURGE_STUCK_S: Final = 300.0
#: Anti-entropy is reported as late after this many missed rounds, and at least this many seconds.
_ROUNDS_LATE: Final = 3
_LATE_S: Final = 60.0
#: If gossip about a peer is this much more recent than the disconnection, other nodes reach it.
_GOSSIP_MARGIN_S: Final = 1.0
#: After a shorter downtime of the whole cluster, removals are not delayed enough to mention it.
_DOWNTIME_REPORTED_S: Final = 3_600.0
INSECURE: Final = describe(found("openness", "")).what
#: If only these checks fail, the node still serves whatever the running nodes can serve together,
#: and returns 503 for the rest. A load balancer may use it while no node is ready.
_SERVES_WITH: Final = frozenset({"quorum", "peers", "joining", "fences", "time"})
#: These checks do not indicate reduced redundancy or headroom.
_NOTES: Final = frozenset({"commits", "conflicts", "damage", "orphans", "comparisons", "downtime"})
_DRAINING: Final = {
    DrainState.SERVING: "",
    DrainState.DRAINING: "an operator is draining it",
    DrainState.DRAINED: "an operator has drained it",
    DrainState.STOPPING: "draining",
}


class Weight(Enum):
    """How a failing check affects the node."""

    #: Most requests would fail or return unreliable results, so the node is not ready.
    UNREADY = "unready"
    #: The node serves requests, with reduced redundancy or headroom.
    WARNING = "warning"
    #: Nothing is wrong with the node, but an operator should know.
    NOTE = "note"


class Check(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of one health check."""

    name: str
    weight: Weight
    #: The problem, as a text that follows the node's name; empty if the check passes.
    trouble: str
    findings: Sequence[Finding] = ()


def check(node: Node) -> list[Check]:
    """Run all health checks of a node."""
    joining = sum(node.placement.answers[one] for one in node.checkin.joining)
    fenced = sum(node.placement.answers[one] for one in node.background.ledger.fenced())
    is_gone = node.replica.region_states.is_own_gone
    unready = {
        "draining": _DRAINING[node.background.draining.stage],
        "region": f"an operator has declared region {node.region} gone" if is_gone else "",
        MEMBERSHIP: membership(node),
        "time": node.replica.clock_guard.trouble,
        "quorum": _quorum(node),
        "peers": _peers(node),
        "joining": f"{joining} partitions wait for a peer to confirm this disk" if joining else "",
        "fences": f"{fenced} partitions are being rebuilt" if fenced else "",
    }
    warned = {"hellos": _refused(node), "regions": _regions(node), "layout": _layout(node)}
    return [
        *(Check(name, Weight.UNREADY, text) for name, text in unready.items()),
        *(Check(name, Weight.WARNING, text) for name, text in warned.items()),
        Check("links", Weight.NOTE, _apart(node)),
        *(_checked(node, name, its) for name, its in findings(node).items()),
    ]


def _checked(node: Node, name: str, found_: Sequence[Finding]) -> Check:
    said = [(one.nodes == [node.own.id], describe(one)) for one in found_]
    texts = [one.what if own else f"reports that {one.about} {one.what}" for own, one in said]
    weight = Weight.NOTE if name in _NOTES else Weight.WARNING
    return Check(name, weight, ", and ".join(texts), found_)


def findings(node: Node) -> dict[str, list[Finding]]:
    """Return the findings that a running node detects itself, by the name of the check."""
    own, replica, background = node.own.id, node.replica, node.background
    certificates, now_s = node.certificates, node.clock.wall_ms() / 1000
    copied_ms, met = replica.incarnations.copied_ms, len(replica.conflicts)
    orphans, asked = (replica.quarantine.counts[one] for one in (State.ORPHAN, State.ASKED))
    lag_s, removed = background.budget.lag_s, background.verify.contradicted_count
    damaged, healed = background.scrub.corrupt_count, background.scrub.healed_count
    damage: Code = "damage" if healed >= damaged else "damage-left"
    why = certificates.provider_warning() if certificates else ""
    guard = replica.clock_guard
    # A clock that is wrong has a finding of its own.
    jump_s = 0.0 if guard.is_wrong else guard.jump_ms / 1000
    pending = Values(jump_s=abs(jump_s), left_s=guard.confirmed_in_s)

    def one(code: Code, applies: object, **values: Unpack[Values]) -> list[Finding]:
        return [found(code, own, **values)] if applies else []

    return {
        "disk": one("disk", replica.disk_low),
        "copy": one("copy", copied_ms, at_ms=copied_ms),
        LAG: one(LAG, lag_s > LAG_TOLD_S, lag_s=lag_s),
        "provider": one("provider", why, why=why),
        "openness": one("openness", node.settings.insecure),
        "removals": one("removals", removed, count=removed),
        "commits": one("commits", replica.commit_s >= _COMMIT_SLOW_S, commit_s=replica.commit_s),
        "conflicts": one("conflicts", met, count=met),
        "clock": list(_clock(node)),
        "jump": [
            *one("clock-ahead", jump_s > 0 and guard.has_stepped, **pending),
            *one("clock-back", jump_s < 0, **pending),
        ],
        "downtime": one(
            "downtime", jump_s > _DOWNTIME_REPORTED_S and not guard.has_stepped, **pending
        ),
        "capacity": [found(of.value, own, why=text) for of, text in node.capacity.troubles.items()],
        "certificate": (
            list(certificate_findings(own, certificates.ending(now_s))) if certificates else []
        ),
        "purge": list(_purge(node)),
        "damage": one(damage, damaged, count=damaged, replaced=healed),
        "orphans": [
            *one("orphans", orphans, count=orphans),
            *one("quarantine", asked, count=asked),
        ],
        "comparisons": list(_comparisons(node)),
    }


def troubles(checks: list[Check], weight: Weight) -> list[str]:
    """Return the texts of the failing checks with this weight."""
    return [one.trouble for one in checks if one.trouble and one.weight is weight]


def serves(checks: list[Check]) -> bool:
    """Whether clients may be sent to a node while no node is ready."""
    unready = {one.name for one in checks if one.trouble and one.weight is Weight.UNREADY}
    return unready <= _SERVES_WITH


def membership(node: Node) -> str:
    """Return why a node is not an active member of its region, or "" if it is."""
    if node.layouts.takes_part:
        return ""
    if node.own.node_id in node.layouts.own.leaving:
        return "leaving: it has handed over its documents"
    if node.layouts.is_member:
        return f"joining: waiting for {', '.join(node.layouts.unaware())} to learn the new layout"
    return "not a member of its region: `stele layout` shows whether it is staged to join"


def _quorum(node: Node) -> str:
    if not node.layouts.is_member:
        # The node serves no partition yet, and may be connected to no other node.
        return ""
    share = node.placement.quorum_share(node.settings.replication.copies // 2 + 1)
    if share > 0.5:
        return ""
    few = f"only {share:.0%} of the partitions have a quorum of nodes up"
    return f"{few}, it {refused}" if (refused := _refused(node)) else few


def refused_by(node: Node) -> dict[str, Refusal]:
    """For each peer that answers but fails the handshake, the reason.

    Empty for a node that is no member yet: peers refuse it until they have heard of it. Former
    members are omitted, and so are the nodes of other regions that were declared gone. The
    transport keeps dialling them, but their host names may be gone or belong to other machines.
    """
    refused = node.transport.refused
    if not (refused and node.layouts.is_member):
        return {}
    expected = {*node.rings.nodes, *(added.id for added in node.layout_changes.staged.add)}
    for region in node.replica.region_states.gone:
        if region != node.region:
            expected.difference_update(node.rings.nodes_of(region))
    return {peer: refusal for peer, refusal in refused.items() if peer in expected}


def _refused(node: Node) -> str:
    refused = {peer: refusal.reason for peer, refusal in refused_by(node).items()}
    reasons = dict.fromkeys(refused.values())
    return ", ".join(
        f"cannot connect to {' and '.join(name for name, why in refused.items() if why == reason)}"
        f" ({reason})"
        for reason in reasons
    )


def apart_s(node: Node, peer: NodeId) -> float:
    """How long this node has not been connected to another one; 0 while it is."""
    since_ms = node.reachability.apart_ms.get(peer)
    return 0.0 if since_ms is None else (node.clock.wall_ms() - since_ms) / 1000


def _apart(node: Node) -> str:
    """Report members that are disconnected from this node, but that other nodes still reach."""
    if not node.layouts.is_member:
        return ""
    membership, now_s = node.gossip.membership, node.clock.monotonic_s()
    refused = refused_by(node)
    apart = [
        peer
        for peer in node.peers
        if apart_s(node, peer) >= max(APART_S, membership.silent_s(peer, now_s) + _GOSSIP_MARGIN_S)
        and peer in membership.up
        and peer not in refused
    ]
    return f"cannot reach {', '.join(apart)}, although other nodes can" if apart else ""


def _peers(node: Node) -> str:
    if not node.layouts.is_member or node.met_peers or node.up_s >= CONNECT_GRACE_S:
        return ""
    absent = [peer for peer in node.peers if not node.transport.connected(peer)]
    return f"waiting for {', '.join(absent)} to connect" if absent else ""


def _regions(node: Node) -> str:
    region_states = node.replica.region_states
    others = [] if region_states.is_own_gone else region_states.others
    since_ms = {name: node.reachability.cut_off_since_ms(name) for name in others}
    # A node that has just started is not connected to other regions yet.
    cut_off = [name for name, ms in since_ms.items() if ms is not None]
    met = node.up_s >= CONNECT_GRACE_S
    return f"cannot reach region {' or '.join(cut_off)}" if cut_off and met else ""


def _layout(node: Node) -> str:
    still_s = node.layout_changes.still_s
    if still_s < LAYOUT_STUCK_S:
        return ""
    waits_for = node.layouts.waits_for()
    if node.own.node_id in waits_for:
        done, total = node.background.transfer.progress()
        left = ", ".join([f"{total - done} partitions", *node.background.transfer.held_back()])
        return f"has blocked a layout change for {still_s:.0f} s: it has {left} left"
    return f"has waited {still_s:.0f} s for {', '.join(waits_for)} to continue a layout change"


def _clock(node: Node) -> Iterator[Finding]:
    """Report a clock that is far from the clocks of most peers.

    This node's clock is then the wrong one. With only two nodes, it may be either.
    """
    guard, most_s = node.replica.clock_guard, node.settings.lifecycle.clock_skew_max_s
    far = guard.far
    if 2 * len(far) > len(guard.skews):
        apart_s = max(skew.least_s for skew in far.values())
        severity = Severity.CRITICAL if apart_s > most_s else Severity.WARNING
        values = Values(apart_s=apart_s, others=sorted(far), most_s=most_s)
        yield found("clock", node.own.id, severity=severity, **values)


def _purge(node: Node) -> Iterator[Finding]:
    since_ms: dict[tuple[NodeId, str], int] = {}
    for veto in node.background.purge.vetoes.values():
        held = veto.node, veto.reason
        since_ms[held] = min(veto.since_ms, since_ms.get(held, veto.since_ms))
    for (name, reason), at_ms in since_ms.items():
        for_s = (node.clock.wall_ms() - at_ms) / 1000
        if for_s >= PURGE_STUCK_S:
            yield found("purge", name, kind=reason, for_s=for_s)


def _comparisons(node: Node) -> Iterator[Finding]:
    settings, now_ms = node.settings, node.clock.wall_ms()
    every_s = {node.region: settings.antientropy.interval_s}
    late: dict[str, float] = {}
    for peer, round_ in node.background.antientropy.rounds.items():
        since_s = (now_ms - round_.complete_ms) / 1000 if round_.complete_ms else node.up_s
        due_s = every_s.get(node.rings.region_of[peer], settings.regions.compare_interval_s)
        if since_s > max(_LATE_S, _ROUNDS_LATE * due_s) and node.transport.connected(peer):
            late[peer] = since_s
    if late:
        yield found("comparisons", node.own.id, others=list(late), for_s=max(late.values()))
    if owed := node.replica.hints.pending_repairs():
        others = list(dict.fromkeys(debt.target for debt in owed))
        yield found("owed", node.own.id, others=others, count=len(owed))
