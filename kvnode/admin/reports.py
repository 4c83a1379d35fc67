"""What a node shows to operators: functions for most routes below ``GET /admin/``.

The answers are the structs of ``kvnode.views``, from which commands and the console read them.

Tools that ask all nodes of a large cluster want ``brief`` answers. What each of a thousand nodes
says of all others is a hundred megabytes together, and nearly all of it is the same. A brief answer
leaves out members that are well, and what a layout says of other nodes.
"""

from collections import Counter
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import asdict, replace

from kvnode.admin import health
from kvnode.admin.traces import ASK_WITHIN_S
from kvnode.codec import DELETED, EXPIRING, Family
from kvnode.native import WITHOUT_CORE
from kvnode.replica.conflicts import conflict_fields
from kvnode.replica.handlers import Held, Inspection, from_wire, inspect
from kvnode.replica.quarantine import State
from kvnode.rpc.connection import Lost, Outcome
from kvnode.rpc.operations import Op
from kvnode.rpc.requests import Requester
from kvnode.topology.ids import DocumentId, NodeId, PartitionId, format_document_id, partition_of
from kvnode.topology.membership import Member
from kvnode.topology.settings import NodeSettings
from kvnode.views import nodes
from kvnode.views.backup import About
from kvnode.views.layout import LayoutView, shown

if TYPE_CHECKING:
    from kvnode.node import Node

#: Most entries of a list in an answer.
_LISTED_MAX: Final = 100


def status(node: "Node", *, brief: bool = False) -> nodes.NodeStatus:
    its = {one.node_id: one for one in (node.own, *node.rings.layouts[node.region].members)}
    checks, between, records = health.check(node), regions(node), node.replica.records
    reasons = health.troubles(checks, health.Weight.UNREADY)
    trouble = {one.name: one.trouble for one in checks}
    refused = health.refused_by(node)
    return nodes.NodeStatus(
        version=version("stele"),
        compiled=not WITHOUT_CORE,
        without_core=WITHOUT_CORE,
        node=node.own.id,
        region=node.region,
        zone=node.own.zone,
        incarnation=node.gossip.membership.own().incarnation,
        ready=not reasons,
        reasons=reasons,
        stage=node.background.draining.stage,
        warnings=health.troubles(checks, health.Weight.WARNING),
        refused={peer: refusal.reason for peer, refusal in refused.items()},
        refused_codes={peer: refusal.code.value for peer, refusal in refused.items()},
        returned=node.access_news.returned,
        late=trouble[health.LAG],
        provider=trouble["provider"],
        findings=[one for each in checks for one in each.findings],
        fenced=[*node.background.ledger.fenced()],
        apart={
            peer: round(health.apart_s(node, peer), 3)
            for peer in node.all_peers()
            if not node.transport.connected(peer)
        },
        ring=nodes.RingShare(
            epoch=node.placement.ring.epoch,
            partitions=node.placement.ring.partitions,
            owned=len(node.rings.partitions_of(node.own.node_id)),
        ),
        members=[
            _member(node, its[member.node], member)
            for member in node.gossip.membership.members()
            if not brief or not node.is_up(member.node)
        ],
        hints=hints(node).targets,
        layout=layout(node, brief=brief),
        regions={
            region: replace(seen, connected=[]) if brief else seen
            for region, seen in between.regions.items()
        },
        gone=between.gone,
        unaware=between.unaware,
        background_pace=round(node.background.budget.pace, 3),
        documents_estimate=records.count - records.deleted_count,
        copied_ms=node.replica.incarnations.copied_ms,
        backup_age_s=(
            max(0.0, round(node.clock.wall_ms() / 1000 - node.access.backed_up_s, 3))
            if node.access.backed_up_s
            else None
        ),
        capacity=node.capacity.view(),
        certificates=(
            node.certificates.ending(node.clock.wall_ms() / 1000) if node.certificates else []
        ),
        storage=nodes.StorageState(
            disk_free_bytes=node.disk.free_bytes,
            disk_low=node.replica.disk_low,
            commit_s=round(node.replica.commit_s, 4),
        ),
    )


