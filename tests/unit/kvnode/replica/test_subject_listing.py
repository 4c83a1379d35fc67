"""One node's list of a subject's documents."""

from msgspec.structs import replace

from kvnode.model.codec import encode
from kvnode.model.record import Record
from kvnode.model.subject_lookup import SubjectQuery
from kvnode.replica.subject_listing import list_subject
from kvnode.topology.ids import uuid7
from tests.support.erasure import NOW_MS, Node
from tests.support.erasure_orders import ANN, document


async def test_expired_documents_fill_no_page_once_every_clock_has_passed_their_expiry():
    node = Node()
    live, *expiring = (uuid7(NOW_MS, bytes([number]) * 10) for number in range(30))
    for document_id in (live, *expiring):
        create = replace(document(ANN).create, expires_at_ms=(document_id != live) * (NOW_MS + 1))
        node.replica.merge_verified(document_id, encode(document_id, Record(create)))
    await node.replica.disk.wait_until_durable()

    async def listed():
        page = await list_subject(node.replica, SubjectQuery("", ANN, None, 10), 1, int)
        return [found.stored_id for found in page.documents], page.resume_after

    assert (await listed())[1] is not None
    node.passed_s = 2
    assert (await listed())[1] is not None, "another clock may be behind"
    node.jumped_s = 600
    assert (await listed())[1] is not None, "the jump is unconfirmed"
    node.passed_s, node.jumped_s = 10, 0
    assert await listed() == ([live], None)
