"""Fault plans: which fault hits which nodes and when. A plan is generated from a seed or parsed.

Rules
-----
1. A plan is generated before anything runs, so a seed gives the same plan on any machine. Its
   effect on a cluster still depends on the machine's speed.
2. Transient faults may overlap. Their duration is within DURATION_S, and a node then gets REST_S
   without faults, so that its peers do not give up waiting for it.
3. Faults that destroy a replica or stress a disk (DESTRUCTIVE) occur one at a time.
4. If disks may be slow, a plan opens with one slow disk and no other fault. Most other faults allow
   stale reads, so random ones would seldom show whether a slow replica hides a delete.
"""

import random
import tomllib
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from scripts.stage.faults import Fault, Kind

#: No fault starts before this time, so that clients have created some documents.
WARMUP_S: Final = 3.0
DURATION_S: Final = (1.0, 6.0)
REST_S: Final = 4.0
_OPENING_S: Final = 5.0
_GAP_S: Final = (0.5, 4.0)
_DESTRUCTIVE_GAP_S: Final = (10.0, 25.0)

DESTRUCTIVE: Final = (Kind.WIPE, Kind.DAMAGE, Kind.AWAY, Kind.FILL, Kind.FULL_DISK)
#: Faults that hit all nodes of a region. They need a cluster with several regions.
REGION_FAULTS: Final = (Kind.CUT_REGION, Kind.KILL_REGION)


class BadPlan(Exception):
    """A fault plan is invalid. The message is a complete sentence."""


class _PlanFile(msgspec.Struct):
    fault: list[Fault]


def random_plan(
    seed: int, nodes: Sequence[str], duration_s: float, kinds: Sequence[Kind], *, away_s: float
) -> list[Fault]:
    """Generate the plan for a seed, in order of start time.

    Args:
        kinds: The kinds that may occur.
        away_s: The duration of an "away" fault, after which peers have purged without the node.
    """
    has_one_region = nodes_of_region(nodes, nodes[0]) == list(nodes)
    transient = [
        kind
        for kind in kinds
        if kind not in DESTRUCTIVE and not (has_one_region and kind in REGION_FAULTS)
    ]
    destructive = [kind for kind in kinds if kind in DESTRUCTIVE]
    rng = random.Random(seed)
    faults: list[Fault] = []
    free_s = dict.fromkeys(nodes, 0.0)
    at_s = WARMUP_S
    if Kind.SLOW_DISK in kinds and at_s < duration_s:
        faults.append(Fault(at_s, Kind.SLOW_DISK, (rng.choice(nodes),), _OPENING_S))
        at_s += _OPENING_S
        free_s[faults[0].nodes[0]] = at_s + REST_S
    while transient and (at_s := round(at_s + rng.uniform(*_GAP_S), 1)) < duration_s:
        kind, lasts_s = rng.choice(transient), round(rng.uniform(*DURATION_S), 1)
        targets = _choose_targets(rng, kind, nodes)
        # A split into halves affects every node, because each loses some peers.
        affected = nodes if kind is Kind.HALVES else targets
        if all(free_s[node] <= at_s for node in affected):
            faults.append(Fault(at_s, kind, tuple(targets), lasts_s))
            free_s.update(dict.fromkeys(affected, at_s + lasts_s + REST_S))
    at_s = WARMUP_S
    while destructive and (at_s := round(at_s + rng.uniform(*_DESTRUCTIVE_GAP_S), 1)) < duration_s:
        chosen_kind, node = rng.choice(destructive), rng.choice(nodes)
        # Only the last node may have a small disk.
        node = nodes[-1] if chosen_kind is Kind.FILL else node
        lasts_s = away_s if chosen_kind is Kind.AWAY else round(rng.uniform(*DURATION_S), 1)
        faults.append(Fault(at_s, chosen_kind, (node,), lasts_s))
        at_s += lasts_s
    return sorted(faults, key=lambda fault: fault.at_s)


def _choose_targets(rng: random.Random, kind: Kind, nodes: Sequence[str]) -> list[str]:
    match kind:
        case Kind.RESTART_ALL:
            return list(nodes)
        case Kind.HALVES:
            return rng.sample(nodes, len(nodes) // 2)
        case Kind.ONE_WAY | Kind.RESET:
            return rng.sample(nodes, 2)
        case Kind.CUT_REGION | Kind.KILL_REGION:
            return nodes_of_region(nodes, rng.choice(nodes))
        case _:
            return [rng.choice(nodes)]


def nodes_of_region(nodes: Sequence[str], member: str) -> list[str]:
    """Return the nodes in the same region as ``member``. A name starts with its region."""
    return [node for node in nodes if node[0] == member[0]]


def as_text(plan: Sequence[Fault]) -> str:
    """Format a plan as the TOML that ``parse`` reads."""
    return "\n".join(
        f'[[fault]]\nat_s = {fault.at_s}\nkind = "{fault.kind.value}"\n'
        f"nodes = {list(fault.nodes)}\nlasts_s = {fault.lasts_s}\n"
        for fault in plan
    )


def parse(text: str, nodes: Sequence[str]) -> list[Fault]:
    """Parse a TOML plan, and validate it against the cluster's nodes. Raises BadPlan."""
    try:
        plan = msgspec.convert(tomllib.loads(text), _PlanFile).fault
    except (tomllib.TOMLDecodeError, msgspec.ValidationError) as error:
        raise BadPlan(f"the plan is not valid: {error}.") from error
    for fault in plan:
        unknown = [node for node in fault.nodes if node not in nodes]
        if unknown:
            known = ", ".join(nodes)
            raise BadPlan(f"the plan has unknown nodes: {', '.join(unknown)}. Use: {known}.")
        if not _TARGET_CHECKS.get(fault.kind, _is_one_node)(fault.nodes, nodes):
            raise BadPlan(f"{fault} at {fault.at_s} s has too few or too many nodes.")
    return sorted(plan, key=lambda fault: fault.at_s)


def _is_one_region(named: Sequence[str], nodes: Sequence[str]) -> bool:
    return 0 < len(named) < len(nodes) and sorted(named) == nodes_of_region(nodes, named[0])


def _is_one_node(named: Sequence[str], _: Sequence[str]) -> bool:
    return len(named) == 1


_TARGET_CHECKS: Final[Mapping[Kind, Callable[[Sequence[str], Sequence[str]], bool]]] = {
    Kind.RESTART_ALL: lambda named, nodes: sorted(named) == sorted(nodes),
    Kind.HALVES: lambda named, nodes: 0 < len(named) < len(nodes),
    Kind.ONE_WAY: lambda named, _: len(named) == 2,
    Kind.RESET: lambda named, _: len(named) == 2,
    **dict.fromkeys(REGION_FAULTS, _is_one_region),
}


def parse_kinds(names: str) -> list[Kind]:
    """Parse a list such as ``kill,pause``. ``partition`` means all link cuts. Raises BadPlan."""
    chosen: list[Kind] = []
    for name in names.split(","):
        if name.strip() == "partition":
            chosen += [Kind.ISOLATE, Kind.HALVES, Kind.ONE_WAY, Kind.FLAP, Kind.CUT_REGION]
            continue
        try:
            chosen.append(Kind(name.strip()))
        except ValueError:
            known = ", ".join([kind.value for kind in Kind])
            raise BadPlan(f"unknown fault {name.strip()!r}. Use: {known}.") from None
    return list(dict.fromkeys(chosen))
