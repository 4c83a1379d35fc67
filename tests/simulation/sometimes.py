"""Counts rare paths that histories must sometimes take, because a checker sees only what happens.

If a count is zero over many seeds, the checks of that path no longer check anything.
"""

from collections import Counter

from docservice.operations.secrets import TicketExpired
from docservice.operations.tickets import InvalidTicket
from docservice.outcomes import (
    ConditionFailed,
    CreateSuccess,
    DocumentDeleted,
    DocumentNotFound,
    FoundDocument,
    TakeRepeated,
)
from kvnode.errors import (
    HomeUnavailable,
    IdempotencyKeyDeleted,
    IdempotencyKeyReused,
    ReadTimeout,
    Unavailable,
    WriteTimeout,
)
from kvnode.model.secrets import SecretStatus
from kvnode.replica.quarantine import QuarantineState
from kvnode.topology.layout import RebalancePhase
from tests.simulation.checker.history import Kind, NoAnswer
from tests.simulation.checker.secrets import Action
from tests.simulation.following import aging
from tests.simulation.following.faults import COUNTED_IN_FOLLOWING
from tests.simulation.key_faults import COUNTED_KEY_FAULTS
from tests.simulation.key_operators import COUNTED_IN_PASSES
from tests.simulation.lookups import FOUND_ELSEWHERE
from tests.simulation.region_changes import COUNTED_IN_ADDITIONS, COUNTED_IN_RETIREMENTS
from tests.simulation.sickness import JUDGED_RACES, JUDGED_READS

_ERRORS = (
    NoAnswer,
    WriteTimeout,
    ReadTimeout,
    Unavailable,
    IdempotencyKeyReused,
    IdempotencyKeyDeleted,
    DocumentNotFound,
    DocumentDeleted,
)
#: The kinds of faults, each with words from the fault's note.
_FAULTS = {
    "process killed": " is killed",
    "power lost": " loses power",
    "power cut of a zone": "power cut of a zone",
    "power cut of a region": "power cut of a region",
    "power cut of everything": "power cut of everything",
    "process stopped": " is asked to stop",
    "process paused": " is paused",
    "link cut": "cut ",
    "link flapped": " flaps",
    "connection reset": "reset ",
    "reads failed": "reads work again",
    "disk slowed": "a slow disk",
    "reader slowed": "reads slowly",
    "wall clock moved": "jumps",
}
_STRIKES = {
    "disk wiped": " is wiped",
    "disk put back to a copy": " is put back",
    "record damaged": " damaged",
    "disk filled": " fills up",
    "disks swapped": " are swapped",
}

_APART = {"regions far apart": " far from all others"}
_GIVEN_UP = {
    "region said to be gone": " is gone",
    "region said to be back": " is back",
    "region said to be gone wrongly": "nothing ails region ",
}


_IN_ERASURES = (
    *(f"{kind} erasure completed" for kind in ("set", "subject", "tenant", "application")),
    *("erasure repeated", "erasure found nothing", "documents under a complete receipt"),
    "documents under a receipt with nothing remaining",
)


_COUNTED_BY_FEATURE = {
    "backups": ("backup taken", "backup restored"),
    "following": COUNTED_IN_FOLLOWING,
    "aging": aging.COUNTED,
    "lookups": (FOUND_ELSEWHERE,),
    "settings": ("setting changed",),
    "total_loss": ("all disks lost, and restored",),
    "key_files": COUNTED_KEY_FAULTS,
    **COUNTED_IN_PASSES,
    "full_disks": ("full disk: short of keys", "full disk: document removed"),
    "subject_reads": ("subject read completely", "subject read incompletely"),
    "sickness": (
        *(f"sick node: has a {how} disk" for how in ("slow", "hung", "full")),
        *("sick node: loses packets", "sick node: stalls", JUDGED_READS, JUDGED_RACES),
    ),
    "adding": COUNTED_IN_ADDITIONS,
    "retiring": COUNTED_IN_RETIREMENTS,
    "clocks": ("long clock fault",),
    "broken_link": ("one link broken",),
    "failover": ("failover and failback",),
    "staged": (
        *("disk wiped in a stage", "clocks jumped in a stage", "region gone in a stage"),
        *COUNTED_KEY_FAULTS,
    ),
}


def met_in(cluster):
    """Count the rare paths that a history's features allow, including those that it missed."""
    counters = {
        "transient": met_in_history,
        "keys": met_by_key,
        "erasures": met_in_erasures,
        "sessions": met_with_tokens,
        "secrets": met_with_secrets,
        "disks": met_in_lifetimes,
        "regions": met_in_regions,
        "gone": met_with_words,
        "layouts": met_in_changes,
    }
    met = {}
    for feature in sorted(cluster.features):
        met |= counters[feature](cluster) if feature in counters else {}
        met |= {name: cluster.met[name] for name in _COUNTED_BY_FEATURE.get(feature, ())}
    if "regions" not in cluster.features:
        met.pop("session answered from another region", None)
    return met


