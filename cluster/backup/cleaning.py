"""Does for a follower what an ordinary run does after reading the cluster, but in short steps.

A *clean-up* removes obsolete content, merges layers, and finishes a change of keys.

Rules
-----
1. Each step needs the lock. Between two steps, updates may append layers, and the work may be
   abandoned. It must be abandoned if anything else has written to the backup.
2. A clean-up works on the layers that existed at its start. It commits each rewritten part at once,
   oldest first, and marks the layers as ``erasure_applied`` only after the last part.
3. It removes the documents that had expired when the current time bucket started. The nodes still
   list those that have expired since, so updates would fetch them again.
4. The layers of updates are merged only with each other until a clean-up has applied them. So such
   a merge costs the same for a backup of any size. It takes precedence over the clean-up.
"""

from functools import partial

import msgspec
from msgspec.structs import replace

from cluster.backup.erasing import ContentRemover
from cluster.backup.integrity import require_intact_files
from cluster.backup.manifest import BackupLayer, LayerPart
from cluster.backup.reencrypting import reencrypt_parts
from cluster.backup.steps import Steps
from cluster.backup.storage import RetainedCopies
from cluster.backup.taking import finish_change_of_keys
from cluster.backup.target import Target
from cluster.backup.writing import layers_to_merge, merge_layers_in_steps
from kvnode.views.backup import BackupClusterInfo


class CleanUpResult(msgspec.Struct, frozen=True):
    """The result of a finished clean-up. ``BackupRunResult`` describes the fields."""

    erased_record_count: int
    retained_copies: RetainedCopies
    replaced_recipients: tuple[str, ...] | None
    settled_recipients: tuple[str, ...]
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
        self._clean_up = self._clean(now_ms, info)

    def step(self) -> CleanUpResult | None:
        """Do a little work, and return any result. Raises BackupError or OSError."""
        if self._merge is None and (chosen := self._updates_to_merge()):
            self._merge = self._merge_layers(chosen)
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
        return layers_to_merge(layers[max([self._layer_count, *ends]) :])

    def _merge_layers(self, chosen: list[BackupLayer]) -> Steps[int]:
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
            merged = yield from merge_layers_in_steps(target.storage, target.manifest, chosen, name)
        finally:
            target.staged_layers.remove(name)
        target.replace_layers(start, len(chosen), [merged])
        return len(chosen) - 1

    def _clean(self, now_ms: int, info: BackupClusterInfo) -> Steps[CleanUpResult]:
        target, storage = self._target, self._target.storage
        self._layer_count = len(target.manifest.layers)
        erased_count = yield from self._remove_obsolete_content(now_ms, info)
        if all(layer.kind == "records" for layer in target.manifest.layers):
            while chosen := layers_to_merge(target.manifest.layers[: self._layer_count]):
                self._layer_count -= yield from self._merge_layers(chosen)
        while changed := next(reencrypt_parts(storage, target.manifest), None):
            target.commit(changed)
            yield
        retained = yield from storage.remove_retained_copies_in_steps(
            partial(require_intact_files, storage, target.manifest)
        )
        before = target.manifest
        documents, deletions = target.index.count_documents_and_tombstones()
        final = finish_change_of_keys(before, storage.keys)
        if (final := replace(final, documents=documents, deletions=deletions)) != before:
            target.commit(final)
        replaced = None if before.recipients == final.recipients else before.recipients
        settled = {*before.dropped_recipients, *storage.keys.removed} - {*final.dropped_recipients}
        return CleanUpResult(erased_count, retained, replaced, tuple(sorted(settled)))

    def _remove_obsolete_content(self, now_ms: int, info: BackupClusterInfo) -> Steps[int]:
        """Apply rules 2 and 3. Returns the number of lines whose content was removed."""
        target, count = self._target, self._layer_count
        bucket_start_ms = min(now_ms, info.confirmed_now_ms) // info.bucket_ms * info.bucket_ms
        remover = ContentRemover(target.index, target.manifest, bucket_start_ms, info)
        yield from remover.find_obsolete_content()
        for position, layer in enumerate(target.manifest.layers[:count]):
            for part in layer.parts if layer.kind == "records" else ():
                self._replace_part(position, part, (yield from remover.rewrite_part(part)))
                yield
        layers, rewrite = target.manifest.layers, partial(remover.rewrite_later_part, target.index)
        cleaned = [
            *(replace(old, erasure_applied=old.kind == "records") for old in layers[:count]),
            *(replace(new, parts=[*map(rewrite, new.parts)]) for new in layers[count:]),
        ]
        if cleaned != layers:
            target.replace_layers(0, len(layers), cleaned)
        return remover.removed_content_count

    def _replace_part(self, position: int, old: LayerPart, new: LayerPart) -> None:
        if new != old:
            layer = self._target.manifest.layers[position]
            parts = [new if part == old else part for part in layer.parts]
            self._target.replace_layers(position, 1, [replace(layer, parts=parts)])
