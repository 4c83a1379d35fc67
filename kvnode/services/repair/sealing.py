"""``SealingCheck`` seals the rows that are not sealed yet, and checks the keys of all others.

A *pass* has these steps:

    check both copies of the key file
    move the subject index of cluster format 6
    visit every row: seal it, or check that its key exists, and repair it if not
    destroy the keys that no row names
    rebuild the lost parts of the subject index

Rules
-----
1. A pass runs when the key files are new, when a key is found missing, and once in each scrub
   interval. While problems remain, passes repeat at growing intervals.
2. While unsealed rows may exist, the position is stored, so that a restart loses no progress. Their
   tables are rewritten once, at the end, and a start resumes that.
3. Keys are destroyed only after a pass that this process ran from the start, and that could read
   every row. Anything less could overlook the row that needs a key.
4. Sealing writes each row again, so it pauses while the disk is low on space.
5. A lost row that a read has met is handled at once, because a pass may take hours.
6. The service also renews the spare keys, and logs read errors, so it never sleeps for long.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from kvnode.errors import Unreadable, UnsupportedFormat
from kvnode.model.codec import verify
from kvnode.replica.hashtree import LeafRange
from kvnode.replica.lost_rows import handle_lost_row, handle_reported_rows
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.removal.rewrites import PendingRewrite
from kvnode.services.service import RunOutcome, Sleeper
from kvnode.storage.keys import (
    MERKLE_LEAF_COUNT,
    RECORD_PREFIX,
    SEALING_PROGRESS_KEY,
    SUBJECT_INDEX_PREFIX,
)
from kvnode.storage.rows import FixedSizeRowStruct
from kvnode.storage.sealing.census import finish_census, seal_and_check, start_census
from kvnode.storage.sealing.key_file import KeyCensus
from kvnode.storage.sealing.key_ring import SPARE_RENEWAL_INTERVAL_S, KeyRing

_ROWS_PER_RUN: Final = 256
#: The pause after the first pass that leaves a problem, and while the disk is low on space.
_RETRY_INTERVAL_S: Final = 5.0
#: When the last pass ended, or 0 if unsealed rows may exist. The position of that pass follows.
_PROGRESS_ROW: Final = FixedSizeRowStruct(">Q")


class SealingStatus(msgspec.Struct, frozen=True):
    """The state of a node's sealing keys, as reported to operators."""

    #: The fraction of the old rows that are sealed, and of their tables that are rewritten. Each is
    #: None unless that work is in progress.
    progress: float | None = None
    rewrite_progress: float | None = None
    broken_page_count: int = 0
    has_read_errors: bool = False
    #: The totals since the process started.
    lost_key_count: int = 0
    repaired_page_count: int = 0


class _Pass(msgspec.Struct):
    """The state of one pass."""

    key_ring: KeyRing
    census: KeyCensus
    #: Whether the census will have every row (rule 3).
    is_complete: bool
    #: The engine's count of lost keys at the start.
    lost_keys_at_start: int
    #: The next key of the subject index and of the other rows; None once that step has finished.
    index_position: bytes | None
    position: bytes | None
    #: The id after which the rebuild of the subject index continues; None if none is running.
    reindexed_until: bytes | None = None
    lost_count: int = 0
    has_unreadable_records: bool = False


