"""Requests that involve other regions, for every combination of their data and faults.

Each region's response comes from a table, and the result is checked against the rules.
"""

import asyncio
from collections import Counter
from functools import reduce
from itertools import product
from types import SimpleNamespace

import pytest
from msgspec.structs import astuple

from kvnode.coordinator.regions import CrossRegionReader, EachQuorumCoordinator
from kvnode.errors import ReadTimeout, Unavailable, WriteTimeout
from kvnode.model.codec import encode
from kvnode.model.record import (
    Create,
    Record,
    Tombstone,
    VersionSeenByClient,
    merge,
    region_name_hash,
)
from kvnode.replica.watermarks import Watermarks
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.store import ReadOptions, ReadResult, WriteResult
from kvnode.topology.ids import NodeId, id_from_idempotency_key, uuid7
from tests.support.capacity import new_capacity
from tests.support.owners import LoopClock, virtually
from tests.support.rings import rings_with
from tests.support.wire import fields_of, parsing

A1 = NodeId("a1")
RINGS = rings_with({region: [tuple(NodeId(f"{region}{n}") for n in (1, 2, 3))] for region in "abc"})
ID = uuid7(1000, bytes(10))
NEW = Record(Create(b"x", 5, 0, b"c" * 32))
#: Different content under the same key. It is older, so it replaces the new record.
OLD = Record(Create(b"y", 4, 0, b"d" * 32))
DELETED = Record(tombstone=Tombstone(7, 10**12))
SEEN = VersionSeenByClient(4, b"ddd", region_name_hash("b"))
#: A region's possible responses other than a record or None.
SILENT, GONE, REFUSES, LATE = "silent", "gone", "refuses", "late"
UNABLE = (SILENT, GONE, REFUSES, LATE)
DEADLINE_S = 10.0
#: For a healthy region: the replicas that respond, the number required, and the replication factor.
#: The numbers all differ, so that a mix-up is detected.
ACKED, REQUIRED, COPIES = COUNTS = 4, 2, 5


class World:
    """Two other regions, which answer one after the other."""

    def __init__(self):
        self.clock = LoopClock()
        self.says = {}
        self.asked = []
        self.context = SimpleNamespace(
            node=A1,
            rings=RINGS,
            clock=self.clock,
            clock_guard=self.clock,
            peers=self,
            replica=SimpleNamespace(
                is_finally_deleted=lambda _, record: bool(record and record.tombstone)
            ),
            capacity=new_capacity(),
            node_state=SimpleNamespace(
                region_states=SimpleNamespace(other_voting_regions=["b", "c"])
            ),
        )
        self.watermarks = Watermarks(RINGS, A1)
        self.others = CrossRegionReader(self.context, self.watermarks, slack_ms=10)
        self.each = EachQuorumCoordinator(self.context)

    def begin(self, here, b, c):
        self.says = {"a": here, "b": b, "c": c}
        self.asked.clear()
        self.deadline_s = self.clock.monotonic_s() + DEADLINE_S

    def connected(self, node):
        return self.says[node[0]] != GONE

    def request(self, node, op, deadline_s, request, _, heard):
        fields = fields_of(op, request)
        region, says = node[0], self.says[node[0]]
        self.asked.append((region, op, fields))
        after_s = 0.01 if region == "b" else 0.02
        answer = [encode(ID, says), *COUNTS] if isinstance(says, Record) else []
        if says is None:
            answer = [None, *COUNTS]
        elif says == SILENT:
            after_s = deadline_s - self.clock.monotonic_s()
            answer = RpcFailure("timeout", "no answer in time", may_have_executed=True)
        elif says == REFUSES:
            answer = RpcFailure(
                "unavailable", "too few", may_have_executed=False, acked_and_required_counts=[1, 3]
            )
        elif says == LATE:
            code = "read-timeout" if op is Op.READ_HERE else "write-timeout"
            answer = RpcFailure(
                code, "too few in time", may_have_executed=True, acked_and_required_counts=[1, 2]
            )
        if op is Op.WRITE_HERE and isinstance(answer, list):
            answer = [encode(ID, merge(says, NEW) if says else NEW), *COUNTS, 0]
        self.clock._loop.call_later(after_s, parsing(op, heard), answer)

    async def read_in_this_region(self, _, options, __):
        return self._here(lambda: ReadResult(self.says["a"], ACKED, options.quorum, COPIES))

    def _here(self, answer):
        if self.says["a"] == REFUSES:
            raise Unavailable("too few", acked=1)
        if self.says["a"] == LATE:
            raise ReadTimeout("too few in time", acked=1, required=3)
        return answer()

    async def write_here(self):
        return [self._here(lambda: WriteResult(NEW, *COUNTS, 0))]


