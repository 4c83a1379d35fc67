"""The history checker detects violations that are planted in a healthy cluster's history.

All other simulations show that it reports no false positives.
"""

from contextlib import suppress
from copy import copy

import pytest
from msgspec.structs import replace

from docservice.outcomes import DocumentDeleted, DocumentNotFound, FoundDocument
from kvnode.errors import Unavailable, WriteTimeout
from kvnode.model.record import Record, Tombstone
from kvnode.store import ReadResult, WriteOptions
from tests.simulation.checker.checks import judge, judge_converged
from tests.simulation.checker.history import Kind, NoAnswer
from tests.simulation.run import simulate

CREATE, READ, DELETE = Kind.CREATE, Kind.READ, Kind.DELETE


@pytest.fixture(scope="module")
def cluster():
    """Create documents at W=1 and W=2, delete one of them, and read each once."""

    async def use(cluster):
        for content, write in (("of one", 1), ("of two", 2), ("deleted", 2)):
            made = await cluster.create("a1", content, key=content, write=write)
            if content == "deleted":
                await cluster.delete("a1", made.document_id, write=write)
            with suppress(DocumentDeleted):
                await cluster.read("a2", made.document_id, read=2, sloppy=False)
            if content == "deleted":
                deleted = cluster.history[-2]
                deleted.answer = replace(deleted.answer, acked=write)

    return simulate(use, 0)


class Told:
    """The clients' history, which a test modifies, and the simulation's ground truth."""

    def __init__(self, cluster, patch):
        self.history = [copy(one) for one in cluster.history]
        self.known, self.now_s = cluster.watch, cluster.loop.time()
        # Hide which replicas held the document, or the checker would report a second violation.
        patch.setattr(self.known, "holders_during", lambda *_: [])
        # The clocks were exact, so a few milliseconds are enough to order events around a purge.
        patch.setattr(self.known, "bounds", replace(self.known.bounds, clock_error_s=0))

    def of(self, content):
        """The operations on a document, by their kind."""
        (made,) = (one for one in self.history if one.content == content)
        return {one.kind: one for one in self.history if one.document_id == made.document_id}

    def broken(self):
        return {one.invariant for one in judge(self.history, self.known)}

    def broken_if_left(self, content, *records):
        """Return the violated invariants if the document's replicas end up with these records."""
        its = self.of(content).values()
        found = judge_converged(its, lambda _: records, self.known, self.now_s)
        return {one.invariant for one in found}


@pytest.fixture
def told(cluster, monkeypatch):
    return Told(cluster, monkeypatch)


def found(create, answered):
    return FoundDocument(create, ReadResult(Record(create), answered, answered, 3))


def test_detects_a_document_missing_from_one_replica(told, monkeypatch):
    """After healing, every replica has every document, unless a fault destroyed all copies."""
    whole = Record(told.of("of one")[READ].answer.stored_document)
    assert told.broken_if_left("of one", whole, whole, whole) == set()
    assert told.broken_if_left("of one", whole, None, whole) == {"I1"}
    monkeypatch.setitem(told.known.atlas.lost, told.of("of one")[READ].document_id, None)
    assert told.broken_if_left("of one", None, None, None) == set()


def test_detects_a_replica_that_lacks_an_unpurged_tombstone(told, monkeypatch):
    """A replica that still has the live document would resurrect it on the others."""
    its = told.of("deleted")
    alive = Record(its[CREATE].answer.stored_document)
    deleted = Record(alive.create, Tombstone(1, 2))
    assert told.broken_if_left("deleted", deleted, deleted, deleted) == set()
    assert told.broken_if_left("deleted", deleted, deleted, alive) == {"I4"}
    assert told.broken_if_left("deleted", None, None, None) == {"I4"}
    monkeypatch.setitem(told.known.purged_s, its[DELETE].document_id, told.now_s)
    assert told.broken_if_left("deleted", None, None, None) == set()


def test_detects_a_read_that_misses_a_quorum_write(told, monkeypatch):
    """W + R > N guarantees the read. After healing, every replica must have the document."""
    read = told.of("of one")[READ]
    read.answer = DocumentNotFound(acked=2, required=2)
    assert told.broken() == set()
    monkeypatch.setattr(told.known, "level_s", read.invoked_s)
    assert told.broken() == {"I1"}
    monkeypatch.undo()
    read.answer = told.of("of two")[READ].answer = DocumentNotFound(acked=2, required=2)
    assert "I1" in told.broken()