class SealingCheck(ServiceBase):
    """Runs the passes.

    Args:
        start_rewrite: Starts rewriting the tables that held the rows before they were sealed.
    """

    name = "sealing"
    interval_s = 0.1

    def __init__(
        self, context: ServiceContext, start_rewrite: Callable[[], PendingRewrite]
    ) -> None:
        super().__init__(context)
        self._engine = context.replica.sealing
        self._subjects = context.replica.records.subjects
        self._start_rewrite = start_rewrite
        self._rewrite: PendingRewrite | None = None
        self._is_first_run = True
        self._had_read_errors = False
        self._sleeper = Sleeper()
        self._engine.on_check_needed = self._sleeper.wake
        stored = self._engine.get(SEALING_PROGRESS_KEY) or _PROGRESS_ROW.pack(0)
        (self._ended_ms,) = _PROGRESS_ROW.unpack_from(stored)
        self._resume_at = stored[_PROGRESS_ROW.size :]
        self._pass: _Pass | None = None
        self._step: Callable[[_Pass], Awaitable[None]] = self._move_index
        #: The engine's count of lost keys that a pass has dealt with.
        self._handled_lost_keys = 0
        self._retry_interval_s = self._not_before_s = 0.0
        #: How many rows this process has sealed, and how many rows of the last pass had no key.
        self.sealed_row_count = 0
        self.lost_row_count = 0

    @property
    def progress(self) -> float | None:
        """The fraction of the old rows that are sealed; None if that is not in progress."""
        if self._ended_ms:
            return None
        position = self._resume_at if self._pass is None else self._pass.position
        if position is None or position[:1] > RECORD_PREFIX:
            return 1.0
        is_at_records = position.startswith(RECORD_PREFIX)
        return int.from_bytes(position[1:3]) / MERKLE_LEAF_COUNT if is_at_records else 0.0

    def status(self) -> SealingStatus:
        engine, progress, rewrite = self._engine, self.progress, self._rewrite
        file = engine.key_ring and engine.key_ring.file
        # A new database has a first pass too, which finds nothing to seal.
        has_old_rows = self._replica.records.count and (
            self.sealed_row_count
            or self._resume_at
            or self._subjects.has_plain_rows
            or self._replica.disk_low
        )
        return SealingStatus(
            progress=progress if has_old_rows else None,
            rewrite_progress=None if not rewrite or rewrite.is_done else rewrite.fraction_done(),
            lost_key_count=len(engine.lost_rows.missing_keys),
            broken_page_count=len(file.broken_pages) if file else 0,
            has_read_errors=engine.has_read_errors,
            repaired_page_count=file.corrupt_copy_count if file else 0,
        )

    async def run_once(self) -> RunOutcome | asyncio.Future[None]:
        if self._is_first_run:
            self._is_first_run = False
            self._resume_rewrite()
        self._engine.ensure_key_files()
        self._log_read_errors()
        key_ring = self._engine.key_ring
        if key_ring is None:
            return self._sleeper.sleep(SPARE_RENEWAL_INTERVAL_S)
        key_ring.renew_spares()
        if self._engine.lost_rows and not self._disk.out_of_space:
            if count := handle_reported_rows(self._replica):
                self._log.error("sealing.keys_lost", rows=count)
            await self._disk.wait_until_durable()
            return RunOutcome.BUSY
        if self._disk.out_of_space or (self._replica.disk_low and not self._ended_ms):
            return self._sleeper.sleep(_RETRY_INTERVAL_S)
        if self._pass is None and (wait_s := self._time_until_next_pass_s(key_ring)) > 0:
            return self._sleeper.sleep(min(wait_s, SPARE_RENEWAL_INTERVAL_S))
        if not self._background_throttle.allowed_bytes(self.name, self._clock.monotonic_s()):
            return RunOutcome.THROTTLED
        try:
            if self._pass is None:
                await self._start_pass(key_ring)
            else:
                await self._step(self._pass)
        except OSError as error:
            self._log.warning("sealing.postponed", reason=str(error))
            self._pass, self._not_before_s = None, self._clock.monotonic_s() + _RETRY_INTERVAL_S
        await self._disk.wait_until_durable()
        return RunOutcome.BUSY

    def _log_read_errors(self) -> None:
        if self._engine.has_read_errors == self._had_read_errors:
            return
        self._had_read_errors = self._engine.has_read_errors
        if self._had_read_errors:
            detail = "the disk fails to read the database; nothing is discarded, and it is retried"
            self._log.error("disk.read_failed", detail=detail)
        else:
            self._log.info("disk.read_errors_ended")

    def _resume_rewrite(self) -> None:
        marks = self._replica.erasure_marks
        oldest_ms = marks.oldest_unerased_deletion_ms()
        if marks.ranges_to_rewrite() and oldest_ms is not None and oldest_ms <= self._ended_ms:
            self._rewrite = self._start_rewrite()

    def _has_problem(self, key_ring: KeyRing) -> bool:
        return bool(
            not self._ended_ms
            or self._engine.lost_key_count != self._handled_lost_keys
            or self.lost_row_count
            or key_ring.file.broken_pages
            or self._subjects.incomplete
        )

    def _time_until_next_pass_s(self, key_ring: KeyRing) -> float:
        wait_s = self._not_before_s - self._clock.monotonic_s()
        if self._has_problem(key_ring):
            return wait_s
        # The absolute value makes a future-dated pass age too, after the clock has jumped back.
        age_s = abs(self._clock.now_ms() - self._ended_ms) / 1000
        return max(wait_s, self._settings.antientropy.effective_scrub_interval_s - age_s)

    async def _start_pass(self, key_ring: KeyRing) -> None:
        await key_ring.check_pages()
        lost_keys = self._engine.lost_key_count
        census = await start_census(key_ring)
        index_position = SUBJECT_INDEX_PREFIX if self._subjects.has_plain_rows else None
        start = self._resume_at
        self._pass = _Pass(key_ring, census, not start, lost_keys, index_position, start)
        self._step = self._move_index

    async def _move_index(self, state: _Pass) -> None:
        if state.index_position is not None:
            state.index_position = self._subjects.move_plain_rows(
                state.index_position, _ROWS_PER_RUN
            )
        else:
            self._subjects.check_for_plain_rows()
            self._step = self._visit_rows

    async def _visit_rows(self, state: _Pass) -> None:
        while state.position is not None:
            start = state.position
            rows = seal_and_check(self._engine, start, _ROWS_PER_RUN, state.census)
            self._background_throttle.spend_bytes(self.name, rows.visited_bytes)
            state.position = rows.next_key
            state.is_complete &= not rows.has_gaps
            state.lost_count += len(rows.lost)
            self.sealed_row_count += rows.sealed_count
            for key in rows.lost:
                handle_lost_row(self._replica, key)
            if rows.sealed_count:
                self._save_progress(0, start)
            if rows.visited_count:
                return
        rebuilt_before = state.key_ring.file.rebuilt_page_count
        await finish_census(state.key_ring, state.census if state.is_complete else None)
        if count := state.key_ring.file.rebuilt_page_count - rebuilt_before:
            self._log.error("sealing.pages_rebuilt", pages=count, rows_without_key=state.lost_count)
        self._subjects.start_rebuild()
        state.reindexed_until = b"" if self._subjects.incomplete else None
        self._step = self._rebuild_index

    async def _rebuild_index(self, state: _Pass) -> None:
        if state.reindexed_until is None:
            if not state.has_unreadable_records and state.is_complete:
                self._subjects.finish_rebuild()
            self._finish_pass(state)
            return
        records = self._replica.records
        everything = LeafRange(0, MERKLE_LEAF_COUNT)
        page = records.records_in_leaf_range(everything, state.reindexed_until, _ROWS_PER_RUN)
        for document_id, _ in page:
            try:
                if (current := records.get_including_uncommitted(document_id)) is not None:
                    verify(document_id, current)
                    self._subjects.reindex(document_id, current)
            except Unreadable, UnsupportedFormat:
                state.has_unreadable_records = True
        state.reindexed_until = page[-1][0] if page else None

    def _finish_pass(self, state: _Pass) -> None:
        self._pass, self.lost_row_count = None, state.lost_count
        if state.lost_count:
            self._log.error("sealing.keys_lost", rows=state.lost_count)
        if not self._ended_ms and self._replica.erasure_marks.ranges_to_rewrite():
            self._log.info("sealing.completed", rows=self.sealed_row_count)
            self._rewrite = self._start_rewrite()
        self._save_progress(self._clock.now_ms(), b"")
        self._handled_lost_keys = state.lost_keys_at_start
        longer_s = min(
            max(2 * self._retry_interval_s, _RETRY_INTERVAL_S),
            self._settings.antientropy.effective_scrub_interval_s,
        )
        self._retry_interval_s = longer_s if self._has_problem(state.key_ring) else 0.0
        self._not_before_s = self._clock.monotonic_s() + self._retry_interval_s

    def _save_progress(self, ended_ms: int, position: bytes) -> None:
        # A row's complete key may contain an id, and no erasure would remove it from here.
        self._ended_ms, self._resume_at = ended_ms, position[:3]
        self._engine.put(SEALING_PROGRESS_KEY, _PROGRESS_ROW.pack(ended_ms) + self._resume_at)
