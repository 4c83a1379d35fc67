"""The chart's values as the templates pass them, and the names that follow from them."""

import hashlib
import json
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from .settings import Tables, parse_config

#: Stele's limit for the names of nodes and zones.
_NAME_LENGTH_MAX: Final = 32
#: The region of a cluster that was created without regions.
_DEFAULT_REGION: Final = "a"


@dataclass(frozen=True)
class Release:
    """One release of the chart: a whole cluster, or one of its regions.

    Node pods receive only the first four fields, so that changing the others restarts no node.
    """

    #: The StatefulSet's name, and the prefix of all other names.
    name: str
    namespace: str
    #: The `config` value, as TOML.
    config: str = ""
    #: Settings that follow from other values, such as `redis.enabled`. They override `config`.
    settings: Tables = field(default_factory=dict)
    #: A hash of the values. The StatefulSet has it as an annotation once the manifest is applied.
    revision: str = ""
    #: The Helm release's name, which chart 0.1.0 used as the name of its Secret.
    instance: str = ""
    nodes: int = 3
    #: Empty in a release that was installed without regions, even after it has gained some.
    region: str = ""
    #: The host name pattern of each region, with {n} for the ordinal; empty without regions.
    regions: Mapping[str, str] = field(default_factory=dict)
    #: The regions that the values mark as added to the running cluster.
    added_regions: Sequence[str] = ()
    #: Additional host names for the nodes' certificates.
    names: Sequence[str] = ()
    tokens: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    #: Applications that still have a token Secret but are no longer in `tokens`.
    former_tokens: Sequence[str] = ()
    existing_secret: str = ""
    identity_secret: str = ""
    restore_from: str = ""
    #: The options of `stele restore` that follow from the `restore` value.
    restore_options: Sequence[str] = ()
    #: Whether the cluster should have a backup. None in a region without one, which cannot know.
    needs_backup: bool | None = None
    #: The cluster format that an upgrade should be finalized to; 0 means do not finalize.
    finalize_format: int = 0
    #: The numbers of the last rotation to start, of the last to finish, and of the one to force.
    rotation_start: int = 0
    rotation_finish: int = 0
    rotation_force: int = 0

    @classmethod
    def from_environment(cls) -> Release:
        return cls(**json.loads(os.environ["STELE_RELEASE"]))

    @property
    def owner(self) -> str:
        """The release's identifier. Its Secrets record it, so that copies can be recognised."""
        return f"{self.namespace}/{self.name}"

    @property
    def own_region(self) -> str:
        return self.region or _DEFAULT_REGION

    @property
    def is_added(self) -> bool:
        return self.own_region in self.added_regions

    @property
    def founders(self) -> list[str]:
        """The regions with which the cluster was created, according to the values."""
        return sorted({self.own_region, *self.regions}.difference(self.added_regions))

    def kubectl(self, words: str) -> str:
        """Format a command for a message, so that it works in any shell that has kubectl."""
        return f"`kubectl --namespace {self.namespace} {words}`"

    def stele(self, words: str) -> str:
        """Format a `stele` command for a message. kubectl runs it in a ready pod."""
        return self.kubectl(f"exec statefulset/{self.name} -- stele {words}")

    def tables(self) -> Tables:
        """Return all settings that the values specify. Raises ValueError for invalid TOML."""
        return parse_config(self.config, self.settings)

    def pod(self, ordinal: int) -> str:
        return f"{self.name}-{ordinal}"

    def claim(self, ordinal: int) -> str:
        return f"data-{self.pod(ordinal)}"

    def token_secret(self, application: str) -> str:
        return f"{self.name}-token-{application}"

    def node_id(self, ordinal: int, region: str = "") -> str:
        """Return a node's id: its pod's name if Stele accepts that, or REGION-N with `region`."""
        is_own = region in ("", self.own_region)
        name = f"{(self.region or self.name) if is_own else region}-{ordinal}"
        is_valid = len(name) <= _NAME_LENGTH_MAX and not name.startswith("operator-")
        return name if is_valid else f"node-{ordinal}"

    def host(self, ordinal: int, region: str = "") -> str:
        if self.regions:
            return self.regions[region or self.own_region].replace("{n}", str(ordinal))
        return f"{self.pod(ordinal)}.{self.name}-nodes.{self.namespace}.svc"

    def place(self, ordinal: int, zone: str, region: str = "") -> str:
        """Describe a node in the syntax of `stele add` and `stele cluster new --node`."""
        place = f"{self.node_id(ordinal, region)}={self.host(ordinal, region)},zone={zone}"
        return f"{place},region={region or self.own_region}" if self.regions else place


def ordinal_of(name: str) -> int:
    """Return the number at the end of a pod's name or a node's id."""
    return int(name.rpartition("-")[2])


def zone_name(label: str) -> str:
    """Convert a zone label or a machine name to a valid Stele zone, keeping names distinct."""
    name = re.sub("[^a-z0-9]", "-", label.lower())
    if name == label and len(name) <= _NAME_LENGTH_MAX:
        return name
    digest = hashlib.sha256(label.encode()).hexdigest()[:6]
    return f"{name[: _NAME_LENGTH_MAX - len(digest) - 1]}-{digest}"