def test_detects_a_read_that_resurrects_a_deleted_document(told, monkeypatch):
    """This applies to quorum reads, and to reads at any level once the purge has started.

    A timed-out create that takes effect after the purge is a legitimate reuse of the key.
    """
    its = told.of("deleted")
    create, read = its[CREATE].answer.stored_document, its[READ]
    read.answer = found(create, 2)
    assert told.broken() == {"I3"}
    read.answer = found(create, 1)
    assert told.broken() == set()
    for times in (told.known.gone_s, told.known.purged_s):
        monkeypatch.setitem(times, read.document_id, its[DELETE].invoked_s)
    assert told.broken() == {"I4"}
    later_ms = create.created_at_ms + 60_000
    its[CREATE].answer = WriteTimeout("who knows")
    read.answer = found(replace(create, created_at_ms=later_ms), 2)
    assert told.broken() == set()


def test_detects_key_reuse_before_the_purge(told, monkeypatch):
    its = told.of("deleted")
    again = copy(its[CREATE])
    again.invoked_s = its[DELETE].answered_s + 60.0
    later_ms = its[CREATE].answer.stored_document.created_at_ms + 60_000
    create = replace(its[CREATE].answer.stored_document, created_at_ms=later_ms)
    again.answer = replace(its[CREATE].answer, stored_document=create)
    told.history.append(again)
    assert told.broken() == {"I10"}
    monkeypatch.setitem(told.known.purged_s, again.document_id, its[DELETE].answered_s + 1.0)
    assert told.broken() == set()


def test_checker_reports_a_key_that_is_reused_within_the_tombstone_retention_period(told):
    """No purge can happen within the retention period, so the later create is a stale state."""
    first = told.of("of two")[READ]
    second = copy(first)
    told.history.append(second)
    for later_s, broken in (
        (told.known.bounds.life_s, {"I13"}),
        (told.known.bounds.life_s + 1, set()),
    ):
        later_ms = first.answer.stored_document.created_at_ms + int(1000 * later_s)
        second.answer = found(replace(first.answer.stored_document, created_at_ms=later_ms), 2)
        second.heard_before = (first,)
        assert told.broken() == broken


def test_checker_reports_two_successful_quorum_creates_with_one_key_but_different_content(told):
    """One of the two clients was told that content is stored when it is not."""
    second = copy(told.of("of two")[CREATE])
    second.content = "another"
    told.history.append(second)
    assert "I9" in told.broken()


def test_detects_a_read_with_wrong_content(told):
    read = told.of("of two")[READ]
    read.answer = found(replace(read.answer.stored_document, content=b"of twp"), 2)
    assert {"I8", "I11"} <= told.broken()


def test_detects_a_rejected_write_that_took_effect(told):
    """A client that is told "nothing was written" retries, and would create a duplicate."""
    create = told.of("of two")[CREATE]
    create.answer = Unavailable("too few")
    assert told.broken() == {"I12", "I37"}
    create.answer = WriteTimeout("who knows")
    assert told.broken() == set()


def test_detects_a_missing_response_from_a_healthy_node(told):
    """A healthy node must respond by the deadline, whatever happens to other nodes."""
    read = told.of("of two")[READ]
    read.answer = NoAnswer("nothing")
    assert told.broken() == {"I27"}
    read.disturbed = True
    assert told.broken() == set()


@pytest.mark.parametrize("via", ["a1", "b1"])
def test_invariants_are_relaxed_for_a_region_declared_gone(told, via, monkeypatch):
    """Its nodes may serve purged documents until they learn that the region was declared gone.

    A write at a quorum in each region does not include that region.
    """
    known, its, kept = told.known, told.of("deleted"), told.of("of two")
    monkeypatch.setattr(known, "bounds", replace(known.bounds, region_of={"a1": "a", "b1": "b"}))
    given_up = []
    monkeypatch.setattr(known, "is_misled", lambda machine, _: machine[0] in given_up)
    for name in ("away_between", "skipped_between"):
        monkeypatch.setattr(known, name, lambda *_: given_up)
    for one in told.history:
        one.via = via if one.kind is READ else "a1"
    monkeypatch.setitem(known.gone_s, its[READ].document_id, its[DELETE].invoked_s)
    its[READ].answer = found(its[CREATE].answer.stored_document, 1)
    kept[CREATE].options = WriteOptions(2, sloppy=False, quorum_in_each_region=True)
    kept[READ].answer = DocumentNotFound(acked=2, required=2)
    assert told.broken() == {"I1", "I4"}
    given_up.append("b")
    assert told.broken() == ({"I1", "I4"} if via == "a1" else set())
