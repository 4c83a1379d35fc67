"""Cleans a backup up: removes obsolete content, merges layers, and finishes a change of keys.

A run ends with a clean-up without pauses. A follower updates the backup between the steps.

Rules
-----
1. Each step needs the lock. Between two steps, updates may append layers, and the work may be
   abandoned. It must be abandoned if anything else has written to the backup.
2. A clean-up works on the layers that existed at its start, and marks them as ``erasure_applied``
   only after the last part. If it may be paused, it commits each rewritten part at once, oldest
   first. Otherwise one commit switches to all of them.
3. A run removes the documents that had expired at its start. A follower removes only those that had
   expired when the current time bucket started. The nodes still list the others, so updates would
   fetch them again.
4. The layers of updates are merged only with each other until a clean-up has applied them. So such
   a merge costs the same for a backup of any size. It takes precedence over the clean-up, and it
   takes many layers at once, because a bucket charges for each file.
5. The copies that the storage keeps of deleted files are removed, except by a first run. They may
   then be all that is left of a backup that was deleted by mistake.
6. The manifest's own recipients change last, so the clean-up that finishes a change reports it.
7. A compaction (``cluster.backup.writer.compacting``) starts only if it leaves space for updates,
   and not while an operator waits for an erasure.
8. From time to time, a follower's clean-up reads all files, because nobody may verify the backup.
"""

from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from cluster.backup.format.integrity import require_intact_files
from cluster.backup.format.manifest import BackupLayer, Manifest
from cluster.backup.format.scope import ErasureScope
from cluster.backup.format.writing import MergeFilter, layers_to_merge, merge_layers
from cluster.backup.steps import Steps, run_steps
from cluster.backup.storage.backends import RetainedCopies
from cluster.backup.writer.compacting import Compaction, is_compaction_due, size_of
from cluster.backup.writer.erasing import ContentRemover, ScopeFindings
from cluster.backup.writer.reencrypting import reencrypt_next_part
from cluster.backup.writer.target import Target
from kvnode.views.backup import BackupClusterInfo

_UPDATES_PER_MERGE_MIN: Final = 12


class CleanUpResult(msgspec.Struct, frozen=True):
    """The result of a finished clean-up."""

    #: The number of lines whose content was removed from the backup.
    erased_record_count: int
    retained_copies: RetainedCopies
    #: Set if it has finished a change of recipients: the earlier ones, or none for plaintext.
    replaced_recipients: tuple[str, ...] | None
    #: The recipients that the manifest no longer lists as dropped, or that the key file removes.
    settled_recipients: tuple[str, ...]
    #: What the search for an erasure's documents has found after the ordinary removal.
    scope_findings: ScopeFindings
    seconds: float = 0.0


