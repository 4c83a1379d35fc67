"""``Wrapping`` keeps the key files wrapped with the first node key, and follows the node's list.

The upgrade and a rotation are the same *pass*, which rewrites each page that has another key. The
pages name their keys, so a pass needs no stored progress.

Rules
-----
1. A key counts as unused only if both copies of every page durably have another one, no page is
   broken or unreadable, and no database that is set aside needs it.
2. If the list cannot be read, the node keeps the keys that it has.
3. A list that lacks the node's first key is adopted only once an operator has confirmed it. It is
   probably the wrong file, and pages under its keys would lock the right list out.
4. A key that leaves the list stays in memory for as long as a page needs it. The pass then makes
   the database fit the list again, so that the next start succeeds.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from kvnode.errors import AdminRequestRefused
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.service import RunOutcome, Sleeper
from kvnode.storage.sealing.key_file import KeyUsage
from kvnode.storage.sealing.node_keys import NOT_WRAPPED, NodeKey, name_of
from kvnode.topology.formats import WRAPPING_FORMAT
from kvnode.views.node_keys import NodeKeySource, NodeKeysView, NodeKeyView

#: Returns the node's own list, once that is durable. Raises OSError or ValueError.
KeyListReader = Callable[[], Awaitable[Sequence[NodeKey]]]

#: How often the list and the cluster's format are read, and an unfinished pass is repeated.
POLL_INTERVAL_S: Final = 2.0
#: A disk that has rolled back a page, or has healed, raises no event.
_IDLE_INTERVAL_S: Final = 60.0
#: New sealing keys wait for this many pages at most.
_PAGES_PER_RUN: Final = 64


class Wrapping(ServiceBase):
    """Runs the passes, and reports which node keys are needed."""

    name = "wrapping"
    interval_s = 0.1

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        self._engine = context.replica.sealing
        self._sleeper = Sleeper()
        #: Set this before the node runs, if it has a list of its own.
        self.read_own_keys: KeyListReader | None = None
        self._list_problem = ""
        #: The list that awaits a confirmation (rule 3), and whether it has got one.
        self._rejected_list: Sequence[NodeKey] = ()
        self._is_confirmed = False
        #: What the pages need; None while that is unknown.
        self._usage: KeyUsage | None = None
        #: For each database that is set aside, the keys that it needs; None if that may be any.
        self._old_databases: dict[str, set[int] | None] | None = None
        #: The pages that the running pass has yet to visit, in descending order.
        self._remaining: list[int] = []
        self._has_rewrapped = False

    def status(self) -> NodeKeysView:
        """Report the keys (rule 1)."""
        engine, usage, keys = self._engine, self._usage, self._engine.node_keys
        ring, counts = engine.key_ring, usage.page_counts if usage else {}
        has_unusable_pages = ring is not None and bool(ring.file.unusable_pages)
        is_certain = usage is not None and usage.is_certain and not has_unusable_pages
        old = self._old_databases or {}
        sources: dict[int, NodeKeySource] = {
            key.id: "derived" if key == keys.derived else "own" for key in keys.listed
        }
        unlisted = {key.id for key in keys.retained}.union(*filter(None, old.values()))
        sources |= dict.fromkeys(sorted(unlisted - {NOT_WRAPPED.id, *sources}), "unlisted")
        views = []
        for key_id, source in sources.items():
            places = [place for place, ids in old.items() if ids is None or key_id in ids]
            is_first = key_id == keys.in_order(wraps=True)[0].id
            is_unused = is_certain and self._old_databases is not None and not is_first
            is_unused &= not (counts.get(key_id) or places)
            pages = counts.get(key_id, 0)
            views.append(NodeKeyView(name_of(key_id), source, pages, not is_unused, places))
        return NodeKeysView(
            is_wrapping=engine.is_wrapping,
            keys=views,
            unwrapped_pages=counts.get(NOT_WRAPPED.id, 0),
            is_settled=is_certain and usage is not None and not usage.outdated_pages,
            list_problem=self._list_problem,
            rejected_list=[key.name for key in self._rejected_list],
            unwrapped_databases=[
                place for place, ids in old.items() if ids and NOT_WRAPPED.id in ids
            ],
            # A database without key files may be from before sealing.
            unchecked_databases=[
                place
                for place, ids in old.items()
                if not ids and self._settings.initial_format < WRAPPING_FORMAT
            ],
        )

    def confirm_list(self, first_key: str, operator: str) -> NodeKeysView:
        """Let the next pass adopt the rejected list (rule 3). Raises AdminRequestRefused."""
        if not self._rejected_list or self._rejected_list[0].name != first_key:
            raise AdminRequestRefused(
                "this node has rejected no list that starts with that key; see `stele doctor`"
            )
        self._is_confirmed = True
        self._log.info("wrapping.list_confirmed", key=first_key, by=operator)
        self._sleeper.wake()
        return self.status()

    async def run_once(self) -> RunOutcome | asyncio.Future[None]:
        try:
            if self._remaining:
                await self._rewrap_next_pages()
            else:
                await self._start_pass()
        except OSError as error:
            self._log.warning("wrapping.postponed", reason=str(error))
            self._remaining, self._usage = [], None
        if self._remaining:
            return RunOutcome.BUSY
        is_idle = self.read_own_keys is None and not self._old_databases
        is_idle &= self._engine.is_wrapping and self.status().is_settled
        return self._sleeper.sleep(_IDLE_INTERVAL_S if is_idle else POLL_INTERVAL_S)

    async def _start_pass(self) -> None:
        await self._follow_list()
        await self._engine.start_wrapping_if_allowed()
        self._old_databases = await self._engine.keys_of_old_databases()
        usage = await self._check_usage()
        self._remaining = sorted(usage.outdated_pages, reverse=True)

    async def _rewrap_next_pages(self) -> None:
        assert self._engine.key_ring is not None
        await self._engine.key_ring.rewrap(self._remaining[-_PAGES_PER_RUN:][::-1])
        del self._remaining[-_PAGES_PER_RUN:]
        self._has_rewrapped = True
        if not self._remaining:
            await self._check_usage()

    async def _check_usage(self) -> KeyUsage:
        engine, keys = self._engine, self._engine.node_keys
        self._usage = usage = await engine.key_usage()
        if usage.is_certain:
            retained = [key for key in keys.retained if key.id in usage.page_counts]
            if len(retained) < len(keys.retained):
                engine.use_node_keys(keys.with_own(keys.own, retained))
            if self._has_rewrapped and engine.is_wrapping and not usage.outdated_pages:
                self._log.info("wrapping.completed", key=keys.listed[0].name)
                self._has_rewrapped = False
        return usage

    async def _follow_list(self) -> None:
        if self.read_own_keys is None:
            return
        before = self._engine.node_keys
        try:
            keys = before.with_own(await self.read_own_keys(), retained=before.all)
        except (OSError, ValueError) as error:
            if (problem := str(error) or type(error).__name__) != self._list_problem:
                self._log.error("wrapping.list_unusable", reason=problem)
            self._list_problem, self._rejected_list = problem, ()
            return
        self._list_problem = ""
        if self._engine.is_wrapping and before.listed[0] not in keys.listed:
            if keys.own != self._rejected_list:
                self._rejected_list, self._is_confirmed = keys.own, False
                detail = "the list lacks this key in use, so it was not adopted; put the key back"
                self._log.error("wrapping.key_removed", key=before.listed[0].name, detail=detail)
            if not self._is_confirmed:
                self._list_problem = f"it lacks the key {before.listed[0].name}, which is in use"
                return
        was_confirmed, self._rejected_list = keys.own == self._rejected_list, ()
        if keys.own != before.own:
            needed = {view.name for view in self.status().keys if view.is_needed}
            self._log.info("wrapping.list_changed", keys=[key.name for key in keys.own])
            for key in before.own:
                if key in keys.retained and key.name in needed and not was_confirmed:
                    detail = "this key has left the list while it was needed; put it back"
                    self._log.error("wrapping.key_removed", key=key.name, detail=detail)
            self._usage = None
            self._engine.use_node_keys(keys)
