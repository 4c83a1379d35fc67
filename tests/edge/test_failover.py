"""What clients notice when real nodes fail behind the edge.

Bounds of time are generous, for other tests may run at once. ``test_policy.py`` is exact about
whom the edge asks next, with nodes that refuse, break and hang to order.
"""

from contextlib import closing

import pytest

from cluster.edge.haproxy import ATTEMPT_TIMEOUT_S
from cluster.edge.policy import HEDGE_AFTER_S, RETRIES_MAX
from scripts.failover import REPEATABLE, inject_fault
from scripts.stage.balancers import ENVOY, HAPROXY, balancer_for
from scripts.stage.cluster import LocalCluster
from tests.edge.fakes import moments

pytestmark = pytest.mark.cluster

#: Six nodes, the edge and the clients must keep up with it on a slow machine.
PER_SECOND = 50
#: For a machine that is busy with other tests, on top of what the edge waits for a node.
LENIENCE_S = 5.0
#: What a client is told of a request that was lost with its node. None: HAProxy, which can't repeat
#: it, closes a connection that has had an answer before, and says nothing.
LOST = {ENVOY: {502, 503}, HAPROXY: {502, 503, None}}


@pytest.fixture(scope="module")
def site(program, tmp_path_factory):
    """Two regions of three nodes behind a balancer. Each test leaves all nodes in rotation."""
    config = "[storage]\nballast_bytes = 0\n"
    cluster = LocalCluster(tmp_path_factory.mktemp("edge"), regions=2, config=config, edge=True)
    with closing(cluster):
        cluster.up()
        with balancer_for(cluster, program) as balancer:
            yield cluster, balancer


@pytest.mark.parametrize(
    ("fault", "count"),
    [
        ("kill", 1),
        pytest.param("drain", 1, marks=pytest.mark.long),
        pytest.param("hang", 3, marks=pytest.mark.long),
        pytest.param("kill", 3, marks=pytest.mark.long),
        pytest.param("drain", 3, marks=pytest.mark.long),
        pytest.param("hang", 1, marks=pytest.mark.long),
    ],
)
def test_node_failure_affects_only_requests_in_flight(site, program, fault, count):
    """A create without a key may be lost with its node; of a whole region, the next one serves."""
    cluster, balancer = site
    nodes = cluster.regions["a"][:count]
    seen = inject_fault(fault, nodes, cluster, balancer, per_second=PER_SECOND)
    failures = seen.failures(*REPEATABLE, "keyless")
    if fault == "kill":
        # HAProxy has no other region for the last attempt.
        assert seen.failures(*REPEATABLE) == [] or (program, count) == (HAPROXY, 3)
        # Each request that the edge still sends to one of them may add a moment.
        assert moments(failures) <= (3 if count == 1 else 10), failures
        assert {one.status for one in failures} <= LOST[program], failures
    else:
        assert failures == []
    waits_s = (
        RETRIES_MAX * (HEDGE_AFTER_S if program == ENVOY else ATTEMPT_TIMEOUT_S) * (fault == "hang")
    )
    assert seen.slowest_s(*REPEATABLE) < waits_s + LENIENCE_S or (fault, count) == ("kill", 3)
