"""The checker tolerates a wrong expiry verdict only from a node whose clock is wrong."""

from docservice.outcomes import DocumentDeleted
from tests.simulation.checker.checks import judge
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
