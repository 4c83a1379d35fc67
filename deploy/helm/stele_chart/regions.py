"""Decides which regions the cluster's files list, and whether each is a founder or was added.

Rules
-----
1. A *founder's* nodes serve as soon as they start. So no file makes a region a founder if the
   running cluster, or the files of one of its releases, have that region as added or not at all.
2. All nodes of an *added* region have ``joins``. They are *outside*, and serve nothing, until the
   controller has requested the addition or their peers have reported it.
3. Nodes reject a peer that computes other first layouts. So an added region copies the other
   regions' nodes, and the settings of those layouts, from the files of a running release.
4. The files list the first nodes of each region that was added later. A region that has lost all
   its volumes learns its membership only from nodes that its files list.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from .errors import Blocked
from .release import Release, ordinal_of
from .settings import Tables, configured, copies_of

_SEE_MANUAL: Final = 'See "Regions" in docs/reference/chart.md.'
#: With the replication settings, these keys decide how a node on an empty volume starts.
_INITIAL_KEYS: Final = ("initial_format", "initial_placement")


@dataclass(frozen=True)
class RegionStates:
    """What one of the release's nodes reports about the regions."""

    gone: frozenset[str] = frozenset()
    left: frozenset[str] = frozenset()
    retiring: frozenset[str] = frozenset()
    #: The regions that were added, and have never served.
    new: frozenset[str] = frozenset()


@dataclass(frozen=True)
class Peers:
    """What a node of another region reports about the cluster."""

    #: The ids of each region's members.
    members: Mapping[str, Sequence[str]] = field(default_factory=dict)
    left: frozenset[str] = frozenset()
    #: The node that adds regions; empty if no region serves, and None in release 0.9.
    initiator: str | None = ""
    #: The highest replication factor of any region.
    copies: int = 0


def added_regions(file: Tables) -> frozenset[str]:
    """Return the regions that a cluster file lists as added (rule 2)."""
    return frozenset(node["region"] for node in file["node"]) - founders(file)


def founders(file: Tables) -> frozenset[str]:
    return frozenset(node["region"] for node in file["node"] if not node.get("joins"))


def is_of_listed_release(release: Release, file: Tables) -> bool:
    """Return whether a cluster file has the pods of one of the regions in the values."""
    return any(
        node["region"] in release.regions
        and node["id"].rpartition("-")[2].isdigit()
        and node["host"] == release.host(ordinal_of(node["id"]), node["region"])
        for node in file.get("node", ())
    )


def check_marks(release: Release, actual_founders: Collection[str]) -> None:
    """Raise Blocked unless the values mark exactly the regions that are no founders (rule 1)."""
    for region in release.founders:
        if region not in actual_founders:
            raise _unmarked(region)
    for region in release.added_regions:
        if region in actual_founders:
            raise Blocked(
                f"The cluster was created with region {region}, so that region cannot be added. "
                f"Remove regions.{region}.added, or give the new region another name."
            )


def check_against_peers(release: Release, peers: Peers) -> None:
    """Raise Blocked if the running cluster contradicts files derived from the values (rule 1)."""
    if release.own_region in peers.left:
        raise has_left(release)
    for region in release.founders:
        if region not in peers.members and region not in peers.left:
            raise _unmarked(region)


def _unmarked(region: str) -> Blocked:
    return Blocked(
        f"The cluster was created without region {region}, so nothing was changed. To add that "
        f"region, set regions.{region}.added=true in all releases. {_SEE_MANUAL}"
    )


def has_left(release: Release) -> Blocked:
    return Blocked(
        f"Region {release.own_region} has left the cluster, and its name cannot be used again. "
        "Uninstall this release, delete its claims and Secrets, and remove the region from "
        "`regions` in the other releases."
    )


def unusable_identity(release: Release) -> Blocked:
    """Return the error of a new region that has no file to copy the first layouts from (rule 3)."""
    return Blocked(
        f"Region {release.own_region} is added, but existingSecret={release.existing_secret} has "
        "the nodes of no region in `regions`. Replace it with a copy of a running release's "
        f"cluster Secret, or correct `regions`. {_SEE_MANUAL}"
    )


def as_added(release: Release, own: Tables, identity: Tables) -> Tables:
    """Return the operator file of an added region (rules 2 and 3). Raises Blocked.

    Args:
        own: An operator file with only this region's nodes, and the values' settings.
        identity: The operator file of a running release.
    """
    try:
        configured(identity, release.tables(), ())
    except ValueError as error:
        raise Blocked(f"The value `config` differs from the other regions': {error}") from error
    file = {key: value for key, value in own.items() if key not in _INITIAL_KEYS}
    file |= {key: identity[key] for key in _INITIAL_KEYS if key in identity}
    file["replication"] = own["replication"] | {"partitions": identity["replication"]["partitions"]}
    others = [node for node in identity["node"] if node["region"] != release.own_region]
    return _with_nodes(file | {"node": others}, own["node"])


def with_contacts(release: Release, file: Tables, region: str) -> Tables:
    """Return a cluster file that lists an added region's first nodes (rule 4). Raises Blocked."""
    # All pods use the same ports. The zone has no effect, because the layout comes from the peers.
    contacts = [
        file["node"][0]
        | {"id": release.node_id(n, region), "region": region, "host": release.host(n, region)}
        for n in range(copies_of(file))
    ]
    return _with_nodes(file, contacts)


def _with_nodes(file: Tables, added: Sequence[Tables]) -> Tables:
    if taken := {node["id"] for node in added} & {node["id"] for node in file["node"]}:
        raise Blocked(
            f"Another region has a node {min(taken)}, so no region can be named "
            f"{added[0]['region']}. Choose another name."
        )
    return file | {"node": [*file["node"], *(node | {"joins": True} for node in added)]}


def locate_initiator(release: Release, peers: Peers) -> tuple[str, int]:
    """Return the region and the ordinal of the node that adds regions. Raises Blocked."""
    problem = f"Region {release.own_region} cannot be added, because"
    if peers.initiator is None:
        raise Blocked(f"{problem} the other regions run an earlier image. Upgrade them first.")
    if not peers.initiator:
        raise Blocked(f"{problem} no region serves. Run `stele doctor` in another region.")
    region = next(name for name, ids in peers.members.items() if peers.initiator in ids)
    if region not in release.regions:
        raise Blocked(f"The cluster has a region {region}, but `regions` does not. Add it there.")
    return region, ordinal_of(peers.initiator)