def met_in_history(cluster):
    """Count the rare paths that any history can take, including those with a count of zero."""
    answers = Counter(type(operation.answer) for operation in cluster.history)
    met = Counter({f"answered {error.__name__}": answers[error] for error in _ERRORS})
    met.update(_faults(cluster, _FAULTS))
    met["commit torn by a power cut"] = cluster.torn_count
    network = cluster.loop.network
    met["bytes changed on the wire"] = network.damaged_count
    met["frame broken off"] = network.broken_off_count
    met["window full"] = network.full_window_count
    met["acknowledged by hints"] = sum(operation.hints > 0 for operation in cluster.history)
    takes = [operation for operation in cluster.history if operation.kind is Kind.TAKE]
    met["take won"] = sum(operation.won for operation in takes)
    met["take lost"] = sum(isinstance(operation.answer, DocumentDeleted) for operation in takes)
    for machine in cluster.nodes.values():
        coordinator, replica = machine.serving.coordinator, machine.serving.replica
        met["damaged frame refused"] += machine.serving.transport.protocol_errors
        met["commit failed"] += machine.failed_commits
        met["hint delivered"] += replica.hints.delivered_count
        met["hint superseded"] += replica.hints.superseded_count
        met["hint over the cap"] += replica.hints.dropped_counts["overflow"]
        met["read repaired"] += coordinator.counts.read_repairs
        met["read hedged"] += coordinator.counts.hedged_reads
        met["key replayed"] += coordinator.counts.idempotency_key_replays
        met["bodies in conflict"] += replica.conflicts.detected_count
    return met


def met_by_key(cluster):
    """Count the rare paths that need requests by key."""
    by_key = [op for op in cluster.history if op.by_key]
    created = [op for op in by_key if isinstance(op.answer, CreateSuccess)]
    met = Counter({"key reused": len(created) - len({op.key for op in created})})
    met["create-only put lost"] = sum(op.create_only and op.lost_its_key for op in by_key)
    met["condition failed"] = sum(isinstance(op.answer, ConditionFailed) for op in by_key)
    for kind in (Kind.CREATE, Kind.TAKE):
        repeats = (op for op in by_key if op.first_result is not None)
        met[f"repeated {kind.value} recognised"] = sum(op.kind is kind for op in repeats)
    met["key taken"] = sum(op.won for op in by_key)
    met["later generation taken"] = sum(
        op.won and op.answer.stored_document.generation > 0 for op in by_key
    )
    unknown = {op.content for op in by_key if op.content and not (op.acknowledged or op.refused)}
    unknown -= {op.content for op in by_key if op.acknowledged}
    met["put with an unknown outcome took effect"] = sum(
        content.encode() in cluster.watch.contents for content in unknown
    )
    return met


def met_in_erasures(cluster):
    """Count the rare paths of erasures."""
    met = Counter(dict.fromkeys(_IN_ERASURES, 0))
    met.update(cluster.erasers.receipts.met)
    return met


def met_with_secrets(cluster):
    """Count the results of requests for secrets."""
    history = cluster.secrets.history
    met = {
        f"secret {status}": sum(op.status is status for op in history) for status in SecretStatus
    }
    for error in (HomeUnavailable, InvalidTicket, TakeRepeated, TicketExpired, WriteTimeout):
        met[f"secret: {error.__name__}"] = sum(type(op.answer) is error for op in history)
    if "regions" not in cluster.features:
        del met["secret: HomeUnavailable"]
    met["secret: repeat won"] = sum(
        op.won and op.is_repeatable and op.answer.is_repeat for op in history
    )
    for action in (Action.TAKE, Action.WITHDRAW):
        met[f"secret: {action.value} won"] = sum(op.won and op.action is action for op in history)
    return met


def met_with_tokens(cluster):
    """Count the rare paths that need session tokens."""
    met = Counter()
    of_sessions = [op for op in cluster.history if op.session is not None]
    met["session answered without a read"] = sum(
        isinstance(op.answer, DocumentDeleted) and op.answer.required is None for op in of_sessions
    )
    met["session read again"] = sum(
        isinstance(op.answer, FoundDocument) and op.document_id in _known(op) for op in of_sessions
    )
    met["session answered from another region"] = sum(
        machine.serving.other_regions.found_count for machine in cluster.nodes.values()
    )
    met["session refused an older answer"] = sum(
        isinstance(op.answer, Unavailable) and op.document_id in _known(op) for op in of_sessions
    )
    return met


