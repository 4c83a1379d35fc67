"""Before an upgrade is finalized, every call that needs record version 2 is rejected."""

import asyncio

import pytest
from msgspec.structs import replace

from docservice.creation import NewDocument
from docservice.documents import CreateSuccess
from docservice.session import Session
from kvnode.errors import UpgradeNotFinalized
from kvnode.model.record import DEFAULT_CONTENT_BYTES_MAX
from kvnode.topology.formats import OLDEST_FORMAT
from kvnode.topology.settings import DocumentSettings
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.formats import in_format
from tests.simulation.run import simulated

LARGE = "x" * (DEFAULT_CONTENT_BYTES_MAX + 1)
SETTINGS = replace(settings_of(), documents=DocumentSettings(content_bytes_max=len(LARGE)))


async def check_rejected(cluster, via):
    kept = await cluster.create("a1", f"kept, via {via}", write=3)
    for call in (
        lambda: cluster.take(via, kept.document_id),
        lambda: cluster.delete(via, kept.document_id, erase=True),
        lambda: cluster.create(via, LARGE),
        lambda: cluster.create(via, LARGE, key="key", write=2),
    ):
        with pytest.raises(UpgradeNotFinalized, match="`stele upgrade finalize`"):
            await call()
    assert (
        await cluster.read(via, kept.document_id, read=3)
    ).stored_document == kept.stored_document


@in_format(OLDEST_FORMAT)
@simulated(SETTINGS)
async def test_requests_that_need_the_new_format_are_rejected_until_the_upgrade_is_finalized(
    cluster,
):
    for via in ("a1", DOCS):
        await check_rejected(cluster, via)
    large, small = await asyncio.gather(
        cluster.create("a1", LARGE), cluster.create("a1", "small"), return_exceptions=True
    )
    assert isinstance(large, UpgradeNotFinalized)
    assert small.stored_document.content == b"small", "it shares a batch with a rejected create"
    contents = ["first", LARGE, b"\xff", b"x" * DEFAULT_CONTENT_BYTES_MAX]
    node = cluster.nodes["a1"]
    for keys in ([None] * 4, "abcd"):
        wanted = [NewDocument(text, key=key) for text, key in zip(contents, keys, strict=True)]
        options, deadline_s = node.documents.default_quorums.write, node.clock.monotonic_s() + 1
        results = await node.documents.create_all(wanted, options, deadline_s, Session())
        kinds = [CreateSuccess, UpgradeNotFinalized, UpgradeNotFinalized, CreateSuccess]
        assert list(map(type, results)) == kinds


@simulated(SETTINGS)
async def test_document_service_sends_no_new_format_requests_to_old_nodes(cluster):
    """Old nodes would close the connection, or report a corrupt record."""
    transport = cluster.docs._client._transport
    transport.newest_data_format_of_peer = lambda _: OLDEST_FORMAT
    await check_rejected(cluster, DOCS)
