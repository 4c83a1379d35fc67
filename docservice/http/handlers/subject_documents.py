"""Serves ``POST /subjects/documents`` (``docservice.operations.subject_documents``).

Rules
-----
1. The subject is in the body, because proxies log paths and query strings.
2. A subject can be guessed, unlike an id. So the request needs its own scope, ``read-subjects``.
3. Without authentication there are no scopes, and so no web page may send the request, whatever
   ``http.cors_origins`` allows. Browsers add an Origin header to every POST.
4. Each document that is read counts as a request against the tenant's quota, as in a bulk request.
"""

from typing import Final

import msgspec

from docservice.http.handlers.call import Call
from docservice.http.server.messages import RequestRefused
from docservice.http.wire.bodies import encode_json
from docservice.http.wire.headers import ORIGIN
from docservice.http.wire.replies import Reply, ReplyWriter
from docservice.http.wire.secret_bodies import SubjectSecret
from docservice.http.wire.subject_bodies import (
    RecoverableDocument,
    SubjectDocuments,
    SubjectDocumentsRequest,
)
from docservice.http.wire.times import format_time
from docservice.operations.subject_documents import DOCUMENTS_PER_PAGE_DEFAULT, SubjectPage
from kvnode.access_log import Access
from kvnode.errors import ShortOfMemory
from kvnode.model.attributes import decode_attributes, subjects_in
from kvnode.topology.ids import format_document_id
from kvnode.views.access_log import OK

_WEB_PAGE_MESSAGE: Final = (
    "A web page cannot read a subject's documents from a cluster without authentication, because "
    "subjects can be guessed; send the request from a server, or use a secure cluster"
)
_DECODER: Final = msgspec.json.Decoder(SubjectDocumentsRequest)


async def page(call: Call) -> Reply:
    caller = call.caller
    if caller.permissions is None and ORIGIN in call.headers:
        raise RequestRefused("scope-missing", _WEB_PAGE_MESSAGE)
    request = call.api.decoder.decode_flat_object(_DECODER, call.body)
    call.subjects = caller.subject_service.hashes_to_store([request.subject])
    listed = await call.api.service.subject_reader.read_page(
        caller.document_service,
        call.subjects[0],
        request.cursor if isinstance(request.cursor, str) else None,
        request.limit or DOCUMENTS_PER_PAGE_DEFAULT,
        call.deadline_s(),
        call.session,
    )
    if caller.quota_account is not None:
        caller.quota_account.charge(0, requests=max(0, listed.read_count - 1))
    response = _encode(call.api.replies, listed)
    if not call.exchange.reserve_memory(len(response)):
        raise ShortOfMemory
    if call.accesses is not None:
        call.accesses.append(Access(subjects=call.subjects))
        call.accesses += (
            Access(document_id, subjects_in(found.stored_document.attributes), OK, "read")
            for document_id, found in listed.documents
        )
    return call.api.replies.json_response(response, call.session)


def _encode(replies: ReplyWriter, page: SubjectPage) -> bytes:
    documents = []
    for document_id, found in page.documents:
        create = found.stored_document
        as_read = replies.body_writer.encode_document(document_id, create)
        key = encode_json(decode_attributes(create.attributes).key)
        documents.append(msgspec.Raw(b'%b,"key":%b}' % (as_read[:-1], key)))
    secrets = [
        SubjectSecret(
            purpose=decode_attributes(secret.attributes).purpose,
            created_at=format_time(secret.created_at_ms),
            expires_at=format_time(secret.expires_at_ms),
        )
        for secret in page.secrets
    ]
    recoverable = [
        RecoverableDocument(id=format_document_id(document_id), deleted_at=format_time(at_ms))
        for document_id, at_ms in page.recoverable
    ]
    return encode_json(
        SubjectDocuments(
            documents=documents,  # type: ignore[arg-type]
            secrets=secrets,
            recoverable=recoverable,
            cursor=page.cursor,
            complete=page.is_complete,
            unsearched_partitions=page.unsearched_partition_count,
        )
    )
