"""Requests that ask other regions: some reads, and all requests at the level ``each_quorum``.

As a rule a request asks the owners of its own region only. ``OtherRegions`` reads a document from
other regions when this region lacks it and may not have received it yet. ``EachRegion`` serves the
level ``each_quorum``, at which a quorum of the owners in every region must answer.

Rules for both
--------------
1. A region is asked through one of its nodes. An owner comes first, because it reads its own disk;
   when a node does not answer, the next one is asked.
2. A region that an operator has given up is not asked, and "each region" does not include it.
   Documents that only it held are lost. A client that has seen such a document still gets no answer
   with less than it has seen (``docservice.documents``).

Rules for reads that ask other regions
--------------------------------------
3. A miss in this region does not prove that a document is absent: another region may have created
   it, and its create may not have arrived yet. The time in the id decides: everything that a region
   coordinated before its watermark (``kvnode.replica.watermarks``) has arrived.
4. An id is minted before its create is coordinated, earlier by at most the duration of a request,
   on a clock that is wrong by at most the error that the cluster allows for. The comparison with
   the watermark allows for both.
5. After a miss, all regions that may have created the document are asked at once, and the first
   that has it is enough. If none has it and one of them can't be asked, the answer is "unavailable"
   and the client may repeat the read.
6. An id that was made from an idempotency key has no time, so a miss asks no other region. A client
   that creates under a key and reads in another region must bring a session token or wait for the
   watermark.
7. When a client has seen more than this region has, the read asks the region in which the client
   saw it, and all others only if that one has less too or does not answer. An answer with less than
   the client has seen needs the word of every region; while one can't be asked it is "unavailable".

Rules for ``each_quorum``
-------------------------
8. A write begins as an ordinary write in this region, and so is in this node's outbox. Then one
   node of each other region writes it there. The outbox ships the same record later anyway, and
   merging is idempotent, so no region misses the write, however this request ends.
9. When no node of some region is connected, a write is "unavailable" and nothing is stored. A
   region that fails to answer later leaves the outcome unknown.
10. A read asks for a quorum in each region and answers with the merged record. A document is absent
    only when every region says so. A tombstone settles the read, whatever the other regions hold.
11. Under an idempotency key the owners of each region elect the body before any region stores it.
    The regions vote one after the other, in the order of the cluster file. A body that loses in the
    first region therefore takes no votes in the others, and at most one body per key is ever
    acknowledged at this level.
12. Quorums within one region overlap. So a quorum read in any region sees a write at this level,
    and a read at this level sees the quorum writes of every region.
13. Neither fallback nodes nor copies in quarantine count.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import reduce
from typing import Final

import msgspec

from kvnode.codec import encode
from kvnode.coordinator.context import RequestContext
from kvnode.coordinator.idempotency import hold_election
from kvnode.errors import ReadTimeout, Unavailable, WriteTimeout
from kvnode.record import Record, SeenCreate, merge, region_tag
from kvnode.replica.watermarks import Watermarks
from kvnode.rpc.connection import Lost
from kvnode.rpc.operations import Fields, Op, fetched_from_wire
from kvnode.rpc.requests import attempt_deadline_s, request_in_turn
from kvnode.store import Fetched, ReadDocument, ReadOptions, Result, Stored, stored_in
from kvnode.topology.ids import NodeId, minted_ms, partition_of
from kvnode.topology.rings import Rings

#: Codes of a region that did not answer a read in time.
_READ_TIMEOUTS: Final = ("timeout", ReadTimeout.code)
#: The same for any request at ``each_quorum``.
_TIMEOUTS: Final = (*_READ_TIMEOUTS, WriteTimeout.code)


class _RegionResult(msgspec.Struct, frozen=True):
    """What one region has answered."""

    region: str
    acked: int
    required: int
    copies: int = 0
    record: Record | None = None
    #: Why the region has no quorum; None when it has one.
    lost: Lost | None = None

    def __str__(self) -> str:
        counts = f"{self.region} {self.acked} of {self.required}"
        return counts if self.lost is None else f"{counts} ({self.lost.detail})"


async def _request_region(
    context: RequestContext,
    region: str,
    op: Op,
    document_id: bytes,
    fields: Fields,
    size_bytes: int,
    deadline_s: float,
) -> _RegionResult:
    """Send a request about a document to one other region; see rule 1."""
    nodes = _reachable(context, region, document_id)
    answer = await request_in_turn(
        context.peers, context.clock, nodes, op, deadline_s, fields, size_bytes
    )
    outcome = answer.outcome
    if isinstance(outcome, Lost):
        acked, required = (*outcome.extra, 0, 0)[:2]
        required = required or _quorum(context.rings, region, document_id)
        return _RegionResult(region, acked, required, lost=outcome)
    # The answer to a write begins with the same fields as that to a read.
    found = fetched_from_wire(document_id, outcome[:4])
    return _RegionResult(region, found.answered, found.required, found.copies, found.record)


def _reachable(context: RequestContext, region: str, document_id: bytes) -> Iterator[NodeId]:
    """The connected nodes of a region, owners first."""
    rings = context.rings
    nodes = rings.owners_first(region, partition_of(document_id, rings.partitions))
    return filter(context.peers.connected, nodes)


def _quorum(rings: Rings, region: str, document_id: bytes) -> int:
    ring = rings.by_region[region]
    return len(ring.voters(partition_of(document_id, ring.partitions))) // 2 + 1


class OtherRegions:
    """Reads documents from other regions, by rules 1 to 7.

    Args:
        slack_ms: How much earlier than its create an id may have been minted; see rule 4.
    """

    def __init__(self, context: RequestContext, watermarks: Watermarks, slack_ms: int) -> None:
        self.context = context
        self._tags = {region: region_tag(region) for region in watermarks.regions}
        self._watermarks = watermarks
        self._slack_ms = slack_ms
        #: How many reads have asked other regions, and how many of these found the document there.
        self.read_count = self.found_count = 0

    @property
    def regions(self) -> list[str]:
        """The other regions, without those that were given up."""
        return self.context.replica.region_states.others

    def possible_origins(self, document_id: bytes) -> list[str]:
        """The regions that may have created a document which has not arrived here yet."""
        at_ms = minted_ms(document_id)
        if not at_ms:
            return []
        until_ms = at_ms + self._slack_ms
        return [region for region in self.regions if self._watermarks.of(region) <= until_ms]

    async def read(
        self, regions: Sequence[str], document_id: bytes, required: int, deadline_s: float
    ) -> Fetched | None:
        """Read a document from any of ``regions``; None when all of them lack it.

        Raises:
            Unavailable, ReadTimeout: a region can't be asked or does not answer, and no other has
                the document.
        """
        self.read_count += 1
        found, lost = await self._read_regions(regions, document_id, None, required, deadline_s)
        if found is not None:
            self.found_count += 1
        elif lost is not None:
            raise lost
        return found

    async def read_seen(
        self, document_id: bytes, options: ReadOptions, read_here: ReadDocument, deadline_s: float
    ) -> Fetched:
        """Read a document that the client has seen: here first, then in other regions; see rule 7.

        Args:
            read_here: Reads from the owners of this region only.

        Raises:
            Unavailable, ReadTimeout: a region can't answer, and no other has what the client has
                seen.
        """
        seen = options.seen
        assert seen is not None
        merged: Fetched | None = None
        lost: Unavailable | None = None
        now_s = self.context.clock.monotonic_s
        try:
            merged = await read_here(document_id, options, attempt_deadline_s(now_s(), deadline_s))
        except Unavailable as error:
            lost = error
        else:
            if seen.is_in(merged.record):
                return merged
        self.read_count += 1
        named = [region for region in self.regions if self._tags[region] == seen.region]
        others = [region for region in self.regions if region not in named]
        rounds = [regions for regions in (named, others) if regions]
        for regions in rounds:
            last = regions is rounds[-1]
            until_s = deadline_s if last else attempt_deadline_s(now_s(), deadline_s)
            found, unable = await self._read_regions(
                regions, document_id, seen, options.quorum, until_s
            )
            lost = lost or unable
            if found is None:
                continue
            merged = _merge(merged, found)
            if seen.is_in(merged.record):
                self.found_count += 1
                return merged
        if lost is not None:
            raise lost
        assert merged is not None
        return merged

    async def _read_regions(
        self,
        regions: Sequence[str],
        document_id: bytes,
        seen: SeenCreate | None,
        required: int,
        deadline_s: float,
    ) -> tuple[Fetched | None, Unavailable | None]:
        """Ask all of ``regions`` at once, and stop when the answers are enough.

        Returns:
            The merged answers, and the error of a region that could not answer.
        """
        fields = [document_id, required, False, seen.fields if seen is not None else None]
        asked = [
            asyncio.ensure_future(
                _request_region(
                    self.context, region, Op.READ_HERE, document_id, fields, 64, deadline_s
                )
            )
            for region in regions
        ]
        found: Fetched | None = None
        lost: Unavailable | None = None
        for earliest in asyncio.as_completed(asked):
            share = await earliest
            if share.lost is not None:
                lost = lost or _region_error(share.region, share.lost)
            elif share.record is not None:
                answer = Fetched(share.record, share.acked, share.required, share.copies)
                found = _merge(found, answer)
                if seen is None or seen.is_in(found.record):
                    break
        for task in asked:
            task.cancel()
        return found, lost


def _region_error(region: str, lost: Lost) -> Unavailable:
    kind = ReadTimeout if lost.code in _READ_TIMEOUTS else Unavailable
    return kind(f"region {region} may have it and can't be asked: {lost.detail}")


def _merge(one: Fetched | None, other: Fetched) -> Fetched:
    """Two regions' answers as one, with the counts of the one that adds to it."""
    if one is None or one.record is None or other.record is None:
        return one if one is not None and other.record is None else other
    merged = merge(one.record, other.record)
    return one if merged is one.record else msgspec.structs.replace(other, record=merged)


