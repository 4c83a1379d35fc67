"""Decides the controller's next step, and when a terminating node may stop.

Rules
-----
1. Each step follows from the values and the observed state alone. So an interrupted change resumes,
   even if the values were rolled back in the meantime.
2. A member of the layout always has a pod. The manifest lowers `replicas` at once, so the preStop
   hook keeps a surplus member running until it has handed over its data. If its pod is gone anyway,
   the controller raises `replicas` again.
3. A volume claim is deleted only after its node has left the layout and its pod is gone, while all
   remaining nodes are ready and agree on the layout.
4. A rolling restart waits for nodes to join and leave, because takes need the old and the new
   replicas meanwhile. Kubernetes starts both at once, so the preStop hook delays the restart.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple

from .errors import Blocked, Transient
from .regions import Peers, RegionStates, check_marks, has_left
from .release import Release
from .rotation import Stage, is_forced, next_command
from .settings import copies_of
from .state import State

_DAY_S: Final = 86_400
RENEW_AFTER_S: Final = 30 * _DAY_S
#: Certificates last 820 days. From this age on they are renewed even if the cluster is unhealthy.
OVERDUE_S: Final = 400 * _DAY_S


@dataclass(frozen=True)
class Pod:
    """The observed state of a node's pod."""

    #: The machine that runs the pod; empty until the pod is scheduled.
    machine: str = ""
    #: The pod's zone label, which Kubernetes copies from the machine since version 1.35.
    zone: str = ""
    #: The pod's IP address; empty until the node's container has started.
    address: str = ""
    ready: bool = False
    terminating: bool = False
    revision: str = ""
    #: The error in the pod's settings, if it fell back to the last accepted ones; otherwise empty.
    rejected: str = ""

    @property
    def serves(self) -> bool:
        return self.ready and not self.terminating


@dataclass(frozen=True)
class Layout:
    """The newest layout of the release's region. Nodes are identified by their ordinals."""

    epoch: int
    #: The zone of each member; empty while the nodes of an added region are outside the cluster.
    members: Mapping[int, str]
    stable: bool = True
    leaving: frozenset[int] = frozenset()
    #: The member that layout changes must be sent to.
    coordinator: int = 0
    #: The nodes that reported this epoch.
    known_by: frozenset[int] = frozenset()
    #: The replication factor; 0 if the nodes are too old to report it.
    copies: int = 0
    #: All regions whose layouts the nodes have.
    regions: frozenset[str] = frozenset()


@dataclass(frozen=True)
class Observed:
    """A snapshot of the release's Kubernetes objects and of its cluster."""

    replicas: int
    pods: Mapping[int, Pod]
    now_s: float
    #: The pod revision that the StatefulSet is rolling out; empty until Kubernetes computes it.
    update_revision: str = ""
    #: For each volume claim, the annotation that names its cluster (its stamp), or an empty string.
    claims: Mapping[int, str] = field(default_factory=dict)
    #: None before the cluster is created.
    state: State | None = None
    #: The nodes that have a node file in the cluster's Secret.
    files: frozenset[int] = frozenset()
    #: The regions listed in the cluster's files.
    regions: frozenset[str] = frozenset()
    #: None if no node responds.
    layout: Layout | None = None
    #: The leaving members that still accept clients.
    undrained: frozenset[int] = frozenset()
    #: The stage of the credentials, and the replication factor, in the cluster's files.
    stage: Stage = field(default_factory=Stage)
    founding_copies: int = 3
    #: Those of `regions` that the files list as added.
    added_regions: frozenset[str] = frozenset()
    region_states: RegionStates = field(default_factory=RegionStates)
    #: While the nodes are outside: what another region reports, or why none does.
    peers: Peers | str = ""

    def is_in_cluster(self, region: str) -> bool:
        """Return whether the release's nodes respond, and are neither outside nor retired."""
        return bool(self.layout and self.layout.members) and region not in self.region_states.left