def hints(node: "Node") -> nodes.HintsView:
    book, now_ms = node.replica.hints, node.clock.wall_ms()
    return nodes.HintsView(
        targets={
            target: nodes.HintsKept(
                count=held.count,
                bytes=held.size_bytes,
                oldest_s=round((now_ms - (held.oldest_ms or now_ms)) / 1000, 3),
                left_alone_s=round(node.background.handoff.left_alone_s(target), 3),
            )
            for target, held in book.targets()
        },
        created=book.created,
        delivered=book.delivered,
        superseded=book.superseded,
        dropped=dict(book.dropped.items()),
        comparisons_owed=dict(Counter(str(debt.target) for debt in book.pending_repairs())),
    )


def lifecycle(node: "Node") -> nodes.LifecycleView:
    forest, background = node.replica.records.forest, node.background
    totals, scrub, vetoes = background.antientropy.totals, background.scrub, background.purge.vetoes
    now_ms = node.clock.wall_ms()

    def waiting(family: Family) -> int:
        partitions = range(forest.partitions)
        return sum(forest.oldest(family, partition) is not None for partition in partitions)

    def age_s(at_ms: int) -> float:
        return round((now_ms - at_ms) / 1000, 3)

    return nodes.LifecycleView(
        up_s=round(node.up_s, 3),
        records=node.replica.records.count,
        tombstones=node.replica.records.deleted_count,
        partitions_with_deleted=waiting(DELETED),
        partitions_with_expiring=waiting(EXPIRING),
        purged=background.sweep.purged_count,
        expired=background.sweep.expired_count,
        verified=background.verify.verified_count,
        contradicted=background.verify.contradicted_count,
        vetoes=[
            nodes.VetoView(partition, veto.node, veto.reason, age_s(veto.since_ms))
            for partition, veto in list(vetoes.items())[:_LISTED_MAX]
        ],
        vetoed_partitions=len(vetoes),
        fenced=[*background.ledger.fenced()],
        comparisons={
            peer: nodes.Comparison(
                last_complete_s=age_s(round_.complete_ms) if round_.complete_ms else None,
                partitions_left=len(round_.left),
                partitions=len(round_.shared),
            )
            for peer, round_ in background.antientropy.rounds.items()
        },
        repaired={"pushed": totals.pushed, "pulled": totals.pulled},
        scrub={
            "corrupt": scrub.corrupt_count,
            "healed": scrub.healed_count,
            "passes": scrub.passes,
            "progress": round(scrub.progress, 3),
        },
    )


def quarantine(node: "Node") -> nodes.QuarantineView:
    found = node.replica.quarantine
    return nodes.QuarantineView(
        asked=found.counts[State.ASKED],
        orphans=found.counts[State.ORPHAN],
        copies=[
            {
                "id": format_document_id(one.document_id),
                "state": one.state.name.lower(),
                "held_at_ms": one.held_at_ms,
            }
            for one in found.copies(b"", _LISTED_MAX)
        ],
    )


def backup(node: "Node") -> About:
    is_gone = node.replica.region_states.is_gone
    copies = len(node.placement.ring.primaries(PartitionId(0)))
    return About(
        node=node.own.id,
        region=node.region,
        cluster_id=node.settings.cluster_id,
        partitions=node.rings.partitions,
        bucket_ms=node.replica.lifecycle.bucket_ms,
        quorum=copies // 2 + 1,
        records=node.replica.records.count
        // max(1, len(node.rings.partitions_of(node.own.node_id))),
        members={
            one: region
            for region in node.rings.by_region
            if not is_gone(region)
            for one in node.rings.nodes_of(region)
        },
        secret_id=node.secret_id,
        now_ms=node.clock.wall_ms(),
        access=node.access.portable(),
        record_version=2 if node.replica.format.allows_v2 else 1,
        content_bytes_max=node.settings.documents.content_bytes_max,
    )


