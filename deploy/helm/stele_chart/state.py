"""The cluster's files and the controller's state, which are stored together in one Secret."""

import json
import tomllib
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from functools import cached_property
from typing import Final

from .errors import Blocked
from .packing import pack, split_credentials, unpack
from .release import Release, ordinal_of
from .rotation import Stage
from .settings import Tables, configured, keys_of, to_toml, with_settings_of

OPERATOR_FILE: Final = "operator.stele"
#: The files that hold a cluster's id, secret and certificate authority.
IDENTITY_FILES: Final = ("ca.key", OPERATOR_FILE)
#: Backup Jobs mount this key of the cluster's Secret, or of `existingSecret`. It may be absent.
BACKUP_KEY_FILE: Final = "backup.key"
#: Two keys of the pods' Secret: the release that owns it, and the names of the accepted settings.
OWNER_FILE: Final = "owner"
ACCEPTED_FILE: Final = "accepted-keys.json"
_STATE_FILE: Final = "state.json"
_SUFFIX: Final = ".stele"


@dataclass(frozen=True)
class State:
    """The controller's persistent state. Every field has a default, as chart 0.1.0 stored none."""

    owner: str = ""
    #: Whether the files were derived from `existingSecret`, and so can be derived again.
    derived: bool = False
    #: The last settings that all nodes ran with; None if none were recorded yet.
    accepted: Tables | None = None
    #: The additional host names in the nodes' certificates, and when those were issued.
    names: list[str] = field(default_factory=list)
    renewed_s: float = 0
    #: The rights that each application's unrevoked tokens may have.
    rights: dict[str, list[str]] = field(default_factory=dict)
    restore_pending: bool = False
    #: The cluster format that the nodes are known to have reached.
    finalized_format: int = 0
    #: Whether a member got a new volume since. If all did, they are back at their first format. The
    #: format is not polled, because that would reopen a node's idle connections to all its peers.
    recheck_format: bool = False
    #: The number of the last stage of a rotation that the nodes have confirmed.
    confirmed_stage: int = 0
    #: The replication factor, if it was raised. Nodes on empty volumes know only the first one.
    raised_copies: int = 0


@dataclass(frozen=True)
class Cluster:
    """The directory that `stele cluster new` creates, and the controller's state."""

    files: Mapping[str, str]
    state: State

    @classmethod
    def from_secret(cls, data: Mapping[str, str]) -> Cluster:
        """Parse a Secret's data. Raises ValueError if it is corrupt."""
        stored = json.loads(data.get(_STATE_FILE, "{}"))
        # Ignore unknown fields, which a later chart version may have written before a rollback.
        state = State(**{f.name: stored[f.name] for f in fields(State) if f.name in stored})
        files = {name: text for name, text in unpack(data).items() if name != _STATE_FILE}
        return cls(files, state)

    def to_secret(self) -> dict[str, str]:
        return pack({**self.files, _STATE_FILE: json.dumps(asdict(self.state))})

    @cached_property
    def operator(self) -> Tables:
        return tomllib.loads(self.files[OPERATOR_FILE])

    @property
    def id(self) -> str:
        return str(self.operator["cluster_id"])

    @property
    def stage(self) -> Stage:
        return Stage.of_files(self.files)

    @property
    def stamp(self) -> str:
        """The annotation that marks a volume claim as holding this cluster's data."""
        return stamp_of(self.id, derived=self.state.derived)

    @property
    def regions(self) -> set[str]:
        return {node["region"] for node in self.operator["node"]}

    def nodes_of(self, region: str) -> dict[str, Tables]:
        return {node["id"]: node for node in self.operator["node"] if node["region"] == region}

    def node_files(self, release: Release) -> dict[int, str]:
        """Return the files of the release's own nodes, by ordinal."""
        names = (f"{node}{_SUFFIX}" for node in self.nodes_of(release.own_region))
        return {
            ordinal_of(name.removesuffix(_SUFFIX)): self.files[name]
            for name in names
            if name in self.files
        }

    def for_pods(self, release: Release) -> dict[str, str]:
        """Return the Secret that pods mount. It lacks the certificate authority's key."""
        data = {f"{release.pod(n)}{_SUFFIX}": text for n, text in self.node_files(release).items()}
        data |= {OPERATOR_FILE: self.files[OPERATOR_FILE], OWNER_FILE: release.owner}
        if self.state.accepted is not None:
            data[ACCEPTED_FILE] = json.dumps(keys_of(self.state.accepted))
        return pack(data)

    def accepting(self, tables: Tables) -> Cluster:
        """Return the cluster with these settings in all files, as the fallback for invalid ones."""
        previous = keys_of(self.state.accepted or {})
        files = _with_settings(self.files, configured(self.operator, tables, previous))
        return replace(self, files=files, state=replace(self.state, accepted=tables))

    def with_operator(self, operator: Tables) -> Cluster:
        """Return the cluster with this operator file's nodes and settings in all files."""
        files = {**self.files, OPERATOR_FILE: to_toml(operator)}
        return replace(self, files=_with_settings(files, operator))

    def edited(self, files: Mapping[str, str]) -> Cluster:
        """Return the cluster with the files that a `stele` command wrote, but the same settings.

        Commands copy the running nodes' settings into the files. During a rollout those are not
        accepted yet, and would outlive a rollback.
        """
        return replace(self, files=_with_settings(files, self.operator))

    def rotated(self, files: Mapping[str, str]) -> Cluster:
        """Return the cluster with the credentials in these files, but the same nodes.

        Commands copy gossiped addresses into the files, and a stolen node file can alter those.
        """
        shared = split_credentials(self.files[OPERATOR_FILE])[0]
        credentials = split_credentials(files[OPERATOR_FILE])[1]
        return self.edited({**files, OPERATOR_FILE: shared + credentials})

    def with_blank_files(self, release: Release, zones: Mapping[int, str]) -> dict[str, str]:
        """Return the files, plus one for each of these members, for `stele renew` to complete.

        Each added file has another node's certificate, and no key. Raises Blocked.
        """
        existing = self.node_files(release)
        if not existing:
            raise Blocked(f"The cluster's Secret has no node file. {advise_restoring(release)}")
        model = tomllib.loads(existing[min(existing)])
        files, nodes = dict(self.files), {node["id"]: node for node in self.operator["node"]}
        for n, zone in zones.items():
            name = release.node_id(n)
            place = {"id": name, "host": release.host(n), "zone": zone, "joins": True}
            nodes.setdefault(name, nodes[release.node_id(min(existing))] | place)
            credentials = [model["credentials"][0] | {"name": name, "key": ""}]
            files[f"{name}{_SUFFIX}"] = to_toml(model | {"credentials": credentials})
        files[OPERATOR_FILE] = to_toml(self.operator | {"node": list(nodes.values())})
        return _with_settings(files, self.operator)