class Action(StrEnum):
    """The kinds of step that the controller takes. The values appear in its log."""

    WAIT = "wait"
    SCALE = "scale"
    CREATE = "create"
    STAMP = "stamp"
    ADD = "add"
    REISSUE = "issue the missing node file of"
    JOIN = "join"
    LEAVE = "leave"
    DRAIN = "drain"
    DELETE_CLAIM = "delete the claim of"
    FORGET = "forget"
    ADD_REGION = "request the addition of region"
    LIST_REGION = "list the nodes of region"
    FORGET_REGION = "forget region"
    ACCEPT = "accept the settings"
    RENEW = "renew the certificates"
    RESTORE = "restore"
    ROTATE = "rotate"
    RAISE_COPIES = "raise the replication factor to"
    RECORD_COPIES = "record the replication factor"
    DONE = "done"


class Step(NamedTuple):
    """An action and its arguments."""

    action: Action
    #: The ordinals that the step applies to. For SCALE, all ordinals that should have a pod.
    nodes: tuple[int, ...] = ()
    #: For WAIT, what is awaited. For an action on a region, its name. For ROTATE, the subcommand.
    #: For RAISE_COPIES and RECORD_COPIES, the number.
    detail: str = ""


def next_step(release: Release, seen: Observed) -> Step:  # noqa: PLR0911 (a list of rules)
    """Return the next step towards the values. Raises Blocked and Transient."""
    if seen.replicas == 0:
        return _wait("the StatefulSet to be scaled up from zero")
    members = seen.layout.members if seen.layout else {}
    needed = max([release.nodes, *(n + 1 for n in members if n not in seen.pods)])
    if seen.replicas < needed:
        return Step(Action.SCALE, tuple(range(needed)))
    if seen.state is None:
        return _when_scheduled(Action.CREATE, tuple(range(release.nodes)), release, seen)
    all_run = all(seen.pods.get(n, Pod()).address for n in seen.files)
    if all_run and 0 < seen.state.renewed_s < seen.now_s - OVERDUE_S:
        return Step(Action.RENEW)
    if seen.layout is None:
        if any(pod.serves for pod in seen.pods.values()):
            raise Transient(
                "the nodes are ready, but none responds to the controller. Check that the network "
                "lets it reach port 10000, and that the cluster's Secret is the current one."
            )
        return _wait("a node to respond")
    if step := _own_region_step(release, seen, seen.layout):
        return step
    if unstamped := tuple(n for n in sorted(members) if seen.claims.get(n) == ""):
        return Step(Action.STAMP, unstamped)
    command = next_command(release, seen.stage, seen.state.confirmed_stage)
    if is_forced(release, seen.stage, command) and seen.files >= members.keys():
        return Step(Action.ROTATE, detail=command)
    return (
        _other_regions_step(release, seen, seen.layout)
        or _membership_step(release, seen, seen.layout)
        or _rollout_step(release, seen)
        or _cleanup_step(release, seen, seen.layout)
        or _maintenance_step(release, seen, seen.state)
        or _copies_step(release, seen, seen.layout, seen.state)
        or Step(Action.DONE)
    )


def _wait(what: str) -> Step:
    return Step(Action.WAIT, detail=what)


def _pod_names(release: Release, ordinals: list[int]) -> str:
    return ", ".join(map(release.pod, ordinals))


def _when_scheduled(
    action: Action, nodes: tuple[int, ...], release: Release, seen: Observed
) -> Step:
    """Return the action once the nodes' pods are scheduled, which determines their zones."""
    pending = [n for n in nodes if not seen.pods.get(n, Pod()).machine]
    return (
        _wait(f"{_pod_names(release, pending)} to be scheduled") if pending else Step(action, nodes)
    )


