"""Decides how a rotation of the CA, the certificates and the signing secret continues.

Rules
-----
1. The values number the rotations, and a rotation never goes back. So repeating or rolling back an
   upgrade neither starts another rotation nor brings old credentials back.
2. Each stage is saved in the Secrets before a node receives it, because a new pod gets its file
   from there. The stage counts as reached only once the nodes have confirmed it.
3. The first region in alphabetical order generates the new CA. The others read it from
   `existingSecret`.
"""

import tomllib
from collections.abc import Mapping
from typing import Any, Final, Literal, NamedTuple

from .release import Release

_PHASES: Final = ("overlap", "switching", "complete")


class Stage(NamedTuple):
    """How far a cluster's files have been rotated."""

    #: The number of rotations that were started.
    generation: int = 0
    phase: str = "complete"

    @classmethod
    def of(cls, table: Mapping[str, Any]) -> Stage:
        """Read the stage from the parsed ca.key, or from a file's [trust] table."""
        return cls(**{key: table[key] for key in cls._fields if key in table})

    @classmethod
    def of_files(cls, files: Mapping[str, str]) -> Stage:
        return cls.of(tomllib.loads(files["ca.key"]))

    @property
    def number(self) -> int:
        """A number that grows with each stage, and is 0 before the first rotation."""
        return (self.generation - 1) * len(_PHASES) + _PHASES.index(self.phase) + 1


def next_command(release: Release, stage: Stage, confirmed: int) -> Literal["start", "finish", ""]:
    """Return the subcommand of `stele rotate` to run; empty if the rotation matches the values.

    Args:
        confirmed: The number of the last stage that the nodes have confirmed.
    """
    if confirmed < stage.number:
        return "start" if stage.phase == "overlap" else "finish"
    if stage.phase == "overlap":
        return "finish" if release.rotation_finish >= stage.generation else ""
    return "start" if release.rotation_start > stage.generation else ""


def is_forced(release: Release, stage: Stage, command: str) -> bool:
    """Return whether `rotation.force` names the rotation that this subcommand works on."""
    is_new = command == "start" and stage.phase == "complete"
    return bool(command) and release.rotation_force == stage.generation + is_new


def describe_obstacles(release: Release, progress: Mapping[str, Any]) -> str:
    """Explain the JSON output of a `stele rotate` command that could not continue."""
    if lagging := [f"{name} {why}" for name, why in progress.get("lagging", {}).items()]:
        problem = f"{'; '.join(lagging[:3])}. Check these pods, and the values of all regions"
    else:
        names = ", ".join(sorted({token["name"] for token in progress["old_tokens"]}))
        problem = (
            f"old tokens of {names} are in use. Let these applications load their new token and "
            f"ca.crt, or run {release.stele('token revoke NAME')}"
        )
    return (
        f"the rotation cannot continue: {problem}. To continue without them, set "
        f"rotation.force={progress['generation']}."
    )
