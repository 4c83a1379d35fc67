"""A put that names its predecessor reuses one deleted key, in a cluster that reuses no others."""

import asyncio
from unittest.mock import patch

import pytest

from docservice.client import Retrying
from docservice.operations.keys import KeyNotFound, object_quorums
from kvnode.errors import IdempotencyKeyDeleted, Unavailable, UpgradeNotFinalized, WriteTimeout
from kvnode.key_rules import predecessor_in
from kvnode.rpc import transport
from kvnode.rpc.handshake import FEATURES, SAFE_LEVEL_FEATURE
from tests.simulation.clients import SAFE, id_of_key
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.conditions import Conditions
from tests.simulation.loop import TEST
from tests.simulation.programs import Programs
from tests.simulation.run import simulated
from tests.simulation.support.elections import CAUGHT_UP_S

KEY = "name"


def quorums_of(cluster):
    return object_quorums(cluster.machines["a1"].settings_in_effect)


def put(cluster, via, content, key=KEY, **how):
    return cluster.put(via, key, content, quorums_of(cluster), **how)


async def predecessor_of(cluster, via, key=KEY):
    with pytest.raises(IdempotencyKeyDeleted) as rejected:
        await put(cluster, via, f"{key}, rejected", key)
    return predecessor_in(rejected.value)


async def reuse(cluster, via, content, key=KEY):
    predecessor = await predecessor_of(cluster, via, key)
    await put(cluster, via, content, key, predecessor=predecessor)
    return predecessor


async def value_of(cluster, via, key=KEY):
    try:
        return (await cluster.get(via, key, quorums_of(cluster))).stored_document.content.decode()
    except KeyNotFound:
        return None


@pytest.mark.parametrize("via", ["a2", DOCS])
@simulated(seeds=2)
async def test_repeat_without_a_nonce_never_brings_its_content_back(cluster, via):
    await put(cluster, "a1", "old")
    await cluster.delete("a1", id_of_key(KEY), write=SAFE)
    predecessor = await reuse(cluster, via, "new")
    await cluster.delete("a3", id_of_key(KEY), write=SAFE, erase=True)
    with pytest.raises(IdempotencyKeyDeleted):
        await put(cluster, via, "new", predecessor=predecessor)
    assert await value_of(cluster, "a1") is None


@simulated(settings_of(3, regions="ab"))
async def test_reuse_needs_every_region_and_holds_in_all(cluster):
    await put(cluster, "a1", "old")
    await cluster.delete("a1", id_of_key(KEY), write=SAFE)
    predecessor = await predecessor_of(cluster, "b1")
    await cluster.lose("a1", "a2", "a3")
    with pytest.raises(Unavailable):
        await put(cluster, "b1", "too early", predecessor=predecessor)
    await cluster.restart("a1", "a2", "a3")
    await asyncio.sleep(CAUGHT_UP_S)
    await put(cluster, "b1", "new", predecessor=predecessor)
    assert [await value_of(cluster, via) for via in ("a2", "b2")] == ["new", "new"]


@simulated()
async def test_delete_through_a_replica_with_the_old_document_claims_no_false_success(cluster):
    await put(cluster, "a1", "old")
    await asyncio.sleep(CAUGHT_UP_S)
    cluster.cut_off("a3")
    await cluster.delete("a1", id_of_key(KEY), write=SAFE)
    await reuse(cluster, "a1", "new")
    cluster.loop.network.heal_all()
    for _ in range(20):
        try:
            await cluster.delete("a3", id_of_key(KEY), write=SAFE)
            break
        except Unavailable, WriteTimeout:
            await asyncio.sleep(0.2)
    assert await value_of(cluster, "a1") is None


@simulated()
async def test_document_service_resends_no_take_to_the_new_document(cluster):
    """The take has no nonce. Its first node erases the document, but cannot respond."""
    await put(cluster, "a1", "old")
    await cluster.get(DOCS, KEY, quorums_of(cluster))
    for name in cluster.nodes:
        cluster.loop.network.cut(name, DOCS)
    take = asyncio.create_task(cluster.take_key(DOCS, KEY, timeout_s=5.0))
    await asyncio.sleep(0.1)
    await reuse(cluster, "a1", "new")
    with pytest.raises(WriteTimeout):
        await take
    assert await value_of(cluster, "a1") == "new", "the resent take has erased the successor"
    cluster.loop.network.heal_all()


@simulated(conditions=Conditions(programs=True))
async def test_retries_of_combined_deletes_spare_the_new_documents(cluster):
    keys = [f"name {number}" for number in range(4)]
    programs, retrying = Programs(cluster), Retrying(try_timeout_s=1.0)
    async with (
        programs.client(20, ["a1"], retrying=retrying, session=False) as deleting,
        programs.client(20, ["a2"], session=False) as registering,
    ):
        for key in keys:
            await deleting.put(f"{key}, old", key=key)
        # This opens the connections, which the cut would prevent.
        await asyncio.gather(*(deleting.delete(key=f"other {key}") for key in keys))
        cluster.loop.network.cut("a1", TEST)
        deletes = asyncio.gather(*(deleting.delete(key=key) for key in keys))
        await asyncio.sleep(0.02)
        for key in keys:
            await registering.put(f"{key}, new", key=key, reuse_deleted=True)
        await asyncio.sleep(3)
        cluster.loop.network.heal_all()
        await deletes
        found = await registering.get_many(keys=keys)
    assert [getattr(one, "content", None) for one in found] == [f"{key}, new" for key in keys]


@simulated(settings_of(partitions=4))
async def test_reuse_is_rejected_while_a_node_of_the_previous_release_runs(cluster):
    await put(cluster, "a1", "old")
    await cluster.take_key("a1", KEY)
    predecessor = await predecessor_of(cluster, "a1")
    older = tuple(feature for feature in FEATURES if feature != SAFE_LEVEL_FEATURE)
    with patch.object(transport, "FEATURES", older):
        cluster.kill("a3")
        await cluster.restart("a3")
        await asyncio.sleep(CAUGHT_UP_S)
    for via in ("a1", DOCS):
        with pytest.raises(UpgradeNotFinalized, match="upgrade them all"):
            await put(cluster, via, "too early", predecessor=predecessor)
    cluster.kill(*cluster.nodes)
    await cluster.restart(*cluster.nodes)
    await asyncio.sleep(CAUGHT_UP_S)
    await put(cluster, DOCS, "new", predecessor=predecessor)