def _own_region_step(release: Release, seen: Observed, layout: Layout) -> Step | None:
    """Return the next step of a region that is outside the cluster, or is leaving it."""
    own, states = release.own_region, seen.region_states
    if own in states.left:
        raise has_left(release)
    if own in states.retiring:
        return _wait(f"region {own} to retire")
    if layout.members:
        return None
    check_marks(release, seen.regions - seen.added_regions)
    nodes = tuple(range(release.nodes))
    if isinstance(seen.peers, Peers):
        if own in seen.peers.left:
            raise has_left(release)
        if own in seen.peers.members:
            return _wait(f"the other regions to report that {own} is in the cluster")
        if seen.files != set(nodes):
            # `nodes` has changed, and `stele add` works only in a region of the cluster.
            return _when_scheduled(Action.CREATE, nodes, release, seen)
    if starting := [n for n in nodes if n in seen.files and n not in layout.known_by]:
        return _wait(f"{_pod_names(release, starting)} to start")
    if release.regions.keys() == {own}:
        raise Blocked(
            f"Region {own} was added, so its empty nodes need another region, but `regions` has "
            'none. If no region has the data, follow "Restore into a new release" in '
            "docs/kubernetes.md."
        )
    if isinstance(seen.peers, str):
        raise Transient(
            f"region {own} cannot be added, because no other region is ready ({seen.peers}). Check "
            "that all releases have the same `regions`, and reach each other on ports 9000 and "
            "10000."
        )
    return Step(Action.ADD_REGION, detail=own)


def _other_regions_step(release: Release, seen: Observed, layout: Layout) -> Step | None:
    check_marks(release, seen.regions - seen.added_regions)
    # The values name a new region before its release is installed, so nothing waits for it.
    if unlisted := sorted(layout.regions.intersection(release.added_regions) - seen.regions):
        return Step(Action.LIST_REGION, detail=unlisted[0])
    removed = sorted(seen.regions - {release.own_region, *release.regions})
    if active := [name for name in removed if name in layout.regions - seen.region_states.gone]:
        raise Blocked(
            f"Region {active[0]} is not in `regions`, but still belongs to the cluster. Put it "
            f"back, or take it out with {release.stele(f'region retire {active[0]}')}. If it is "
            f"lost, run {release.stele(f'region gone {active[0]}')}."
        )
    return Step(Action.FORGET_REGION, detail=removed[0]) if removed else None


def _membership_step(release: Release, seen: Observed, layout: Layout) -> Step | None:  # noqa: PLR0911
    if lost := [n for n in sorted(layout.members) if n not in seen.files]:
        return Step(Action.REISSUE, tuple(lost))
    if seen.undrained:
        return Step(Action.DRAIN, tuple(sorted(seen.undrained)))
    if not layout.stable:
        return _wait(f"the rebalancing to finish ({release.stele('layout')} shows its progress)")
    missing = [n for n in range(release.nodes) if n not in layout.members]
    if unknown := [n for n in missing if n not in seen.files]:
        return _when_scheduled(Action.ADD, (unknown[0],), release, seen)
    starting = [
        n for n in missing if not (pod := seen.pods.get(n, Pod())).address or pod.terminating
    ]
    if starting:
        return _wait(f"{_pod_names(release, starting)} to start")
    if missing:
        return Step(Action.JOIN, tuple(missing))
    if surplus := tuple(n for n in sorted(layout.members) if n >= release.nodes):
        return Step(Action.LEAVE, surplus)
    if seen.replicas > release.nodes:
        return Step(Action.SCALE, tuple(range(release.nodes)))
    return None


def _rollout_step(release: Release, seen: Observed) -> Step | None:
    pods = {n: seen.pods.get(n, Pod()) for n in range(release.nodes)}
    updated = {n: pod for n, pod in pods.items() if pod.revision == seen.update_revision}
    for n, pod in updated.items():
        if pod.rejected:
            raise Blocked(
                f"{release.pod(n)} rejected the new settings and runs with the previous ones: "
                f"{pod.rejected}"
            )
    behind = [n for n, pod in pods.items() if n not in updated or not pod.serves]
    if not behind:
        return None
    if release.own_region in seen.region_states.new:
        progress = f"{release.stele('status')} shows its progress"
        return _wait(f"region {release.own_region} to copy the other regions' data ({progress})")
    awaited = f"{_pod_names(release, behind)} to be updated and ready"
    if all(pod.address and not pod.ready for pod in pods.values()):
        # A cluster that is behind its backup stays unready until an operator acts.
        awaited += f" (if that lasts, {release.stele('doctor')} says why)"
    return _wait(awaited)


