"""Remembers on its host that a cluster's founder has started before.

A founder's node file says that one copy is enough, even after the cluster has grown. On an empty
disk, the founder would therefore serve as a new cluster until a peer reaches it. So a file beside
the node file records its first start. A later empty database counts as a replacement, which serves
nothing until a peer has rebuilt it or an operator has run ``stele trust`` or ``stele restore``.
"""

import os
from collections.abc import Collection
from pathlib import Path

from kvnode.runtime.paths import exists
from kvnode.topology.settings import ClusterSettings


class FounderStarts:
    """The first starts of the founders among the nodes ``names`` of a node file."""

    def __init__(self, node_file: Path, settings: ClusterSettings, names: Collection[str]) -> None:
        self.path = node_file.with_name(f"{node_file.name}.started")
        self._line_by_founder = {
            node.id: f"{settings.cluster_id} {node.id}"
            for node in settings.node
            if node.id in names and not node.joins and settings.replication.copies == 1
        }

    def recorded(self) -> list[str]:
        """Return the founders that have started on this host before. Raises OSError."""
        if not (self._line_by_founder and exists(self.path)):
            return []
        lines = self.path.read_text(encoding="utf-8", errors="replace").splitlines()
        return [name for name, line in self._line_by_founder.items() if line in lines]

    def record(self) -> None:
        """Record that all founders have a database now. Raises OSError."""
        if len(self.recorded()) < len(self._line_by_founder):
            with self.path.open("w", encoding="utf-8") as file:
                file.writelines(f"{line}\n" for line in self._line_by_founder.values())
                file.flush()
                os.fsync(file.fileno())