def conflicts(node: "Node") -> dict[str, Any]:
    """How many keys were given two bodies, as far as this node has met them, and the newest."""
    met = node.replica.conflicts
    return {"held": len(met), "conflicts": list(map(conflict_fields, met.newest(_LISTED_MAX)))}


def ring(node: "Node") -> nodes.RingView:
    others = {region: _ring(node, region) for region in node.rings.by_region}
    own = others.pop(node.region)
    return nodes.RingView(**asdict(own), other_regions=others)


def _ring(node: "Node", region: str) -> nodes.RegionRing:
    ring_, layout_ = node.rings.by_region[region], node.rings.layouts[region]
    owned = Counter(owner for owners in ring_.owners for owner in owners)
    quorum = node.settings.replication.copies // 2 + 1
    return nodes.RegionRing(
        region=region,
        epoch=ring_.epoch,
        digest=layout_.digest().hex(),
        partitions=ring_.partitions,
        copies=ring_.copies,
        nodes=[
            nodes.NodeShare(id=one.id, zone=one.zone, weight=one.weight, owned=owned[one.node_id])
            for one in layout_.members
        ],
        under_replicated=ring_.under_replicated(node.is_up),
        quorum_share=round(ring_.quorum_share(quorum, node.is_up), 4),
        owners=ring_.owners,
    )


def members(node: "Node", *, brief: bool = False) -> dict[str, Any]:
    """All nodes, those of this node's region first."""
    known = {member.node: member for member in node.gossip.membership.members()}
    every = [one for layout in node.rings.layouts.values() for one in layout.members]
    every.sort(key=lambda one: one.region != node.region)
    shown = [one for one in every if not brief or not node.is_up(one.node_id)]
    told = [_member(node, one, known.get(one.node_id)) for one in shown]
    return {"node": node.own.id, "region": node.region, "members": told}


def _member(node: "Node", one: NodeSettings, known: Member | None) -> nodes.MemberView:
    """A node as this one sees it; of one in another region, only link and watermark are known."""
    name, one = one.node_id, node.access.placed(one)
    skew = node.replica.clock_guard.skews.get(name)
    view = nodes.MemberView(
        id=one.id,
        region=one.region,
        zone=one.zone,
        address=f"{one.host}:{one.rpc_port}",
        connected=node.own.node_id == name or node.transport.connected(name),
        state="alive" if node.is_up(name) else "unreachable",
        apart_s=round(health.apart_s(node, name), 3),
        clock_ahead_s=None if skew is None else round(skew.ahead_s, 4),
        clock_error_s=None if skew is None else round(skew.error_s, 4),
    )
    if known is None:
        return replace(view, told_ms=node.watermarks.told_ms(name) or None)
    return replace(
        view,
        state=known.status.name.lower(),
        incarnation=known.incarnation,
        heartbeat=known.heartbeat,
        ring_epoch=known.ring_epoch,
        silent_s=round(node.gossip.membership.silent_s(name, node.clock.monotonic_s()), 3),
    )


async def owners(node: "Node", tenant: str, document_id: DocumentId) -> nodes.OwnersView:
    """What each node holds of a document, without its content.

    Owners come first, and among them those of this region. If the id is one that a tenant's clients
    have, ``stored_id`` is the one under which nodes know the document, in their logs for example.
    """
    if tenant:
        found = await owners(node, "", node.stored_id(document_id, tenant))
        return replace(found, id=format_document_id(document_id), stored_id=found.id)
    partition = partition_of(document_id, node.rings.partitions)
    near = node.rings.owners_in(node.region, partition)
    primaries = list(dict.fromkeys([*near, *node.rings.owners(partition)]))
    peers = [peer for peer in (*primaries, *node.rings.nodes) if peer != node.own.node_id]
    asker = Requester(node.transport, node.clock, ASK_WITHIN_S)
    answers: dict[NodeId, Outcome | Inspection] = {
        node.own.node_id: inspect(node.replica, document_id, partition)
    }
    answers |= await asker.send_all(dict.fromkeys(peers), Op.INSPECT, [document_id])
    return nodes.OwnersView(
        format_document_id(document_id),
        partition,
        [*primaries],
        [
            _replica(name, node.rings.region_of[name], answers[name])
            for name in dict.fromkeys([*primaries, *answers])
        ],
    )