def _cleanup_step(release: Release, seen: Observed, layout: Layout) -> Step | None:
    """Return the next step that removes a former member's claim or file (rule 3)."""
    if stopping := [n for n in sorted(seen.pods) if n >= release.nodes]:
        return _wait(f"{_pod_names(release, stopping)} to stop")
    if unaware := [n for n in range(release.nodes) if n not in layout.known_by]:
        return _wait(f"{_pod_names(release, unaware)} to report the current layout")
    for n in sorted({*seen.claims, *seen.files}, reverse=True):
        if n < release.nodes:
            break
        # At epoch 1, no node has left yet. A surplus claim with a stamp then predates the loss of
        # all other volumes and may hold the only copies of documents, so it is kept.
        if n in seen.claims and (layout.epoch > 1 or not seen.claims[n]):
            return Step(Action.DELETE_CLAIM, (n,))
        if n in seen.files:
            return Step(Action.FORGET, (n,))
    return None


def _maintenance_step(release: Release, seen: Observed, state: State) -> Step | None:
    if state.accepted != release.tables():
        return Step(Action.ACCEPT)
    command = next_command(release, seen.stage, state.confirmed_stage)
    # Nodes reject renewed certificates of a stage that they have not reached.
    if state.confirmed_stage < seen.stage.number:
        return Step(Action.ROTATE, detail=command)
    if state.names != sorted(release.names) or state.renewed_s < seen.now_s - RENEW_AFTER_S:
        return Step(Action.RENEW)
    # A restore rejects a cluster that is a rotation behind the backup, so it comes last.
    if command:
        return Step(Action.ROTATE, detail=command)
    return Step(Action.RESTORE) if state.restore_pending else None


def _copies_step(release: Release, seen: Observed, layout: Layout, state: State) -> Step | None:
    current = layout.copies or seen.founding_copies
    if current > max(seen.founding_copies, state.raised_copies):
        return Step(Action.RECORD_COPIES, detail=str(current))
    # The values may omit the number, and the layout forgets it when all volumes are lost.
    wanted = copies_of(release.tables(), max(current, state.raised_copies))
    if wanted < current:
        raise Blocked(
            f"replication.copies cannot be lowered from {current} to {wanted}. Set it to {current} "
            "in `config`."
        )
    if wanted > release.nodes:
        raise Blocked(
            f"replication.copies is {wanted}, but `nodes` is {release.nodes}. Raise `nodes`."
        )
    return Step(Action.RAISE_COPIES, detail=str(wanted)) if wanted > current else None


def founder_zone(ordinal: int) -> str:
    """Return the placeholder zone of a founder: an initial node of an `existingSecret` cluster.

    All regions must compute the same first layout without knowing where the other regions' pods
    run. So each region starts with one node per copy, and each of these has a zone of its own.
    """
    return f"zone-of-{ordinal}"


def zone_for(real: str, zones: Sequence[str], founders: Mapping[int, str]) -> str:
    """Return the zone to assign to a new node.

    A node that runs in the same zone as a founder shares that founder's placeholder zone, so that
    the two do not hold replicas of the same documents.

    Args:
        real: The zone in which the new node runs.
        zones: The zone of each existing node.
        founders: The real zone of each founder, by ordinal.
    """
    placeholders = [founder_zone(n) for n, zone in sorted(founders.items()) if zone == real]
    return min(placeholders, key=zones.count, default=real)


def delays_rollout(ordinal: int, replicas: int, layout: Layout | None) -> bool:
    """Return whether a member must wait before it restarts with a new pod template (rule 4)."""
    if layout is None or ordinal not in layout.members or ordinal >= replicas:
        return False
    return not layout.stable or set(layout.members) != set(range(replicas))


def may_stop(
    ordinal: int, replicas: int, layout: Layout | None, *, held: bool, higher_serve: bool
) -> bool:
    """Return whether a terminating pod's node may stop now (rule 2).

    Args:
        replicas: The StatefulSet's replica count; 0 if it is being deleted.
        held: Whether the hook has already delayed this termination.
        higher_serve: Whether all pods with higher ordinals below `replicas` serve clients.
    """
    if replicas == 0 or (layout is not None and ordinal not in layout.members):
        return True
    if ordinal >= replicas:
        return False
    if not held:
        return True
    # The scale-down was rolled back, or a rolling restart was delayed (rule 4). Held members
    # restart one at a time, the highest first.
    return higher_serve and layout is not None and ordinal not in layout.leaving