def has_key(text: str) -> bool:
    """Return whether a node file has a private key."""
    return bool(tomllib.loads(split_credentials(text)[1])["credentials"][0]["key"])


def _with_settings(files: Mapping[str, str], source: Tables) -> dict[str, str]:
    """Give all files these settings, and the operator file's nodes, which are parsed only once."""
    operator = with_settings_of(tomllib.loads(files[OPERATOR_FILE]), source)
    shared = split_credentials(to_toml(operator))[0]
    return {
        name: shared + split_credentials(text)[1] if name.endswith(_SUFFIX) else text
        for name, text in files.items()
    }


def stamp_of(cluster_id: str, *, derived: bool) -> str:
    return f"{cluster_id}/derived" if derived else cluster_id


def advise_restoring(release: Release, secret: str = "") -> str:
    """Return how to put back a Secret, by default the cluster's, from the manual's copy of it."""
    file = f"{secret or f'{release.name}-cluster'}.json"
    return f"Restore it from your copy: {release.kubectl(f'replace --force -f {file}')}."


def is_cluster(data: Mapping[str, str]) -> bool:
    """Return whether a Secret holds a cluster's identity, rather than something unrelated."""
    return all(name in data for name in IDENTITY_FILES)


def foreign_owner(cluster: Cluster, release: Release) -> str:
    """Describe the owner of a cluster's files. Return an empty string if it is this release."""
    if cluster.state.owner not in ("", release.owner):
        return f"the release {cluster.state.owner}"
    nodes = cluster.nodes_of(release.own_region)
    if not nodes:
        return f"a cluster without the region {release.own_region}"
    for name, node in nodes.items():
        number = name.rpartition("-")[2]
        expected = number.isdigit() and (release.node_id(int(number)), release.host(int(number)))
        if expected != (name, node["host"]):
            return f"a cluster whose node {name} is at {node['host']}"
    return ""


def check_can_create(release: Release, stamps: set[str], *, running: bool, stamp: str) -> None:
    """Raise Blocked if new files would replace the identity of a cluster that still exists.

    Args:
        stamps: The annotations on the release's volume claims, and the stamp of the files that its
            pods mount.
        running: Whether any node runs.
        stamp: The stamp of the new files if they are derived from `existingSecret`, else empty.
    """
    if (running or stamps) and stamps != {stamp}:
        raise Blocked(
            f"The Secret {release.name}-cluster is missing, but the release has running nodes, "
            f"node files or volumes with data. {advise_restoring(release)} To start with an empty "
            "cluster instead, uninstall the release and delete its nodes' claims and its Secrets."
        )


def check_claims(
    release: Release, cluster_id: str, claims: Mapping[int, str], mounted: str
) -> None:
    """Raise Blocked if a volume holds the data of another cluster, on which no node could start.

    Args:
        claims: The stamp of each volume claim, by ordinal; empty if it has none yet.
        mounted: The id of the cluster whose files the pods mount, if any. A pod may have started
            with those files, so a claim without a stamp counts as that cluster's.
    """
    owners = {n: stamp.partition("/")[0] or mounted for n, stamp in sorted(claims.items())}
    foreign = {n: owner for n, owner in owners.items() if owner not in ("", cluster_id)}
    if not foreign:
        return
    # The files go first, because the new pods would otherwise start with them.
    objects = [f"secret/{release.name}-nodes"]
    objects += [f"pvc/{release.claim(n)} pod/{release.pod(n)}" for n in foreign]
    discard = release.kubectl(f"delete --ignore-not-found {' '.join(objects)}")
    raise Blocked(
        f"The Secret {release.name}-cluster is of cluster {cluster_id}, but existing "
        f"volumes belong to cluster {min(foreign.values())}, so nothing was changed. To keep their "
        "data, put that cluster's Secret back. If they come from an installation without the "
        f"original Secret, discard them and their documents: {discard}. Then follow "
        '"Restore after the loss of all volumes" in docs/kubernetes.md from step 2.'
    )