def _replica(name: NodeId, region: str, answer: Outcome | Inspection) -> nodes.ReplicaView:
    try:
        held = answer if isinstance(answer, Inspection | Lost) else from_wire(answer)
    except ValueError as error:
        held = Lost(f"its answer is none: {error}", "", sent=True)
    if isinstance(held, Lost):
        return nodes.ReplicaView(name, region, answered=False, reason=held.code)
    said: dict[str, Any] = asdict(held) | {
        "record": _record(held.record),
        "hints_for": [*held.hints_for],
    }
    return nodes.ReplicaView(name, region, answered=True, **said)


def _record(held: Held | None) -> nodes.RecordView | None:
    if held is None:
        return None
    times: dict[str, Any] = asdict(held)
    times["checksum"] = None if held.checksum is None else held.checksum.hex()
    return nodes.RecordView("created" if held.deleted_at_ms is None else "deleted", **times)


def regions(node: "Node") -> nodes.RegionsView:
    region_states = node.replica.region_states
    others = [] if region_states.is_own_gone else region_states.others
    return nodes.RegionsView(
        region=node.region,
        regions={region: _region(node, region) for region in others},
        gone=region_states.gone,
        words=dict(sorted(region_states.declared.items())),
        unaware=[*node.region_links.unaware],
    )


def _region(node: "Node", region: str) -> nodes.RegionSeen:
    outbox, shipping = node.replica.outbox, node.background.shipping[region]
    watermark_ms, now_ms = node.watermarks.of(region), node.clock.wall_ms()
    its = node.rings.nodes_of(region)
    return nodes.RegionSeen(
        connected=[one for one in its if node.transport.connected(one)],
        cut_off_since_ms=node.reachability.cut_off_since_ms(region),
        watermark_ms=watermark_ms or None,
        lag_s=round((now_ms - watermark_ms) / 1000, 3) if watermark_ms else None,
        slowest=node.watermarks.slowest(region),
        waiting=outbox.waiting(region),
        waiting_bytes=outbox.waiting_bytes(region),
        fullness=round(outbox.fullness(region), 4),
        comparisons_owed=len(outbox.pending_repairs(region)),
        behind_s=round(max(0, now_ms - outbox.watermark_ms(region)) / 1000, 3),
        shipped=shipping.shipped_count,
        shipped_bytes=shipping.shipped_bytes,
    )


def layout(node: "Node", *, brief: bool = False) -> LayoutView:
    layouts, transfer, layout_changes = node.layouts, node.background.transfer, node.layout_changes
    done, total = transfer.progress()
    regions = {region: shown(one) for region, one in node.rings.layouts.items()}
    if brief:
        own = regions[node.region]
        its = [one for one in own.members if one.id == node.own.id]
        regions = {node.region: replace(own, members=its)}
    return LayoutView(
        node=node.own.id,
        region=node.region,
        begins_at=layouts.own.ids[0],
        outside=health.membership(node),
        regions=regions,
        moves_total=layout_changes.moves_total,
        phase_s=round(layouts.phase_s, 3),
        done=done,
        total=total,
        waits_for={} if brief else {str(name): why for name, why in layouts.waits_for().items()},
        held_back=transfer.held_back(),
        unaware=[str(name) for name in layouts.unaware()],
        still_s=round(layout_changes.still_s, 3),
        staged=layout_changes.staged,
    )
