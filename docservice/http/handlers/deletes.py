"""Serves deletes and takes under /documents. The rules in ``docservice.http.api`` apply too.

Erasing can't be undone, so the whole request is validated first.
"""

from docservice.http.handlers.call import Call
from docservice.http.handlers.reads import add_location, parse_target
from docservice.http.wire.conditions import parse_delete_condition
from docservice.http.wire.headers import (
    ORIGIN,
    extract_erase_parameter,
    parse_created_at,
    parse_delete_tag,
    parse_generation,
    parse_request_nonce,
    prefers_repeatable,
    require_json_body,
)
from docservice.http.wire.replies import Reply
from docservice.http.wire.routes import TAKE_PATH_SUFFIX
from docservice.operations.deletes import Deletion
from docservice.operations.takes import Taking
from kvnode.model.repeats import tag_of_take


async def delete(call: Call) -> Reply:
    headers, replies = call.headers, call.api.replies
    document_id, by_key, query = parse_target(call, call.path)
    erase, query = extract_erase_parameter(query)
    quorums = call.api.parse_quorums(query)
    call.operation = "erase" if erase else ""
    condition, generation, created_at_ms = None, None, None
    if headers:
        condition, generation = parse_delete_condition(headers), parse_generation(headers)
        created_at_ms = parse_created_at(headers, generation)
    call.request_id = replies.new_request_id()
    wanted = Deletion(
        document_id,
        quorums,
        call.deadline_s(),
        call.session,
        call.log_fields,
        condition,
        erase,
        generation,
        by_key,
        call.wait_for_delete(),
        created_at_ms,
        tag=parse_delete_tag(headers),
    )
    stored = await call.caller.document_service.delete(wanted)
    if stored.record.create is not None:
        call.stored_attributes = stored.record.create.attributes
    reply = replies.deleted_response(stored, call.session, call.request_id)
    return add_location(call, reply, by_key=by_key)


async def take(call: Call) -> Reply:
    document_id, by_key, _ = parse_target(call, call.path.removesuffix(TAKE_PATH_SUFFIX))
    tag = tag_of_take(nonce) if (nonce := parse_request_nonce(call.headers)) else b""
    if ORIGIN in call.headers:
        # Without this, any web page could send a take with no CORS preflight.
        require_json_body(call.headers)
    deadline_s, wait = call.deadline_s(), call.wait_for_take()
    wanted = Taking(
        document_id,
        deadline_s,
        call.session,
        call.log_fields,
        by_key,
        tag,
        wait=wait,
        is_repeatable=prefers_repeatable(call.headers),
    )
    found = await call.caller.document_service.take(wanted)
    call.stored_attributes, call.is_repeat = found.stored_document.attributes, found.is_repeat
    reply = call.api.replies.document_response(document_id, found, call.session)
    return add_location(call, reply, by_key=by_key)
