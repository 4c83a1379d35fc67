"""Judges what a comparison of a backup with its cluster has found. This module does no IO.

A run, a follower's update and ``stele backup verify --live`` all get their verdict here.

Rules
-----
1. The cluster is *behind* if it has lost something that the backup has. A restore cures that.
2. A stale replica is no rollback. One node may be the only one with a delete or with a key's newest
   document, so these count as lost only if every member was read. Until then, the cluster only
   *may be* behind.
3. Otherwise a comparison is *complete* if it has read every node and every partition.
"""

from collections.abc import Collection

import msgspec


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """What the nodes have shown about some partitions. The facts of all partitions are added up."""

    #: The nodes that could not be read completely, each with the reason.
    unread: dict[str, str] = {}
    #: The partitions in which acknowledged writes may have been missed.
    doubtful: list[int] = []
    #: The backup's documents that a majority of the replicas lack, although nobody deleted them.
    absent_documents: int = 0
    #: The keys whose document in the backup is newer than on all nodes that were read.
    outdated_keys: int = 0
    #: The backup's deletes, erasures and takes that are on none of the nodes that were read.
    missing_deletes: int = 0
    #: Whether the nodes have a lower commit number than the backup
    #: (``cluster.backup.writer.lineage``).
    has_older_commit: bool = False
    #: Whether the cluster has forgotten the backup, and has another configuration.
    has_lost_configuration: bool = False

    def __add__(self, other: Facts) -> Facts:
        return Facts(
            unread=self.unread | other.unread,
            doubtful=self.doubtful + other.doubtful,
            absent_documents=self.absent_documents + other.absent_documents,
            outdated_keys=self.outdated_keys + other.outdated_keys,
            missing_deletes=self.missing_deletes + other.missing_deletes,
            has_older_commit=self.has_older_commit or other.has_older_commit,
            has_lost_configuration=self.has_lost_configuration or other.has_lost_configuration,
        )


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """Whether a comparison is complete, and what the cluster has lost."""

    unread: dict[str, str] = {}
    doubtful: list[int] = []
    lost_documents: int = 0
    lost_deletes: int = 0
    is_behind: bool = False
    #: Whether a loss is certain or suspected.
    may_be_behind: bool = False

    @property
    def is_complete(self) -> bool:
        return not (self.unread or self.doubtful or self.may_be_behind)


def judge(facts: Facts, members: Collection[str]) -> Verdict:
    """Apply the module's rules. Nodes that have left, or whose region is gone, are no members."""
    has_read_all = not facts.doubtful and facts.unread.keys().isdisjoint(members)
    documents = facts.absent_documents + (facts.outdated_keys if has_read_all else 0)
    deletes = facts.missing_deletes if has_read_all else 0
    # Each update sends its commit number to all members, so a majority is enough to judge that.
    is_rolled_back = facts.has_older_commit and not facts.doubtful
    is_behind = bool(documents or deletes) or is_rolled_back or facts.has_lost_configuration
    is_suspected = bool(facts.outdated_keys or facts.missing_deletes) or facts.has_older_commit
    return Verdict(
        unread=facts.unread,
        doubtful=facts.doubtful,
        lost_documents=documents,
        lost_deletes=deletes,
        is_behind=is_behind,
        may_be_behind=is_behind or is_suspected,
    )
