"""The cluster file's check of the Redis ports."""

import pytest

from cluster.planner import plan_cluster, plan_new_node
from kvnode.config.clusterfile import override_settings
from kvnode.config.ports import redis_ports
from kvnode.errors import ConfigError


def planned(**redis):
    settings = plan_cluster(cluster_id="0" * 32, nodes=3, regions=1, port_base=8000, config=None)
    return override_settings(settings, {"redis": redis}, "file")


def test_default_redis_port_is_the_http_port_plus_3000():
    on, off = planned(enabled=True), planned(port_offset=0)
    assert [port for _, port, _ in redis_ports(on, on.node)] == [11101, 11102, 11103]
    assert list(redis_ports(off, off.node)) == []


@pytest.mark.parametrize(
    ("offset", "problem"),
    [
        (1, "8102, which is also http_port of node a2"),
        (1000, "9101, which is also rpc_port of node a1"),
        (-21, "8080, which is also"),
        (60000, "68101, which is not from 1 to 65535"),
        (-8101, "0, which is not from 1 to 65535"),
    ],
)
def test_port_collision_error_mentions_the_setting_and_both_listeners(offset, problem):
    with pytest.raises(ConfigError, match=f"redis.port_offset = {offset} .* a1 {problem}"):
        planned(enabled=True, port_offset=offset)


def test_new_node_gets_ports_that_do_not_collide_with_redis_ports():
    assert plan_new_node(planned(enabled=True, port_offset=3), "a4").http_port == 8107
