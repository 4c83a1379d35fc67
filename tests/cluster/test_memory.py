"""The memory limit holds on real nodes, which return what a burst has used."""

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from scripts.memory import clients
from scripts.memory.clients import BEHAVIOURS, SHARED_KEY, Client, new_keys
from scripts.memory.nodes import Target
from scripts.stage.cluster import wait_until
from tests.support.clusters import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.real_starts]

LIMIT_MIB = 64
CONFIG = f"""
[storage]
ballast_bytes = 0
[documents]
content_bytes_max = 1000000
[redis]
enabled = true
[http]
memory_bytes_max = {LIMIT_MIB << 20}
"""


def status_mib(pid, field):
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) >> 10 for line in lines if line.startswith(field))


async def read_slowly(target, count):
    """Have clients of both protocols pipeline large reads, while others send small requests."""
    keys, levels = new_keys(), ("quorum", None)
    assert not await clients.store_and_read_large_document(Client(target, "all", keys), SHARED_KEY)
    readers = [
        asyncio.create_task(
            clients.overload(BEHAVIOURS["slow readers"], Client(target, level, keys))
        )
        for level in levels * count
    ]
    outcomes, _ = await clients.send_small_requests([Client(target, "quorum", keys)], 3.0)
    for reader in readers:
        reader.cancel()
    await asyncio.gather(*readers, return_exceptions=True)
    return outcomes


def test_slow_readers_stay_within_the_limit_and_their_memory_is_returned(tmp_path):
    with closing(Cluster(tmp_path, config=CONFIG)) as cluster:
        cluster.up()
        pid, port = cluster.running()["a1"], int(cluster.http_url("a1").rpartition(":")[2])
        peak_before, before = status_mib(pid, "VmHWM"), status_mib(pid, "RssAnon")
        outcomes = asyncio.run(read_slowly(Target("127.0.0.1", port), 60))
        assert status_mib(pid, "VmHWM") - peak_before < 1.5 * LIMIT_MIB
        assert outcomes.keys() == {""}
        wait_until(lambda: status_mib(pid, "RssAnon") < before + LIMIT_MIB / 3)


async def take_and_repeat(target, count):
    """Take large secrets, repeat each take, and return the repeats' error codes."""
    with closing(Client(target, "quorum", new_keys())) as client:
        await client.connect()
        codes = []
        for number in range(count):
            nonce = f"Request-Nonce: {number:016}"
            take = await client.create_large_secret(nonce, "Prefer: repeatable")
            assert take, "kept secrets have displaced a create"
            assert not await client.call(take)
            codes.append(await client.call(take))
        return codes


def test_large_secrets_are_kept_for_repeats_only_within_the_limit(tmp_path):
    # A small ballast shrinks LevelDB's write buffers, which would otherwise hold all the secrets.
    config = CONFIG.replace("ballast_bytes = 0", f"ballast_bytes = {16 << 20}")
    with closing(Cluster(tmp_path, config=config)) as cluster:
        cluster.up()
        pid, port = cluster.running()["a2"], int(cluster.http_url("a1").rpartition(":")[2])
        before = status_mib(pid, "RssAnon")
        codes = asyncio.run(take_and_repeat(Target("127.0.0.1", port), 100))
        assert status_mib(pid, "RssAnon") - before < LIMIT_MIB
        assert (codes[0], set(codes)) == ("", {"", "deleted"})
