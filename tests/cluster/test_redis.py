"""The Redis port of real nodes: races across nodes, with all of them up and with one killed."""

import asyncio
from contextlib import AsyncExitStack, closing
from secrets import token_hex

import pytest

from scripts.bench.clusters import SecureStele
from scripts.programs.setting import PORT_OFFSET, REDIS_ENABLED, redis_port_of, run
from scripts.stage.cluster import call
from tests.redis.support import NIL, OK, RedisWire, bulk, each_step_on_another_node
from tests.support.clusters import QUICK, routing

pytestmark = pytest.mark.cluster

#: A busy machine must not cause timeouts, whose outcome is unknown.
CONFIG = f"{QUICK}{REDIS_ENABLED}[http]\nrequest_timeout_ms = 30000\n"
RACERS = 6
KEYS = 12


async def race(ports):
    """Race SET NX, then SET, then GETDEL and DEL for each key, from connections to all ports."""
    async with AsyncExitStack() as opened:
        wires = [
            await opened.enter_async_context(await RedisWire.open(ports[n % len(ports)]))
            for n in range(RACERS)
        ]

        async def everyone(words_of):
            return await asyncio.gather(*(w.call(*words_of(n)) for n, w in enumerate(wires)))

        async def contest(key, other, deletes):
            replies = await everyone(lambda _: ["SET", key, "same", "NX"])
            assert sorted(replies) == [NIL] * (RACERS - 1) + [OK]
            replies = await everyone(lambda n: ["SET", other, n])
            assert replies.count(OK) == 1, replies
            assert sum(b"write-once" in reply for reply in replies) == RACERS - 1, replies
            assert set(await everyone(lambda _: ["GET", other])) == {bulk(replies.index(OK))}
            replies = await everyone(lambda n: [deletes[n % len(deletes)], key])
            winners = [reply for reply in replies if reply not in (NIL, b":0\r\n")]
            assert winners in ([bulk("same")], [b":1\r\n"]), replies
            assert set(await everyone(lambda _: ["GET", key])) == {NIL}

        for number in range(KEYS):
            deletes = (["GETDEL"], ["DEL"], ["GETDEL", "DEL"])[number % 3]
            await contest(token_hex(8), token_hex(8), deletes)


def test_stele_up_prints_redis_urls_and_every_node_sees_the_latest_write(make_cluster):
    cluster = make_cluster(config=CONFIG)
    shown = cluster.up().stdout
    ports = [redis_port_of(cluster, node) for node in cluster.nodes]
    assert all(f"redis://127.0.0.1:{port}" in shown for port in ports)
    asyncio.run(each_step_on_another_node(ports))
    metrics = call("GET", f"{cluster.ops_url('a1')}/metrics").body.decode()
    assert 'stele_redis_commands_total{command="set",outcome="ok"} 1.0' in metrics


@pytest.mark.long
def test_one_of_several_concurrent_redis_commands_wins_even_while_a_node_is_down(make_cluster):
    cluster = make_cluster(config=CONFIG)
    cluster.up()
    ports = [redis_port_of(cluster, node) for node in cluster.nodes]
    asyncio.run(race(ports))
    cluster.kill("a3")
    asyncio.run(race(ports[:2]))


@pytest.mark.long
def test_only_one_of_several_concurrent_redis_commands_wins_across_regions(make_cluster):
    cluster = make_cluster(config=CONFIG, regions=2)
    cluster.up()
    asyncio.run(race([redis_port_of(cluster, node) for node in cluster.nodes]))


@pytest.mark.long
def test_standalone_document_service_has_a_redis_port(make_cluster):
    cluster = make_cluster(config=CONFIG)
    cluster.up()
    with routing(cluster) as url:
        port = int(url.rpartition(":")[2]) + PORT_OFFSET
        asyncio.run(race([port, redis_port_of(cluster, "a1")]))


class SecureWithRedis(SecureStele):
    def command(self, *arguments):
        if arguments[:2] == ("cluster", "new"):
            (self.directory / "redis.toml").write_text(CONFIG)
            arguments += ("--config", "redis.toml")
        return super().command(*arguments)


@pytest.mark.long
@pytest.mark.needs("redis-cli")
def test_redis_port_of_a_secure_cluster_requires_tls_and_a_token(tmp_path):
    with closing(SecureWithRedis(tmp_path / "cluster")) as cluster:
        cluster.up()
        tls = "--tls", "--cacert", cluster.directory / "prod/ca.crt"

        def cli(node, *words, **variables):
            address = "-h", "127.0.0.1", "-p", str(redis_port_of(cluster, node))
            return run("redis-cli", *address, *words, **variables).strip()

        assert "rediss://" in cli("a1", "GET", "k")
        assert cli("a1", *tls, "GET", "k").startswith("NOAUTH ")
        assert cli("a1", *tls, "SET", "k", "v", REDISCLI_AUTH=cluster.token) == "OK"
        assert cli("a3", *tls, "-3", "GETDEL", "k", REDISCLI_AUTH=cluster.token) == "v"
