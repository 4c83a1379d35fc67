"""Finds the records that the cluster has and a backup lacks, by comparing Merkle tree digests.

The result is a set of facts, which ``cluster.backup.writer.verdict`` judges.

Terms
-----
A *line* is the JSON of one document in the backup.

A *time bucket* groups the documents that expire in one time interval, or the tombstones that are
due for purging in it. When the interval is over, the nodes drop the bucket, and it has *ended*.

A *tree range* is one leaf of a partition's Merkle tree, or one time bucket.

Rules for reading the cluster
-----------------------------
1. Every reachable replica is queried, so a write is found if any replica has it. The time to read
   the first replica is proportional to the number of changes. The other replicas usually have the
   same digests, and so cost little.
2. Hints (writes that a node stores for an unreachable replica) are read before the Merkle trees. If
   a hint is delivered between the two reads, its record is then in the replica's tree. In the
   opposite order, both reads could miss the record.
3. A partition that the backup does not have yet is downloaded from one replica, page by page. For
   other partitions, ids and digests are compared. For each id that differs, one node merges the
   records of all replicas, and the backup gets the result
   (``cluster.backup.writer.working_index``).

Rules for records that have left the cluster
--------------------------------------------
4. The backup may have a record that a majority of the replicas in every region lacks. Either the
   cluster lost the record, for example because disks were restored from old copies, or the record
   was deleted and its tombstone purged. A live document counts as *lost* if the replicas have
   purged no tombstone since the backup, because a purge then cannot explain its absence. It also
   counts as lost if the cluster is known to be behind, because the backup may have its only copy. A
   lost document stays in the backup. For a purged document, the backup gets a line marked
   ``purged``. The index lists expired documents until their bucket ends, and those are not lost.
5. A delete is *missing* if no node or hint has its tombstone, although that is not due for purging.
   Such a tombstone stays in the backup too. A node may be cut off from the replica that has a
   record, so every replica is queried before a delete or a key's newest document counts as missing.

Rules for failures
------------------
6. When a node fails, the next replica continues from the same point.
7. A partition is *doubtful* (possibly incomplete) in two cases: in some region, less than a
   majority of its replicas was read, or the replicas could not determine the state of a document.

Rules for keys
--------------
8. A key's later generation may be the only evidence that an earlier one was erased. So an ended
   bucket is searched for such generations until the nodes have swept it.
9. A sweep, a put or a delete can move a key's record out of a tree range before the run reads that
   range, any number of times. So each node collects the keys that change after it has sent its
   trees, and the run fetches them by id. It adds any document whose delete was not durable yet. A
   node that cannot name them all does not count as read.
10. A cluster that has lost a key's tombstone accepts a new document of the same generation. A
    restore leaves that document alone, so it replaces the tombstone in the backup.

Rule for followers
------------------
11. A bucket of tombstones is first listed only for recent deletes. That listing is used only if,
    together with the backup's records, it has the node's digest. So a wrong clock only costs time.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

import msgspec

from cluster.backup.format.configuration import has_lost_configuration
from cluster.backup.format.index import Index, RecordDigests, tree_range_digest
from cluster.backup.format.manifest import Manifest
from cluster.backup.nodes.client import BackupClient, NodeFailed
from cluster.backup.nodes.marks import MarkedNodes
from cluster.backup.nodes.queries import PartitionQueries, split_for_requests
from cluster.backup.writer import lineage
from cluster.backup.writer.verdict import Facts
from cluster.backup.writer.working_index import KnownPartition, WorkingIndex, leaf_count
from kvnode.topology.ids import is_derived_from_key
from kvnode.views.backup import (
    DELETED,
    EXPIRING,
    LASTING,
    BackupPageRequest,
    BackupRow,
    MerkleTreeDigests,
    MerkleTreeRange,
)

#: The time at which backed-up documents are assumed to have been live if no run has read their
#: partition completely. It is one day after the Unix epoch: earlier than any delete, but still
#: positive after a request timeout is subtracted.
_TIME_BEFORE_ANY_DELETE_MS: Final = 86_400_000
#: The number of attempts for partitions of which too few replicas were read.
_READ_ATTEMPTS: Final = 2


class Baseline(msgspec.Struct, frozen=True):
    """What is known about a backup before it is compared."""

    index: Index
    #: Whether erasures may have been reported as ``backed_up`` in this backup.
    is_followed: bool = False
    #: False if a commit number has shown that the cluster is current
    #: (``cluster.backup.writer.lineage``).
    may_be_rolled_back: bool = True
    #: What ``compare_history`` has found.
    history: Facts = Facts()
    #: What a follower's earlier updates have learned.
    known: Mapping[int, KnownPartition] = {}
    #: The backup probably has all tombstones from before this time; 0 if that is unknown.
    deleted_since_ms: int = 0


class BackupComparison:
    """Compares some partitions of a backup with the cluster.

    Args:
        write: Receives the partition and the JSON of each line that the backup lacks.
    """

    def __init__(
        self,
        nodes: BackupClient,
        baseline: Baseline,
        partitions: Sequence[int],
        write: Callable[[int, bytes], None],
    ) -> None:
        self._info, self._baseline = nodes.cluster_info, baseline
        self._queries = PartitionQueries(nodes, partitions, is_followed=baseline.is_followed)
        self.working = WorkingIndex(
            baseline.index,
            self._info,
            partitions,
            write,
            baseline.known,
            may_be_rolled_back=baseline.may_be_rolled_back,
        )
        #: The records that nodes have listed, by tree range and its digest.
        self._listings: dict[tuple[MerkleTreeRange, int], RecordDigests] = {}

    async def run(self) -> Facts:
        """Write the lines that the backup lacks, and return what else the nodes have shown."""
        for _ in range(_READ_ATTEMPTS):
            self._start_attempt()
            await self._read_cluster()
            if not (doubtful := self._doubtful_partitions()):
                break
        working = self.working
        lost = self._lost_ids | working.lost_successors
        outdated = {key: state for key, state in working.outdated.items() if key not in lost}
        deletes = {key for key, state in outdated.items() if state.is_deleted_in_backup}
        return Facts(
            unread=self._queries.unread,
            doubtful=doubtful,
            absent_documents=len(lost),
            outdated_keys=len(outdated) - len(deletes),
            missing_deletes=len(
                deletes.union(
                    key for key in self._absent_tombstones if not working.has_fetched(key)
                )
            ),
        )

    def _start_attempt(self) -> None:
        #: By partition, the nodes that were read completely.
        self._nodes_read: dict[int, list[str]] = {number: [] for number in self.working.digests}
        #: For each tree range and backed-up document id, the number of nodes that lack the record.
        self._absence_counts: defaultdict[MerkleTreeRange, Counter[bytes]] = defaultdict(Counter)
        #: The partitions with documents whose state the replicas could not determine.
        self._unresolved_partitions: set[int] = set()
        self._lost_ids: set[bytes] = set()
        self._absent_tombstones: set[bytes] = set()
        self.working.lost_successors.clear()

    async def _read_cluster(self) -> None:
        queries, working = self._queries, self.working
        hinted = {
            node: [*filter(self._is_hint_needed, rows)]
            for node, rows in (await queries.fetch_hints()).items()
        }
        trees = {}
        for node, node_trees in (await queries.fetch_trees(leaves=True)).items():
            trees[node] = [tree for tree in node_trees if tree.is_serving]
            if any(tree.is_fenced for tree in node_trees):
                queries.errors_by_node[node] = "its replicas are suspect and are being repaired"
        working.drop_ended_buckets(tree for node_trees in trees.values() for tree in node_trees)
        await self._download_partitions_not_in_backup(trees)
        for node, node_trees in trees.items():
            with queries.catch_failure(node):
                await self._compare_with_node(node, node_trees)
                for tree in node_trees:
                    self._nodes_read[tree.partition].append(node)
        await self._classify_records_missing_from_nodes()
        await self._back_up_missed_generations(trees)
        for node, rows in hinted.items():
            ids = [row.id for row in rows if not working.has(row) or self._seems_missing(row.id)]
            with queries.catch_failure(node):
                await self._back_up_newest_records(node, ids, are_hinted=True)
        await self._search_replicas_for_outdated()
        await self._back_up_recreated_keys()

    def _is_hint_needed(self, row: BackupRow) -> bool:
        may_hide_a_generation = row.family == EXPIRING and is_derived_from_key(row.id)
        return may_hide_a_generation or self.working.is_retained(self.working.range_of(row))

    def _seems_missing(self, document_id: bytes) -> bool:
        return document_id in self.working.outdated or document_id in self._absent_tombstones

    def _doubtful_partitions(self) -> list[int]:
        """Apply rule 7."""
        members, quorum = self._info.members, self._info.quorum_in

        def has_quorum(read: Sequence[str]) -> bool:
            regions = [members[node] for node in dict.fromkeys(read) if node in members]
            return all(regions.count(region) >= quorum(region) for region in members.values())

        return [
            partition
            for partition, read in self._nodes_read.items()
            if partition in self._unresolved_partitions or not has_quorum(read)
        ]

    # Records that the backup lacks

    async def _download_partitions_not_in_backup(
        self, trees: dict[str, list[MerkleTreeDigests]]
    ) -> None:
        """Download each partition that is not in the backup yet from one of its replicas.

        Different partitions come from different replicas, to spread the load.
        """
        owners: defaultdict[int, list[tuple[str, MerkleTreeDigests]]] = defaultdict(list)
        for node, node_trees in trees.items():
            for tree in node_trees:
                if not any(self.working.digests[tree.partition]):
                    owners[tree.partition].append((node, tree))
        for partition, candidates in owners.items():
            node, tree = candidates[partition % len(candidates)]
            width = leaf_count(tree)
            ranges = [MerkleTreeRange(partition, LASTING, partition * width, width)]
            digests = self.working.digests_of_tree(tree)
            ranges += [
                MerkleTreeRange(partition, family, number)
                for family in (EXPIRING, DELETED)
                for number in digests[family]
            ]
            with self._queries.catch_failure(node):
                async for rows in self._queries.download(node, ranges):
                    for row in rows:
                        self.working.add(row)

    async def _compare_with_node(self, node: str, trees: Iterable[MerkleTreeDigests]) -> None:
        # The node's digest of each range that differs.
        digests: dict[MerkleTreeRange, int] = {}
        for tree in trees:
            for family, theirs in enumerate(self.working.digests_of_tree(tree)):
                ours = self.working.digests[tree.partition][family]
                if theirs == ours:
                    continue
                for number in sorted(dict(theirs.items() ^ ours.items())):
                    if (digest := theirs.get(number, 0)) != ours.get(number, 0):
                        digests[MerkleTreeRange(tree.partition, family, number)] = digest
        differing = [*digests]
        # Load the buckets first, so that a stale copy on this node cannot undo a delete or a put.
        for tree_range in differing:
            if tree_range.family != LASTING:
                self.working.records(tree_range)
        for ranges in split_for_requests(differing):
            listed = await self._list_records(node, ranges, digests)
            differing_ids: list[bytes] = []
            for tree_range, on_node in listed.items():
                in_backup = self.working.records(tree_range)
                lacking = [document_id for document_id in in_backup if document_id not in on_node]
                self._absence_counts[tree_range].update(lacking)
                if tree_range.family != DELETED:
                    # The node may have a later generation in a time bucket that has ended.
                    differing_ids += [
                        document_id
                        for document_id in filter(is_derived_from_key, lacking)
                        if not self.working.has_fetched_erasure(document_id)
                    ]
                differing_ids += [
                    document_id
                    for document_id, digest in on_node.items()
                    if in_backup.get(document_id) != digest
                ]
            await self._back_up_newest_records(node, [*dict.fromkeys(differing_ids)])

    async def _list_records(
        self, node: str, ranges: Sequence[MerkleTreeRange], digests: Mapping[MerkleTreeRange, int]
    ) -> dict[MerkleTreeRange, RecordDigests]:
        """Return a node's records in tree ranges, given its digests. Raises NodeFailed.

        A range that has lost records differs from the backup until all replicas have been read. It
        is not read again from a replica with the digest of an earlier listing.
        """
        await self._list_recent_tombstones(node, ranges)
        listed: dict[MerkleTreeRange, RecordDigests] = {}
        unknown: list[MerkleTreeRange] = []
        for tree_range in ranges:
            known = self._listings.get((tree_range, digests.get(tree_range, 0)))
            listed[tree_range] = known or {}
            if known is None:
                unknown.append(tree_range)
        if unknown:
            read: defaultdict[MerkleTreeRange, RecordDigests] = defaultdict(dict)
            async for rows in self._queries.fetch_pages(node, BackupPageRequest(unknown)):
                for row in rows:
                    read[self.working.range_of(row)][row.id] = row.digest
            for tree_range in unknown:
                self._listings[tree_range, tree_range_digest(read[tree_range])] = read[tree_range]
            listed |= read
        return {key: self.working.without_known_expired(key, ids) for key, ids in listed.items()}

    async def _list_recent_tombstones(self, node: str, ranges: Sequence[MerkleTreeRange]) -> None:
        """Apply rule 11. Raises NodeFailed."""
        buckets = [tree_range for tree_range in ranges if tree_range.family == DELETED]
        if not (buckets and self._baseline.deleted_since_ms):
            return
        guesses = {bucket: {**self.working.records(bucket)} for bucket in buckets}
        request = BackupPageRequest(buckets, deleted_since_ms=self._baseline.deleted_since_ms)
        async for rows in self._queries.fetch_pages(node, request):
            for row in rows:
                guesses[self.working.range_of(row)][row.id] = row.digest
        for bucket, records in guesses.items():
            self._listings[bucket, tree_range_digest(records)] = records

    async def _back_up_newest_records(
        self,
        node: str,
        differing_ids: Sequence[bytes],
        alive_ms: int = 0,
        *,
        are_hinted: bool = False,
    ) -> set[bytes]:
        """Fetch the newest state of these documents through ``node``, and add it to the backup.

        Returns the ids that no replica has any more, except lost documents. Raises NodeFailed.
        """
        absent: set[bytes] = set()
        add = self.working.add_hinted if are_hinted else self.working.add
        async for ids, page in self._queries.fetch_merged(node, differing_ids, alive_ms):
            absent.update(page.absent_ids)
            self._lost_ids.update(page.lost_document_ids)
            for row in page.rows:
                add(row)
            resolved = {*page.absent_ids, *page.lost_document_ids, *(row.id for row in page.rows)}
            self._unresolved_partitions.update(map(self.working.partition_of, {*ids} - resolved))
        return absent

    # Generations of keys

    async def _back_up_missed_generations(
        self, trees: Mapping[str, Sequence[MerkleTreeDigests]]
    ) -> None:
        """Apply rules 8 and 9. A node that fails here no longer counts as read."""
        nodes_read = self._nodes_read
        for node, node_trees in trees.items():
            read = [tree for tree in node_trees if node in nodes_read[tree.partition]]
            if not read:
                continue
            try:
                await self._back_up_unswept_generations(node, read)
                await self._back_up_moved_generations(node, read)
            except NodeFailed as error:
                self._queries.errors_by_node[node] = str(error)
                for tree in read:
                    nodes_read[tree.partition].remove(node)

    async def _back_up_unswept_generations(
        self, node: str, trees: Sequence[MerkleTreeDigests]
    ) -> None:
        """Add the later generations in a node's ended buckets. Raises NodeFailed."""
        buckets = (
            MerkleTreeRange(tree.partition, family, number)
            for tree in trees
            for family, number, _ in tree.time_bucket_digests
            if family == EXPIRING
        )
        ended = [bucket for bucket in buckets if not self.working.is_retained(bucket)]
        await self._back_up_later_generations(node, ended)

    async def _back_up_moved_generations(
        self, node: str, trees: Sequence[MerkleTreeDigests]
    ) -> None:
        """Add the keys that have changed since a node sent ``trees``. Raises NodeFailed."""
        ids = await self._queries.fetch_changed_keys(node, [tree.partition for tree in trees])
        await self._back_up_newest_records(node, ids)

    async def _back_up_later_generations(
        self, node: str, tree_ranges: list[MerkleTreeRange]
    ) -> None:
        """Add the generations above 0 in some of a node's tree ranges. Raises NodeFailed."""
        for ranges in split_for_requests(tree_ranges):
            request = BackupPageRequest(ranges, only_later_generations=True)
            async for rows in self._queries.fetch_pages(node, request):
                ids = [row.id for row in rows if not self.working.has(row)]
                await self._back_up_newest_records(node, [*filter(is_derived_from_key, ids)])

    # Records that the cluster lacks

    async def _classify_records_missing_from_nodes(self) -> None:
        """Find out why some backed-up records are on no node, and update the backup's index.

        A record is removed from its Merkle tree range in the index if it was purged, or if it now
        belongs to another range. What the cluster has lost stays in the backup (rules 4 and 5).
        """
        #: The ids to query, by node and by the time up to which the backup has every deletion.
        queries: defaultdict[tuple[str, int], list[bytes]] = defaultdict(list)
        old_ranges_by_id: defaultdict[bytes, list[MerkleTreeRange]] = defaultdict(list)
        for tree_range, absence_counts in self._absence_counts.items():
            read = self._nodes_read[tree_range.partition]
            for document_id, count in absence_counts.items():
                if count >= len(read) > 0:
                    old_ranges_by_id[document_id].append(tree_range)
        for document_id, ranges in old_ranges_by_id.items():
            if not self.working.has_fetched(document_id):
                node = self._nodes_read[ranges[0].partition][0]
                queries[node, self._last_alive_ms(ranges)].append(document_id)
        absent: set[bytes] = set()
        for (node, alive_ms), ids in queries.items():
            with self._queries.catch_failure(node):
                missing = await self._back_up_newest_records(node, ids, alive_ms)
                (self._lost_ids if alive_ms and self._is_behind() else absent).update(missing)
        for document_id, ranges in old_ranges_by_id.items():
            if document_id in absent and any(map(self._is_purged_in_future, ranges)):
                self._absent_tombstones.add(document_id)
            else:
                self.working.remove(document_id, ranges, is_purged=document_id in absent)
        for bucket, lacking in self._absence_counts.items():
            start_ms = bucket.first_leaf_or_bucket * self._info.bucket_ms
            if bucket.family == EXPIRING and start_ms <= self._info.confirmed_now_ms:
                lost = sorted(self._lost_ids.intersection(lacking))
                self._lost_ids.difference_update(self.working.remove_expired(bucket, lost))

    def _is_behind(self) -> bool:
        history = self._baseline.history
        return history.has_older_commit or history.has_lost_configuration

    def _is_purged_in_future(self, tree_range: MerkleTreeRange) -> bool:
        start_ms = tree_range.first_leaf_or_bucket * self._info.bucket_ms
        return tree_range.family == DELETED and start_ms > self._info.latest_possible_now_ms

    def _last_alive_ms(self, ranges: Sequence[MerkleTreeRange]) -> int:
        """Return when an id that the index lists in these ranges was live, or 0 if it is deleted.

        A key that was set during a run is still listed with its earlier tombstone. The absence of
        that tombstone does not show that the document was purged.
        """
        if all(tree_range.family == DELETED for tree_range in ranges):
            return 0
        # Purged content is removed from the backup, so a cluster that has lost its disks must not
        # be mistaken for one that has purged, even without a complete layer.
        complete_to_ms = self._baseline.index.deletions_complete_to_ms(ranges[0].partition)
        return max(complete_to_ms, _TIME_BEFORE_ANY_DELETE_MS)

    async def _search_replicas_for_outdated(self) -> None:
        """Apply rule 5. A replica with the backup's record has equal digests, and was not asked."""
        await self._fetch_outdated(self.working.outdated, self.working.add)

    async def _back_up_recreated_keys(self) -> None:
        """Apply rule 10, unless a member that was not read may still have the tombstone."""
        working = self.working
        if working.outdated and self._queries.unread.keys().isdisjoint(self._info.members):
            ids = [
                key
                for key, state in working.outdated.items()
                if working.is_created_after_delete(key, state.created_at_ms)
            ]
            await self._fetch_outdated(ids, working.replace_tombstone)

    async def _fetch_outdated(self, ids: Iterable[bytes], use: Callable[[BackupRow], None]) -> None:
        """Fetch ids through one replica after the other, for as long as they are outdated."""
        ids_by_node: defaultdict[str, list[bytes]] = defaultdict(list)
        for document_id in ids:
            for node in self._nodes_read[self.working.partition_of(document_id)]:
                ids_by_node[node].append(document_id)
        for node, own_ids in ids_by_node.items():
            remaining = [key for key in own_ids if key in self.working.outdated]
            with self._queries.catch_failure(node):
                async for _, page in self._queries.fetch_merged(node, remaining, 0):
                    for row in page.rows:
                        use(row)


async def compare_history(nodes: BackupClient, manifest: Manifest) -> Facts:
    """Look for the signs of a loss that no record shows. Call this before any record is read."""
    has_older_commit = False
    if state := manifest.following:
        commit = await MarkedNodes(nodes, state.id).fetch_commit()
        has_older_commit = commit is not None and lineage.is_behind(state, commit)
    return Facts(
        has_older_commit=has_older_commit,
        has_lost_configuration=has_lost_configuration(manifest, nodes.cluster_info),
    )