def in_each_case(*says):
    """Turn a coroutine that takes the world and each region's response into a test."""

    def decorate(check):
        @virtually
        async def test():
            world = World()
            for case in product(*says):
                world.begin(*case)
                try:
                    await check(world, case)
                    await asyncio.sleep(0.001)
                    assert len(asyncio.all_tasks()) == 1, "nobody waits for what is not needed"
                except BaseException as error:
                    error.add_note(f"{case}")
                    raise

        return test

    return decorate


async def result_of(request):
    try:
        return await request, None
    except Unavailable as error:
        return None, error


@in_each_case((None,), *[(None, NEW, OLD, *UNABLE)] * 2)
async def test_document_missing_locally_is_read_from_any_region_that_has_it(world, case):
    """Rule 5. The document counts as absent only if every region reports that it lacks it."""
    _, *others = case
    before = world.others.read_count, world.others.found_count
    request = world.others.read(["b", "c"], ID, ReadOptions(2, False), world.deadline_s)
    found, failed = await result_of(request)
    having = [says for says in others if isinstance(says, Record)]
    unable = [says for says in others if says in UNABLE]
    if having:
        assert found.record == having[0], "the first that answers is enough"
        assert (found.response_count, found.required, found.copies) == COUNTS
    elif unable:
        # The first of several errors is reported.
        timed_out = min(unable, key={GONE: 0, REFUSES: 1, LATE: 1, SILENT: 2}.get) in {
            SILENT,
            LATE,
        }
        assert type(failed) is (ReadTimeout if timed_out else Unavailable)
    else:
        assert (found, failed) == (None, None)
    counts = world.others.read_count - before[0], world.others.found_count - before[1]
    assert counts == (1, bool(having))
    assert all(fields == [ID, 2, False, None] for _, _, fields in world.asked)


@in_each_case(
    (None, NEW, OLD, REFUSES, LATE), *[(None, NEW, OLD, DELETED, SILENT, GONE, REFUSES)] * 2
)
async def test_session_read_searches_regions_for_the_state_the_client_has_seen(world, case):
    """Rule 7: an older state is returned only after all regions have responded."""
    before = world.others.read_count, world.others.found_count
    options = ReadOptions(2, sloppy=False, version_seen_by_client=SEEN)
    found, failed = await result_of(
        world.others.read_for_session(ID, options, world.read_in_this_region, world.deadline_s)
    )
    has_it = [isinstance(says, Record) and SEEN.is_satisfied_by(says) for says in case]
    asked = [*dict.fromkeys(region for region, _, _ in world.asked)]
    connected = [region for region in "bc" if world.says[region] != GONE]
    if True in has_it:
        assert SEEN.is_satisfied_by(found.record)
        last = has_it.index(True)
    else:
        last = 2
        known = [says for says in case if isinstance(says, Record)]
        if set(case) & {*UNABLE}:
            assert failed is not None
        else:
            assert found.record == (reduce(merge, known) if known else None)
    assert asked == [region for region in connected if "abc".index(region) <= last]
    assert all(fields == [ID, 2, False, [*astuple(SEEN)]] for _, _, fields in world.asked)
    counts = world.others.read_count - before[0], world.others.found_count - before[1]
    assert counts == (last > 0, True in has_it[1:] and not has_it[0])
    left_s = world.deadline_s - world.clock.monotonic_s()
    assert left_s >= (DEADLINE_S / 3 if True in has_it else -0.1), "one that hangs takes it all"


