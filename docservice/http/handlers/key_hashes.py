"""Serves ``POST /keys/hash`` (``docservice.operations.key_hashes``)."""

from docservice.http.handlers.call import Call
from docservice.http.wire.bodies import KeyHashes, encode_json
from docservice.http.wire.replies import Reply


async def hash_keys(call: Call) -> Reply:
    hashes = call.caller.key_hasher.hash_all(call.api.decoder.decode_keys_to_hash(call.body))
    response = KeyHashes(hashes=hashes, subject_key_id=call.caller.subject_service.key_id)
    return call.api.replies.json_response(encode_json(response), call.session)