class EachRegion:
    """Serves requests at the level ``each_quorum``, by rules 1, 2 and 8 to 13."""

    def __init__(self, context: RequestContext) -> None:
        self._context = context
        self._rings = context.rings
        self._region = context.rings.region_of[context.node]

    async def write(
        self,
        document_id: bytes,
        write_here: Callable[[], Awaitable[Sequence[Result]]],
        deadline_s: float,
    ) -> Stored:
        """Write to this region, then to all others at once; see rules 8 and 9.

        Raises:
            Unavailable: nothing was written.
            WriteTimeout: some region may still lack the write.
        """
        unreachable = [
            region
            for region in self._context.replica.region_states.others
            if not any(_reachable(self._context, region, document_id))
        ]
        if unreachable:
            regions = " and ".join(unreachable)
            required = sum(_quorum(self._rings, region, document_id) for region in unreachable)
            raise Unavailable(f"no node of region {regions} can be reached", required=required)
        here = stored_in(await write_here())
        encoded = encode(document_id, here.record)
        fields, size_bytes = [document_id, encoded], len(encoded)
        own = _RegionResult(self._region, here.acked, here.required, here.copies, here.record)
        others = await self._request_all(Op.WRITE_HERE, document_id, fields, size_bytes, deadline_s)
        shares = [own, *others]
        found = _combine(shares)
        if any(share.lost for share in others):
            counts = {"acked": found.answered, "required": found.required}
            raise WriteTimeout(f"on disk: {_format_results(shares)}", **counts)
        assert found.record is not None
        return Stored(found.record, found.answered, found.required, found.copies, hints=0)

    async def read(
        self,
        document_id: bytes,
        options: ReadOptions,
        read_here: ReadDocument,
        deadline_s: float,
    ) -> Fetched:
        """Read from a quorum in each region, and merge the answers; see rule 10.

        Args:
            read_here: Reads from the owners of this region only.

        Raises:
            Unavailable, ReadTimeout: a region can't answer.
        """
        strict = ReadOptions(options.quorum, sloppy=False)
        fields = [document_id, strict.quorum, False, None]
        others = asyncio.ensure_future(
            self._request_all(Op.READ_HERE, document_id, fields, 64, deadline_s)
        )
        shares = [
            await self._local_result(document_id, read_here(document_id, strict, deadline_s)),
            *await others,
        ]
        found = _combine(shares)
        settled = found.record is not None and found.record.tombstone is not None
        lost = [share.lost.code for share in shares if share.lost is not None]
        if lost and not settled:
            kind = ReadTimeout if any(code in _TIMEOUTS for code in lost) else Unavailable
            counts = {"acked": found.answered, "required": found.required}
            raise kind(f"answered: {_format_results(shares)}", **counts)
        return found

    async def elect(
        self, document_id: bytes, fingerprint: bytes, deadline_s: float
    ) -> Record | None:
        """Have the owners of every region elect the body; see rule 11.

        Returns:
            None when this body has won, or a record that a replica holds already.

        Raises:
            KeyReused, Unavailable: as ``hold_election``.
        """
        for region in self._rings.by_region:
            if self._context.replica.region_states.is_gone(region):
                continue
            ring = self._rings.by_region[region]
            held = await hold_election(self._context, ring, document_id, fingerprint, deadline_s)
            if held is not None:
                return held
        return None

    # Asking regions -----------------------------------------------------------------------------

    async def _local_result(self, document_id: bytes, answer: Awaitable[Fetched]) -> _RegionResult:
        try:
            here = await answer
        except Unavailable as error:
            required = error.required or _quorum(self._rings, self._region, document_id)
            lost = Lost(error.code, error.detail, sent=False)
            return _RegionResult(self._region, error.acked, required, lost=lost)
        return _RegionResult(self._region, here.answered, here.required, here.copies, here.record)

    async def _request_all(
        self, op: Op, document_id: bytes, fields: Fields, size_bytes: int, deadline_s: float
    ) -> list[_RegionResult]:
        asked = [
            _request_region(self._context, region, op, document_id, fields, size_bytes, deadline_s)
            for region in self._context.replica.region_states.others
        ]
        return await asyncio.gather(*asked)


def _format_results(shares: Sequence[_RegionResult]) -> str:
    return ", ".join(map(str, shares))


def _combine(shares: Sequence[_RegionResult]) -> Fetched:
    """What the regions know together, with the sums of their counts."""
    records = [share.record for share in shares if share.record is not None]
    return Fetched(
        reduce(merge, records) if records else None,
        sum(share.acked for share in shares),
        sum(share.required for share in shares),
        sum(share.copies for share in shares),
    )
