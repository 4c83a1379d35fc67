"""Creates documents with subjects, and erases them as an operator or an application does."""

import asyncio
import hashlib

from kvnode.admin import erasure_routes
from kvnode.model.attributes import StoredAttributes, encode_attributes
from kvnode.model.record import Create, Record
from kvnode.store import WriteOptions, single_result_or_raise
from kvnode.topology.ids import id_from_idempotency_key, uuid7
from kvnode.tracing import Tracer, use_span
from kvnode.views.erasure import EraseDocumentsRequest, EraseSubjectRequest, ErasureStatusRequest
from tests.simulation.support.nodes import on

SET_ID = "ab" * 16


async def create(cluster, via, name, *subjects, tenant=None, key=None, quorum=2):
    """Store a document whose content is its name in brackets, and return its stored id."""

    async def store(node):
        content, now_ms = f"<{name}>".encode(), node.clock.wall_ms()
        hashes = node.subject_hasher(tenant or "").hash_all(subjects)
        attributes = encode_attributes(StoredAttributes(key=key, tenant=tenant, subjects=hashes))
        checksum = hashlib.sha256(content).digest()
        document_id = uuid7(now_ms, checksum[:10])
        if key is not None:
            document_id = id_from_idempotency_key(bytes.fromhex(node.settings.cluster_id), "", key)
        record = Record(Create(content, now_ms, 0, checksum, checksum[:16], attributes))
        options = WriteOptions(quorum, True, has_idempotency_key=key is not None)
        deadline_s = node.clock.monotonic_s() + 5
        single_result_or_raise(
            await node.coordinator.create([(document_id, record)], options, deadline_s)
        )
        return document_id

    return await on(cluster, via, store)


def holders(cluster, needle):
    """Return the nodes with these bytes in any key, or in any current or old value."""
    needle = needle if isinstance(needle, bytes) else f"<{needle}>".encode()
    return sorted(
        name
        for name, machine in cluster.nodes.items()
        if any(needle in key + value for key, value in machine.disk.values.items())
        or any(needle in value for values in machine.disk.old_values.values() for value in values)
    )


async def erase_subject(cluster, via, subject, **options):
    request = EraseSubjectRequest(subject, **options)
    return await on(cluster, via, lambda node: erasure_routes.erase_subject(node, request, "op"))


async def states_after(cluster, wait_s, via, erasure, pages=None):
    request = ErasureStatusRequest(erasure, pages)
    await on(cluster, via, lambda node: erasure_routes.erasure_status(node, request))
    await asyncio.sleep(wait_s)
    status = await on(cluster, via, lambda node: erasure_routes.erasure_status(node, request))
    return {node.node: node.state for node in status.nodes if node.state != "confirmed"}


def as_application(cluster, via, method, tenant, argument, **options):
    def call(node):
        raw = node.subject_hasher(tenant).hash(argument) if isinstance(argument, str) else argument
        return getattr(node.erasures, method)(tenant, raw, node.clock.monotonic_s() + 5, **options)

    return on(cluster, via, call)


async def erase_page(cluster, via, page, documents, **options):
    request = EraseDocumentsRequest(SET_ID, page, documents, **options)
    response = await on(
        cluster, via, lambda node: erasure_routes.erase_documents(node, request, "op")
    )
    return response.documents


async def via_service(cluster, method, argument, *, is_traced=False, timeout_s=5, **options):
    service, node = cluster.docs, cluster.nodes["a2"].serving
    raw = node.subject_hasher("").hash(argument) if isinstance(argument, str) else argument

    async def call():
        clock = service._client.clock_guard
        tracer = Tracer("docs", cluster.settings.trace, clock, node.tracer.entropy)
        with use_span(tracer.begin_span("", "server") if is_traced else None):
            deadline_s = service.clock.monotonic_s() + timeout_s
            return await getattr(service._client, method)("", raw, deadline_s, **options)

    return await cluster.loop.spawn(service.process, call())
