"""Copies a cluster's changes into a new layer, for a run and for a follower's update alike.

Partitions are read in *groups* of consecutive partitions, which limits memory use.

Rules
-----
1. A run backs up every write that was acknowledged before its start time, because such a write is
   on a replica or in a hint. The start time is recorded before any record is read. A document that
   is deleted during the run may be missed, along with its tombstone. So the start time must not be
   later than the timestamp of such a delete, which a node assigns. The run therefore uses the
   earlier of this host's time and the nodes' time, without a jump that may yet be reverted.
2. Several groups are read concurrently, from different nodes. They are written in order.
3. The layer lists the partitions that may be incomplete (``cluster.backup.writer.comparing``).
4. A long copy is *resumable*: each part (a data file and its index) is added to the manifest as
   soon as it is durable, and the partitions that have not been read yet are marked as ``doubtful``.
   After an interruption, the next comparison finds what is missing, as usual.
5. If the cluster may be behind, the time up to which the backup is complete does not advance. The
   operator uses that time to decide which erasures and revocations to repeat.
6. The backup keeps its configuration if the cluster may be behind, or if too few replicas were read
   to know that (``cluster.backup.format.configuration``, rule 3).
7. A recipient that the key file lacks may be the key that is kept for a disaster. The manifest
   lists it as dropped before any file changes, until a key file has it again or confirms that.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import batched
from typing import Final, NamedTuple

from msgspec.structs import replace

from cluster.backup.format.manifest import BackupLayer, Manifest
from cluster.backup.format.writing import LayerWriter, PartitionGroupBuffer
from cluster.backup.nodes.client import BackupClient
from cluster.backup.writer.comparing import BackupComparison, Baseline
from cluster.backup.writer.lineage import FollowingRefused
from cluster.backup.writer.target import Target
from cluster.backup.writer.verdict import Facts, Verdict, judge
from cluster.backup.writer.working_index import KnownPartition
from cluster.keys.key_file import BackupKeys
from kvnode.model.record import DEFAULT_CONTENT_BYTES_MAX
from kvnode.views.backup import (
    DELETED,
    EXPIRING,
    LASTING,
    MERKLE_TREES_PER_REQUEST_MAX,
    BackupClusterInfo,
    merge_token_and_quota_entries,
)

#: The number of groups of consecutive partitions that are read concurrently.
_CONCURRENT_PARTITION_GROUPS: Final = 4
#: The approximate number of records per group, which limits memory use.
_RECORDS_PER_PARTITION_GROUP: Final = 40_000
#: The minimum number of groups in a run, so that the progress bar moves.
_PARTITION_GROUPS_MIN: Final = 16


class _Group(NamedTuple):
    """The result of comparing one group of partitions."""

    buffer: PartitionGroupBuffer
    facts: Facts
    known: dict[int, KnownPartition]


class NewLayer:
    """One update of a backup, from its start to the manifest that the caller commits.

    Args:
        plaintext_intended: Whether the operator chose not to encrypt. None keeps the last choice.
    """

    def __init__(
        self, target: Target, nodes: BackupClient, now_ms: int, *, plaintext_intended: bool | None
    ) -> None:
        info = nodes.cluster_info
        self._target, self._nodes = target, nodes
        self._before = with_cluster_state(
            target.manifest, info, target.storage.keys, plaintext_intended
        )
        self.started_ms = min(now_ms, info.now_ms, info.likely_now_ms)
        self._layer = BackupLayer(self.started_ms, 0, erasure_applied=not self._before.layers)
        self.facts = Facts()
        #: What a follower may cache once the layer is committed.
        self.known: dict[int, KnownPartition] = {}
        #: By family, how many records the index gains.
        self._growth = Counter[int]()
        #: The number of lines, and the total size of the files.
        self.record_count = self.size_bytes = 0

    @property
    def verdict(self) -> Verdict:
        return judge(self.facts, self._nodes.cluster_info.members)

    @property
    def has_changes(self) -> bool:
        """Whether there are new files, settings, members, revocations or recipients to commit."""
        return bool(self._layer.parts) or self._with_configuration() != self._target.manifest

    async def copy(
        self,
        baseline: Baseline,
        partitions: Sequence[int],
        group_size: int,
        *,
        is_resumable: bool,
        check: Callable[[Verdict], None] = lambda _: None,
        report: Callable[[int, int], None] = lambda *_: None,
    ) -> None:
        """Compare sorted partitions, and write the layer's files. This needs the lock.

        Args:
            check: Gets the verdict so far before a group is written. It may raise FollowingRefused.
            report: Gets the numbers of partitions and of records after a group is written.
        """
        target, before = self._target, self._before

        def commit_part() -> None:
            self._layer = writer.layer
            if is_resumable and writer.next_partition <= partitions[-1]:
                layer, rest = self._judged_layer(), range(writer.next_partition, before.partitions)
                layer = replace(layer, doubtful=sorted({*layer.doubtful, *rest}))
                target.commit(replace(before, layers=[*before.layers, layer]))

        name = target.new_layer_name(self.started_ms)
        writer: LayerWriter = LayerWriter(target.storage, name, self._layer, commit_part)

        def write(group: _Group) -> None:
            buffer, done = group.buffer, writer.next_partition
            self.facts += group.facts
            check(self.verdict)
            self.known |= group.known
            for tree_range, records in buffer.changed_tree_ranges.items():
                self._growth[tree_range.family] += len(records)
                self._growth[tree_range.family] -= baseline.index.record_count(tree_range)
            writer.add_partition_group(buffer)
            report(buffer.end_partition_exclusive - done, buffer.record_count)

        with writer:
            try:
                await self._compare_in_order(baseline, partitions, group_size, write)
            except BaseException as error:
                if not is_resumable or isinstance(error, FollowingRefused):
                    writer.discard_open_part()
                raise
        self.record_count, self.size_bytes = writer.record_count, writer.size_bytes

    def finish(self, now_ms: int, *, recount: bool = True, keep_layers: bool = False) -> Manifest:
        """Return the manifest that ends with this layer.

        Args:
            recount: False if the stored counts are known to be right. Counting reads every range.
            keep_layers: Whether paused work relies on the positions of the earlier layers.
        """
        before, growth = self._with_configuration(), self._growth
        layer = replace(self._judged_layer(), finished_ms=now_ms)
        manifest = replace(
            before,
            layers=[*before.layers, layer] if keep_layers else append_layer(before.layers, layer),
            documents=before.documents + growth[LASTING] + growth[EXPIRING],
            deletions=before.deletions + growth[DELETED],
        )
        if recount or min(manifest.documents, manifest.deletions) < 0:
            return self._target.with_counts(manifest)
        return manifest

    def _judged_layer(self) -> BackupLayer:
        """Apply rules 3 and 5."""
        verdict = self.verdict
        return replace(
            self._layer,
            unread=verdict.unread,
            doubtful=verdict.doubtful,
            lost=verdict.lost_documents,
            complete_before_loss_ms=self._before.complete_to_ms if verdict.may_be_behind else None,
        )

    def _with_configuration(self) -> Manifest:
        """Apply rule 6."""
        verdict, configuration = self.verdict, self._nodes.cluster_info.configuration
        if verdict.may_be_behind or verdict.doubtful or configuration is None:
            return self._before
        return replace(self._before, configuration=configuration)

    async def _compare_in_order(
        self,
        baseline: Baseline,
        partitions: Sequence[int],
        size: int,
        write: Callable[[_Group], None],
    ) -> None:
        """Apply rule 2."""
        waiting = deque(batched(partitions, size, strict=False))
        running: deque[asyncio.Task[_Group]] = deque()
        try:
            while waiting or running:
                while waiting and len(running) < _CONCURRENT_PARTITION_GROUPS:
                    running.append(asyncio.create_task(self._compare(baseline, waiting.popleft())))
                group = await running[0]
                running.popleft()
                with closing(group.buffer):
                    write(group)
        finally:
            for task in running:
                task.cancel()
            for outcome in await asyncio.gather(*running, return_exceptions=True):
                if isinstance(outcome, _Group):
                    outcome.buffer.close()

    async def _compare(self, baseline: Baseline, partitions: Sequence[int]) -> _Group:
        buffer = PartitionGroupBuffer(self._target.storage.temp_directory, partitions[-1] + 1)
        try:
            comparison = BackupComparison(self._nodes, baseline, partitions, buffer.write)
            facts = await comparison.run()
            buffer.changed_tree_ranges = comparison.working.changed_tree_ranges()
            return _Group(buffer, facts, comparison.working.known_partitions())
        except BaseException:
            buffer.close()
            raise


def with_cluster_state(
    before: Manifest, info: BackupClusterInfo, keys: BackupKeys, plaintext_intended: bool | None
) -> Manifest:
    """Return the manifest with everything that even an interrupted run records."""
    if plaintext_intended is not None:
        before = replace(before, plaintext_intended=plaintext_intended)
    return replace(
        before,
        cluster_format=max(before.cluster_format, info.cluster_format),
        retention_ms=max(before.retention_ms, info.retention_ms),
        access=merge_token_and_quota_entries(before.access or (), info.token_and_quota_entries),
        configuration=before.configuration or info.configuration,
        secure=before.secure or info.secure,
        rotations=max(before.rotations, info.rotations),
        recipients=before.recipients if before.files() else keys.recipients,
    )


def partitions_per_group(info: BackupClusterInfo) -> int:
    """Return how many partitions fit into memory together, even if all their records are new."""
    # Groups are spooled to disk, so they have fewer records where documents may be large.
    records = _RECORDS_PER_PARTITION_GROUP * DEFAULT_CONTENT_BYTES_MAX // info.content_bytes_max
    size = min(
        MERKLE_TREES_PER_REQUEST_MAX,
        records // max(1, info.records_per_partition),
        info.partitions // _PARTITION_GROUPS_MIN,
    )
    return max(1, size)


def append_layer(earlier: Sequence[BackupLayer], layer: BackupLayer) -> list[BackupLayer]:
    """Return a backup's layers after a run has added one.

    If the run read the whole cluster, two kinds of earlier layers become redundant and are dropped:
    empty layers, and the tombstone-only layers that older releases wrote.
    """
    # A complete layer covers everything that empty layers and journals of deletions recorded.
    layers = [
        old for old in earlier if not layer.is_complete or (old.kind == "records" and old.parts)
    ]
    return [*layers, layer]
