"""Serves ``POST /keys/hash`` (``docservice.key_hashes``), which needs the scope ``create``."""

from functools import partial
from typing import Final

from docservice.http.bodies import JsonBodyDecoder, KeyHashes, encode_json
from docservice.http.digests import verify_digests
from docservice.http.headers import parse_timeout_ms, require_json_accepted, require_json_body
from docservice.http.problems import method_not_allowed
from docservice.http.replies import Reply, ReplyWriter
from docservice.http.server.messages import HttpExchange
from docservice.service import Caller
from docservice.session import Session
from kvnode.runtime.work import await_callback_result

#: Enough for the highest number of keys of the usual length.
_BODY_BYTES_MAX: Final = 256 * 1024


class KeyHashApi:
    """Serves the request for the hashes of keys."""

    def __init__(self, replies: ReplyWriter, body_reader: JsonBodyDecoder) -> None:
        self._replies = replies
        self._body_reader = body_reader

    async def respond(
        self, exchange: HttpExchange, caller: Caller, session: Session, _path: str, _query: str
    ) -> Reply:
        """Raises RequestRefused or ClientGone."""
        method, headers = exchange.request.method, exchange.request.headers
        if method != "POST":
            raise method_not_allowed(method, "POST")
        require_json_body(headers)
        require_json_accepted(headers)
        # Hashing waits for nothing, so it meets any valid timeout.
        parse_timeout_ms(headers, 0)
        body: bytes = await await_callback_result(partial(exchange.read_body, _BODY_BYTES_MAX))
        if caller.quota_account is not None:
            caller.quota_account.charge(len(body))
        verify_digests(headers, body)
        hashes = caller.key_hasher.hash_all(self._body_reader.decode_keys_to_hash(body))
        response = KeyHashes(hashes=hashes, subject_key_id=caller.subject_service.key_id)
        return self._replies.json_response(encode_json(response), session)
