"""Decides whether a node's release is too old for this release's nodes and commands."""

import re
from typing import Final

import msgspec

#: The oldest release whose nodes share a cluster with this release's, and serve its commands.
OLDEST_PEER_RELEASE: Final = "0.9"
OUTDATED_RELEASE_ADVICE: Final = (
    f"upgrade all nodes to {OLDEST_PEER_RELEASE} first, or stop them all, upgrade them and start "
    "them again (see docs/reference/upgrading.md)"
)


class Release(msgspec.Struct, frozen=True):
    """Response to ``GET /version``. The node adds this field to its other reports too."""

    version: str

    @property
    def is_outdated(self) -> bool:
        return _major_and_minor(self.version) < _major_and_minor(OLDEST_PEER_RELEASE)


def _major_and_minor(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"[0-9]+", version)[:2]]
