"""What clients notice when real nodes fail behind the load balancer.

Time limits are generous, because other tests may run concurrently. ``test_policy.py`` checks
exactly which node is tried next, using fake nodes that reject, disconnect or hang on demand.
"""

from contextlib import closing

import pytest

from cluster.edge.haproxy import ATTEMPT_TIMEOUT_S
from cluster.edge.policy import HEDGED_REQUEST_DELAY_S, RETRIES_MAX
from scripts.failover import REPEATABLE, inject_fault
from scripts.stage.balancers import ENVOY, HAPROXY, balancer_for
from scripts.stage.cluster import LocalCluster
from tests.edge.fakes import moments

pytestmark = pytest.mark.cluster

#: Six nodes, the load balancer and the clients must sustain this rate on a slow machine.
PER_SECOND = 50
#: Extra time for a busy machine, on top of the load balancer's timeout for a node.
LENIENCE_S = 5.0
#: The statuses that a client gets for a request lost with its node. None: HAProxy can't retry it,
#: and closes a reused connection without a response.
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
    """A create without a key may fail with its node.

    If a whole region fails, the next one serves.
    """
    cluster, balancer = site
    nodes = cluster.regions["a"][:count]
    seen = inject_fault(fault, nodes, cluster, balancer, per_second=PER_SECOND)
    failures = seen.failures(*REPEATABLE, "keyless")
    if fault == "kill":
        # HAProxy has no other region for the last attempt.
        assert seen.failures(*REPEATABLE) == [] or (program, count) == (HAPROXY, 3)
        # Each request that the load balancer still sends to a dead node may add an instant.
        assert moments(failures) <= (3 if count == 1 else 10), failures
        assert {one.status for one in failures} <= LOST[program], failures
    else:
        assert failures == []
    waits_s = (
        RETRIES_MAX
        * (HEDGED_REQUEST_DELAY_S if program == ENVOY else ATTEMPT_TIMEOUT_S)
        * (fault == "hang")
    )
    assert seen.slowest_s(*REPEATABLE) < waits_s + LENIENCE_S or (fault, count) == ("kill", 3)
