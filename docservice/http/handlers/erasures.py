"""Serves ``POST /subjects/erase`` and ``GET /subjects/erasures/{id}``.

Rules
-----
1. The subject is in the body, because proxies log paths and query strings.
2. Both requests need the scope ``delete``, and neither has a consistency level.
3. An erasure can't be undone, so the whole request is validated first.
4. A late erasure would remove documents that were created after its client has left, so it is
   rejected like a late take (``kvnode.runtime.waits``).
"""

import re
from typing import Final

from docservice.http.handlers.call import Call
from docservice.http.wire.replies import Reply
from docservice.http.wire.routes import ERASURES_PREFIX
from docservice.operations.subjects import ErasureNotFound
from kvnode.model.erasure_order import ERASURE_ID_BYTES

_ERASURE_ID_PATTERN: Final = re.compile(f"[0-9a-f]{{{2 * ERASURE_ID_BYTES}}}")


async def erase(call: Call) -> Reply:
    subjects, request = call.caller.subject_service, call.api.decoder.decode_erasure(call.body)
    call.subjects = subjects.hashes_to_store([request.subject])
    wait = call.wait_for_delete()
    wait.require_waiting()
    deadline_s, record_missing = (
        call.api.now_s() + wait.remaining_s(),
        request.record_missing is not False,
    )
    erasure = await subjects.erase(request.subject, deadline_s, record_missing=record_missing)
    receipt = subjects.receipt_for(erasure)
    return call.api.replies.erasure_response(erasure, receipt, call.session, is_new=True)


async def poll(call: Call) -> Reply:
    subjects, erasure_id = call.caller.subject_service, call.path.removeprefix(ERASURES_PREFIX)
    if not _ERASURE_ID_PATTERN.fullmatch(erasure_id):
        raise ErasureNotFound
    erasure = await subjects.get_erasure(bytes.fromhex(erasure_id), call.deadline_s())
    receipt = subjects.receipt_for(erasure)
    return call.api.replies.erasure_response(erasure, receipt, call.session, is_new=False)