def met_in_lifetimes(cluster):
    """Count the rare paths that need purges, expiry or lost disks."""
    met = _faults(cluster, _STRIKES)
    for machine in cluster.nodes.values():
        background, quarantined = machine.serving.background, machine.serving.replica.quarantine
        met["purged"] += background.sweep.purged_count
        met["expired"] += background.sweep.expired_count
        met["purge verified"] += background.removal_verifier.verified_count
        met["repaired by comparing"] += background.antientropy.totals.pulled
        met["record healed"] += _logged(machine, "record.healed")
        met["node untrusted"] += _logged(machine, "node.fenced")
        met["node rebuilt"] += _logged(machine, "node.rebuilt")
        met["foreign disk refused"] += len(machine.refusals)
        met["stale copy asked about"] += sum(quarantined.counts.values())
        met["orphan"] += quarantined.counts[QuarantineState.ORPHAN]
        met["hint over its age"] += sum(
            line.fields["reason"] == "expired" for line in machine.events("hint.dropped")
        )
    return met


def met_in_regions(cluster):
    """Count the rare paths that need several regions."""
    met = _faults(cluster, _APART)
    everywhere = [op for op in cluster.history if op.options.quorum_in_each_region]
    met["acknowledged in each region"] = sum(op.acknowledged for op in everywhere)
    met["refused for a region"] = sum("region" in str(op.answer) for op in everywhere if op.refused)
    for machine in cluster.nodes.values():
        background, outbox = machine.serving.background, machine.serving.replica.outbox
        met["shipped"] += sum(one.shipped_count for one in background.shipping_by_region.values())
        met["shipping postponed"] += _logged(machine, "shipping.postponed")
        met["outbox overflowed"] += _logged(machine, "outbox.overflowed")
        met["region's debt paid"] += outbox.completed_repair_count
        met["watermark known"] += any(
            map(machine.serving.watermarks.region_watermark_ms, outbox.regions)
        )
    return met


def met_with_words(cluster):
    """Count the rare paths that need a region to be declared gone."""
    watch, answered = cluster.watch, [op for op in cluster.history if op.acknowledged]
    written_s = [op.answered_s for op in answered if op.stored is not None]
    met = _faults(cluster, _GIVEN_UP)
    met["purged without a region"] = sum(
        bool(watch.away_between(at_s, at_s)) for at_s in watch.gone_s.values()
    )
    met["answered by a region that did not know"] = sum(
        watch.is_misled(op.via, op.invoked_s) for op in answered
    )
    met["refused as its region is gone"] = sum(
        f"declared region {watch.bounds.region_of[op.via]} gone" in str(op.answer)
        for op in cluster.history
    )
    met["region rebuilt while clients wrote"] = 0
    for machine in cluster.nodes.values():
        back_s = [
            line.at_s
            for line in machine.events("region.back")
            if line.fields["region"] == machine.region
        ]
        for line in machine.events("node.rebuilt"):
            since_s = max((at_s for at_s in back_s if at_s < line.at_s), default=line.at_s)
            met["region rebuilt while clients wrote"] += any(
                at_s is not None and since_s < at_s < line.at_s for at_s in written_s
            )
    return met


def met_in_changes(cluster):
    """Count the rare paths that need a layout change."""
    met = Counter()
    for phase in RebalancePhase:
        met[f"acknowledged in {phase.name}"] = met[f"crash in {phase.name}"] = 0
        met[f"elected in {phase.name}"] = 0
    for op in cluster.history:
        if op.stored is not None and op.answered_s is not None:
            phase = _phase_at(cluster, op.answered_s)
            met[f"acknowledged in {phase.name}"] += 1
            met[f"elected in {phase.name}"] += op.key is not None and op.options.quorum > 1
    for fault in cluster.faults:
        if " is killed" in fault.what or " loses power" in fault.what:
            met[f"crash in {_phase_at(cluster, fault.at_s).name}"] += 1
    for machine in cluster.nodes.values():
        met["partition handed over"] += _logged(machine, "partition.handed_over")
        met["hint entrusted to a new owner"] += sum(
            "moved" in line.fields for line in machine.events("hint.delivered")
        )
    changes = [layout for _, layout in cluster.watch.layouts]
    met["change ended"] = sum(layout.is_stable for layout in changes)
    met["node left"] = sum(
        layout.phase is RebalancePhase.RETIRE and bool(layout.leaving) for layout in changes
    )
    met["node joined"] = sum(
        layout.phase is RebalancePhase.RETIRE and bool(layout.joining) for layout in changes
    )
    return met


def _phase_at(cluster, at_s):
    """Return the phase, at a given time, of the first region whose layout is changing."""
    newest = {layout.region: RebalancePhase.STABLE for _, layout in cluster.watch.layouts}
    newest |= {
        layout.region: layout.phase for since_s, layout in cluster.watch.layouts if since_s <= at_s
    }
    return max(newest.values(), default=RebalancePhase.STABLE)


def _known(operation):
    return [before.document_id for before in operation.heard_before]


def _faults(cluster, words):
    return Counter(
        {name: sum(said in fault.what for fault in cluster.faults) for name, said in words.items()}
    )


def _logged(machine, event):
    return len(machine.events(event))