@in_each_case((NEW, REFUSES), *[(None, OLD, DELETED, *UNABLE)] * 2)
async def test_write_at_level_each_quorum_combines_the_results_of_all_regions(world, case):
    """Rules 8 and 9: if a region is known to be unreachable, no region is sent the write."""
    stored, failed = await result_of(world.each.write(ID, world.write_here, world.deadline_s))
    here, *others = case
    if GONE in others:
        assert type(failed) is Unavailable
        assert (failed.acked, failed.required) == (0, 2 * others.count(GONE))
        assert world.asked == []
    elif here in UNABLE:
        assert failed is not None
        assert world.asked == []
    else:
        assert {(region, op) for region, op, _ in world.asked} == {
            ("b", Op.WRITE_HERE),
            ("c", Op.WRITE_HERE),
        }
        assert all(fields == [ID, encode(ID, NEW)] for _, _, fields in world.asked)
        acked, required = counted(case)
        if set(others) & {*UNABLE}:
            assert type(failed) is WriteTimeout
            assert (failed.acked, failed.required) == (acked, required)
        else:
            records = [says for says in others if says is not None]
            assert stored == WriteResult(
                reduce(merge, records, NEW), acked, required, 3 * COPIES, 0
            )


@in_each_case((None, NEW, DELETED, REFUSES, LATE), *[(None, NEW, OLD, DELETED, *UNABLE)] * 2)
async def test_read_at_level_each_quorum_merges_the_records_of_all_regions(world, case):
    """Rule 10: a tombstone in any region is enough. Otherwise all regions must respond."""
    options = ReadOptions(2, sloppy=True, quorum_in_each_region=True)
    found, failed = await result_of(
        world.each.read(ID, options, world.read_in_this_region, world.deadline_s)
    )
    assert all(fields == [ID, 2, False, None] for _, _, fields in world.asked)
    known = [says for says in case if isinstance(says, Record)]
    acked, required = counted(case)
    if set(case) & {*UNABLE} and DELETED not in known:
        late = set(case) & {SILENT, LATE}
        assert type(failed) is (ReadTimeout if late else Unavailable)
        assert (failed.acked, failed.required) == (acked, required)
    else:
        assert found.record == (reduce(merge, known) if known else None)
        assert (found.response_count, found.required) == (acked, required)
        assert found.copies == COPIES * sum(says not in UNABLE for says in case)


def counted(case):
    """Return the numbers of responding and required replicas, summed over all regions.

    A region that has not responded counts as requiring a majority.
    """
    told = {SILENT: (0, 2), GONE: (0, 2), REFUSES: (1, 3), LATE: (1, 2)}
    here, *others = case
    able = ACKED, REQUIRED
    of_here = {REFUSES: (1, 2), LATE: (1, 3)}.get(here, able)
    counts = [of_here, *(told[says] if isinstance(says, str) else able for says in others)]
    return sum(acked for acked, _ in counts), sum(required for _, required in counts)


@pytest.mark.parametrize("before_ms", [0, 1])
@virtually
async def test_read_skips_a_remote_region_whose_writes_have_arrived_up_to_the_ids_timestamp(
    before_ms,
):
    """Rule 4. An id without a timestamp cannot be compared with the watermark."""
    world = World()
    for node in ("b1", "b2", "b3"):
        world.watermarks.update_node_watermark(NodeId(node), 1000 + 10 + 1 - before_ms)
    assert world.others.regions_that_may_have_document(ID) == (["b", "c"] if before_ms else ["c"])
    assert (
        world.others.regions_that_may_have_document(id_from_idempotency_key(bytes(16), "", "key"))
        == []
    )


@virtually
async def test_nodes_of_a_region_are_tried_until_one_responds():
    """Rule 1: a hung node gets part of the deadline, and a rejection is final for its region."""
    world = World()
    for says, times in ((SILENT, 3), (REFUSES, 1), (None, 1)):
        world.begin(None, says, None)
        await result_of(world.others.read(["b"], ID, ReadOptions(1, False), world.deadline_s))
        assert Counter(region for region, _, _ in world.asked) == {"b": times}