class Cleaner:
    """Runs the merges and clean-ups of one open backup."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self._merge: Steps[int] | None = None
        self._clean_up: Steps[CleanUpResult] | None = None
        #: The number of layers that belong to the running clean-up (rule 2).
        self._layer_count = 0

    @property
    def is_cleaning(self) -> bool:
        return self._clean_up is not None

    @property
    def is_paused(self) -> bool:
        """Whether work has started that relies on the positions of the layers."""
        return self._merge is not None or self.is_cleaning

    @property
    def has_work(self) -> bool:
        return self.is_paused or bool(self._updates_to_merge())

    def start_clean_up(self, now_ms: int, info: BackupClusterInfo) -> None:
        """Start a clean-up that ``step`` carries out."""
        bucket_start_ms = min(now_ms, info.confirmed_now_ms) // info.bucket_ms * info.bucket_ms
        self._clean_up = self._clean(bucket_start_ms, info)

    def clean_without_pause(
        self, now_ms: int, info: BackupClusterInfo, scope: ErasureScope | None, *, is_first: bool
    ) -> CleanUpResult:
        """Carry out the clean-up of a run, which also removes the documents in ``scope``."""
        return run_steps(self._clean(now_ms, info, scope, is_first=is_first))

    def step(self) -> CleanUpResult | None:
        """Do a little work, and return any result. Raises BackupError or OSError."""
        if self._merge is None and (chosen := self._updates_to_merge()):
            self._merge = self._merge_layers(chosen, MergeFilter())
        if self._merge is not None:
            try:
                next(self._merge)
            except StopIteration:
                self._merge = None
        elif self._clean_up is not None:
            try:
                next(self._clean_up)
            except StopIteration as end:
                self._clean_up, self._layer_count = None, 0
                result: CleanUpResult = end.value
                return result
        return None

    def abandon(self) -> None:
        """Drop all unfinished work, without a change to the backup."""
        unfinished = self._merge, self._clean_up
        self._merge, self._clean_up, self._layer_count = None, None, 0
        for steps in filter(None, unfinished):
            self._target.has_leftovers = True
            steps.close()

    def _updates_to_merge(self) -> list[BackupLayer]:
        """Apply rule 4."""
        layers = self._target.manifest.layers
        ends = (
            at for at, old in enumerate(layers, 1) if old.erasure_applied or old.kind != "records"
        )
        return layers_to_merge(layers[max([self._layer_count, *ends]) :], _UPDATES_PER_MERGE_MIN)

    def _merge_layers(self, chosen: list[BackupLayer], chooser: MergeFilter) -> Steps[int]:
        """Merge consecutive layers. Returns by how much the number of layers has shrunk."""
        target = self._target
        start = next(at for at, layer in enumerate(target.manifest.layers) if layer is chosen[0])
        name = target.new_layer_name(chosen[-1].complete_to_ms)
        for file in (file for layer in chosen for file in layer.files()):
            # The merged files would get valid checksums even if this one is corrupt.
            require_intact_files(target.storage, target.manifest, {file.name})
            yield
        target.staged_layers.add(name)
        try:
            merged = yield from merge_layers(target.storage, target.manifest, chosen, name, chooser)
        finally:
            target.staged_layers.remove(name)
        target.replace_layers(start, len(chosen), [merged])
        return len(chosen) - 1

    def _clean(
        self,
        now_ms: int,
        info: BackupClusterInfo,
        scope: ErasureScope | None = None,
        *,
        is_first: bool = False,
    ) -> Steps[CleanUpResult]:
        target, keys = self._target, self._target.storage.keys
        self._layer_count = len(target.manifest.layers)
        erased_count, findings, retained = 0, ScopeFindings([], 0), RetainedCopies()
        if not is_first:
            remover = ContentRemover(target.index, target.manifest, now_ms, info)
            yield from remover.find_obsolete_content()
            erased_count += yield from self._remove_content(remover)
        if scope is not None:
            remover = ContentRemover(target.index, target.manifest, now_ms, info)
            findings = remover.find_content_in_scope(scope)
            erased_count += yield from self._remove_content(remover)
        if all(layer.kind == "records" for layer in target.manifest.layers):
            if scope is None and not is_first:
                yield from self._compact(min(now_ms, info.confirmed_now_ms))
            while chosen := layers_to_merge(target.manifest.layers[: self._layer_count]):
                self._layer_count -= yield from self._merge_layers(chosen, MergeFilter())
        while reencrypt_next_part(target):
            yield
        scrubbed_ms = yield from self._scrub_if_due(now_ms)
        target.storage.drop_local_copies()
        if scope is not None or not is_first:
            retained = yield from target.remove_retained_copies()
        before = target.manifest
        dropped = keys.find_dropped(before.dropped_recipients)
        changed = replace(before, recipients=keys.recipients, dropped_recipients=dropped)
        self._commit(replace(changed, scrubbed_ms=scrubbed_ms))
        replaced = None if before.recipients == keys.recipients else before.recipients
        settled = {*before.dropped_recipients, *keys.removed} - {*dropped}
        return CleanUpResult(erased_count, retained, replaced, tuple(sorted(settled)), findings)

    def _scrub_if_due(self, now_ms: int) -> Steps[int]:
        """Apply rule 8. Returns when all files were last read."""
        target, last_ms = self._target, self._target.manifest.scrubbed_ms
        if not self.is_cleaning or abs(now_ms - last_ms) < target.storage.scrub_interval_ms:
            return last_ms
        for file in target.manifest.files():
            # A merge may have replaced the file.
            require_intact_files(target.storage, target.manifest, {file.name})
            yield
        return now_ms

    def _compact(self, now_ms: int) -> Steps[None]:
        """Apply rule 7."""
        target = self._target
        layers = target.manifest.layers[: self._layer_count]
        is_due = is_compaction_due(target.index, layers, now_ms)
        if is_due and target.storage.has_space_for(2 * size_of(layers)):
            compaction = Compaction(target.index.with_layers(layers), target.manifest, now_ms)
            self._layer_count -= yield from self._merge_layers(layers, compaction)

    def _remove_content(self, remover: ContentRemover) -> Steps[int]:
        """Apply rule 2. Returns the number of lines whose content was removed."""
        target, count = self._target, self._layer_count
        layers = target.manifest.layers[:count]
        for position, layer in enumerate(layers):
            for part in layer.parts if layer.kind == "records" else ():
                if (rewritten := (yield from remover.rewrite_part(part))) != part:
                    layers[position] = layers[position].with_part(part, rewritten)
                    if self.is_paused:
                        target.replace_layers(position, 1, [layers[position]])
                yield
        rewrite = partial(remover.rewrite_later_part, target.index)
        later = target.manifest.layers[count:]
        cleaned = [
            *(replace(old, erasure_applied=old.kind == "records") for old in layers),
            *(replace(new, parts=[*map(rewrite, new.parts)]) for new in later),
        ]
        self._commit(replace(target.manifest, layers=cleaned))
        return remover.removed_content_count

    def _commit(self, manifest: Manifest) -> None:
        """Commit a manifest with exact counts, unless it is the stored one."""
        if (counted := self._target.with_counts(manifest)) != self._target.manifest:
            self._target.commit(counted)
