"""The take of a document survives a lost response, also while its key is used again."""

import asyncio

import pytest
from msgspec.structs import replace

from docservice.operations.keys import object_quorums
from docservice.outcomes import DocumentDeleted, TakeRepeated
from kvnode.errors import StoreError
from kvnode.rpc.operations import Op
from kvnode.topology.settings import DocumentSettings
from tests.simulation.checker.history import NoAnswer
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.run import simulated
from tests.simulation.support.interception import intercept

REUSING = replace(settings_of(partitions=1), documents=DocumentSettings(reuse_deleted_keys=True))


async def take(cluster, via, nonce="ours", document_id=None):
    """Return the content that a take of the key or the id gets, or the type of its error."""
    how = {"nonce": nonce, "repeatable": True}
    try:
        if document_id is None:
            return (await cluster.take_key(via, "k", **how)).stored_document.content
        return (await cluster.take(via, document_id, **how)).stored_document.content
    except (StoreError, NoAnswer) as error:
        return type(error)


async def put(cluster, content):
    await cluster.put("a1", "k", content, object_quorums(REUSING))


@pytest.mark.parametrize("how", [{}, {"key": "k"}, {"key": "k", "home": "b"}, {"home": "a"}])
@simulated(settings_of(4, regions="ab", partitions=2))
async def test_only_its_own_caller_can_repeat_a_take_through_any_machine(cluster, how):
    document_id = (await cluster.create("a1", "once", write=3, each_region=True, **how)).document_id
    for via in [*cluster.region("a"), "b1", DOCS]:
        assert await take(cluster, via, "ours", document_id) == b"once"
        assert await take(cluster, via, "theirs", document_id) is DocumentDeleted
    await asyncio.sleep(15)
    assert await take(cluster, "a1", "ours", document_id) is TakeRepeated


@simulated(REUSING)
async def test_repeat_gets_its_own_document_until_the_next_one_is_taken(cluster):
    await put(cluster, "first")
    assert await take(cluster, "a1") == b"first"
    await put(cluster, "second")
    assert await take(cluster, "a2") == b"first"
    assert await take(cluster, "a3", "theirs") == b"second"
    await put(cluster, "third")
    assert await take(cluster, "a1") is TakeRepeated
    assert await take(cluster, "a1", "a third caller") == b"third"


@simulated(REUSING)
async def test_kept_document_does_not_slow_the_take_of_its_keys_next_one(cluster):
    slow = []
    intercept(cluster, "a3", Op.CLAIM, lambda send, peer: (slow.append(peer), send()))
    for content in ("first", "second"):
        await put(cluster, content)
        await asyncio.sleep(0.1)
        assert await take(cluster, "a3", content) == content.encode()
    assert slow == []


@pytest.mark.parametrize("reached", [(), ("a2",), ("a2", "a3")])
@simulated(REUSING)
async def test_take_survives_the_death_of_its_coordinator(cluster, reached):
    await put(cluster, "once")
    await asyncio.sleep(0.1)
    is_erasing = asyncio.Event()

    def send_to_some(send, peer):
        is_erasing.set()
        if peer in reached:
            send()

    intercept(cluster, "a1", Op.CONSUME, send_to_some)
    first = asyncio.ensure_future(take(cluster, "a1"))
    await is_erasing.wait()
    await asyncio.sleep(0.002)
    cluster.kill("a1")
    await asyncio.sleep(0.1)
    assert await take(cluster, "a3") == b"once"
    assert await take(cluster, "a2", "theirs") is DocumentDeleted
    await first
