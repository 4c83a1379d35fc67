"""Reuses one key, and erases its generations."""

import asyncio
from itertools import cycle
from math import inf

from msgspec.structs import replace

from docservice.operations.keys import redis_quorums
from kvnode.admin.document_erasure import erase
from kvnode.topology.settings import DocumentSettings
from kvnode.views.erasure import EraseRequest
from tests.simulation.checker.history import Kind
from tests.simulation.clients import id_of_key
from tests.simulation.support.erasure import erasing, keep_old_values
from tests.simulation.support.nodes import on

SETTINGS = replace(
    erasing(4, erasure_deadline_s=86_400.0), documents=DocumentSettings(reuse_deleted_keys=True)
)
KEY, ID = "code", id_of_key("code")
QUORUMS = redis_quorums(SETTINGS)


async def request_erasure(cluster, via="a2", **request):
    return await on(cluster, via, lambda node: erase(node, EraseRequest(key=KEY, **request), ""))


async def finish(cluster, receipt, **request):
    """Poll an erasure through each node in turn, until no node is still running."""
    for via in cycle(machine.name for machine in cluster.alive()):
        receipt = await request_erasure(cluster, via, erased_at_ms=receipt.erased_at_ms, **request)
        if all(node.state != "running" for node in receipt.nodes):
            return receipt
        await asyncio.sleep(0.1)
    raise AssertionError


def non_owner(cluster, document_id):
    return next(name for name in cluster.nodes if name not in cluster.owners(document_id))


async def reuse_key(cluster):
    """Give the key its generation 1, and return the node that is no replica of it."""
    keep_old_values(cluster)
    await cluster.put("a1", KEY, "<first>", QUORUMS)
    await cluster.take_key("a1", KEY)
    await cluster.put("a1", KEY, "<second>", QUORUMS)
    await asyncio.sleep(3)
    # The tests erase it through admin routes, which the history does not record.
    erasure = cluster._invoke(Kind.DELETE, "a1", QUORUMS.write, inf)
    erasure.document_id, erasure.is_implied, erasure.disturbed = ID, True, True
    return non_owner(cluster, ID)
