"""The checker tolerates a wrong expiry verdict only from a node whose clock is wrong."""

import pytest

from docservice.outcomes import DocumentDeleted
from kvnode.model.record import Record, Tombstone
from tests.simulation.checker.checks import judge, judge_converged
from tests.simulation.checker.history import Refused
from tests.simulation.cluster import DOCS
from tests.simulation.run import simulate


def test_checker_tolerates_early_expiry_only_on_a_node_with_a_wrong_clock():
    async def scenario(cluster):
        created = await cluster.create("a1", "lasting", ttl_s=1000, write=3)
        await cluster.read("a1", created.document_id)

    cluster = simulate(scenario, 0)
    watch, cluster.history[-1].answer = cluster.watch, DocumentDeleted()
    for span, invariants in {
        ("a2", 0, 50): ["I1"],
        ("a1", 40, 50): ["I1"],
        ("a1", 0, 50): [],
    }.items():
        watch.wrong_clocks = [span]
        assert [found.invariant for found in judge(cluster.history, watch)] == invariants
        assert watch.exempt.counts == ({} if invariants else {"wrong_clock": 1})


def test_early_expiry_is_no_proof_that_a_failed_delete_took_effect():
    async def scenario(cluster):
        created = await cluster.create("a1", "lasting", ttl_s=1000, write=3)
        cluster.kill(DOCS)
        with pytest.raises(Refused):
            await cluster.delete(DOCS, created.document_id)
        await cluster.read("a1", created.document_id)

    cluster = simulate(scenario, 0)
    read, watch = cluster.history[-1], cluster.watch
    live = Record(read.answer.stored_document)
    for record, spans, invariants in (
        (live, [], ["I4"]),
        (Record(tombstone=Tombstone(1, 2)), [("a1", 0, 50)], ["I4"]),
        (live, [("a1", 0, 50)], []),
    ):
        read.answer, watch.wrong_clocks = DocumentDeleted(record=record), spans
        found = judge_converged(cluster.history, lambda _: [live], watch, 60)
        assert [violation.invariant for violation in found] == invariants
