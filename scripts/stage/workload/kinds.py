"""The kinds of request: how each is sent, what it promises, and what its responses mean.

To add a kind, add a row to KINDS. The clients then mix it with the other kinds of the same effect,
the checker judges it by its effect and its quorum, and the report counts it.
"""

import asyncio
import json
import time
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from docservice import client
from scripts.stage.workload.connections import (
    Connections,
    NoResponse,
    NotSent,
    RedisError,
    Response,
)
from scripts.stage.workload.history import Document, Effect, Quorum, Result, Secret
from scripts.stage.workload.target import Needs, Target

MEDIA_TYPES: Final = ("image/png", "application/x-stage")
_JSON: Final = {"Content-Type": "application/json"}
#: The statuses with which a cluster may respond during a fault.
_FAULT_STATUSES: Final = frozenset({408, 429, 502, 503, 504, 507})
_RESULTS_BY_CODE: Final = {
    "not-found": Result.NOT_FOUND,
    "deleted": Result.GONE,
    "ticket-expired": Result.GONE,
    "key-reused": Result.KEY_IN_USE,
    "object-conflict": Result.KEY_IN_USE,
    "precondition-failed": Result.KEY_IN_USE,
}
_RESULTS_BY_STATUS: Final = {
    "waiting": Result.OK,
    **dict.fromkeys(("taken", "withdrawn", "expired"), Result.GONE),
    "unknown": Result.NO_VALUE,
}
_PURPOSE: Final = "stage"
#: How long an erasure of a subject is polled, and how often.
_ERASURE_PATIENCE_S: Final = 10.0
_ERASURE_POLL_S: Final = 0.2


class Content(msgspec.Struct, frozen=True):
    """What a create stores. The erasure of a subject has nothing but that subject."""

    data: bytes = b""
    media_type: str = ""
    ttl_s: int | None = None
    subjects: tuple[str, ...] = ()


class Call(NamedTuple):
    """The arguments of a request for one document. Only a create has content."""

    document: Document
    content: Content = Content()


class Reply(NamedTuple):
    """What a response says about one document. The fields are those of ``Operation``."""

    result: Result
    data: bytes | None = None
    media_type: str | None = None
    id: str = ""
    region: str = ""
    detail: str = ""
    status: str = ""
    secret: Secret | None = None
    has_single_copy: bool = False


#: Sends one request, and returns a reply for each call. May raise NotSent or NoResponse.
Send = Callable[[Connections, Sequence[Call]], Awaitable[list[Reply]]]


class Kind(msgspec.Struct, frozen=True):
    """A kind of request."""

    name: str
    effect: Effect
    send: Send
    quorum: Quorum = Quorum.WEAK
    needs: Needs = Needs()
    #: Whether the request names its document by key. A keyed create must be elected by a majority.
    by_key: bool = False
    #: Whether the Python client retries the request, so that it survives the loss of a node.
    is_retried: bool = False
    #: Whether it is a create over ``/objects`` or Redis, which may reuse its key.
    is_put: bool = False
    #: Whether a create fails even if its key already has the same content.
    is_exclusive: bool = False
    is_withdrawal: bool = False
    #: The quorum that it must match at the safe level. None if it names a level, or has none.
    safe_quorum: Quorum | None = None
    #: Whether the Python client sends it, which does not report the region that has served it.
    uses_client: bool = False

    def may_fail_over(self, target: Target) -> bool:
        return self.uses_client and len(target.http) > 1

    def is_safe_on(self, target: Target) -> bool:
        """Return whether the request has the safe level, in a region that is known."""
        names_level = self.uses_client and target.consistency is not None
        is_default = self.safe_quorum is not None and not names_level
        return is_default and target.has_safe_level and not self.may_fail_over(target)

    def quorum_on(self, target: Target) -> Quorum:
        return self.safe_quorum if self.safe_quorum and self.is_safe_on(target) else self.quorum

    def can_address(self, document: Document) -> bool:
        if self.needs.subjects:
            return False
        if self.needs.secrets or document.secret:
            return self.needs.secrets and document.secret is not None
        if self.effect is Effect.CREATE:
            return self.by_key == document.has_key
        return document.has_key if self.by_key else bool(document.id)

    @property
    def can_send_subjects(self) -> bool:
        """Whether it creates a document over plain HTTP."""
        is_other = self.needs.redis or self.needs.secrets or self.is_retried
        return self.effect is Effect.CREATE and not is_other


class Trait(NamedTuple):
    """A property that requests of many kinds can have. The report counts it like a kind."""

    name: str
    needs: Needs = Needs()


def _single(send: Callable[..., Awaitable[Reply]], *arguments: object, **options: object) -> Send:
    """Adapt a function that handles one call, and bind its leading arguments."""

    async def send_single(connections: Connections, calls: Sequence[Call]) -> list[Reply]:
        (call,) = calls
        return [await send(*arguments, connections, call, **options)]

    return send_single


def _failure(status: int, code: str, outcome: str, detail: str) -> Reply:
    if code in _RESULTS_BY_CODE:
        return Reply(_RESULTS_BY_CODE[code])
    result = Result.NOT_APPLIED if outcome == "not_applied" else Result.UNKNOWN
    return Reply(result if status in _FAULT_STATUSES else Result.UNEXPECTED, detail=detail)


# Plain HTTP ---------------------------------------------------------------------------------------


def _http_reply(response: Response, data: bytes | None = None, media_type: str = "") -> Reply:
    status, headers = response.status, response.headers
    if status < 300:
        location = headers.get("Content-Location") or headers.get("Location", "")
        found = location.removeprefix("/documents/") if location.startswith("/documents/") else ""
        reply = Reply(Result.OK, data, None if data is None else media_type, found)
    else:
        is_problem = headers.get("Content-Type", "").startswith("application/problem+json")
        problem = json.loads(response.body) if is_problem else {}
        detail = f"{status} {problem.get('detail', response.body[:200])}"
        reply = _failure(status, problem.get("code", ""), problem.get("outcome", ""), detail)
    has_single_copy = "Stele-Single-Copy" in headers
    return reply._replace(region=headers.get("Stele-Region", ""), has_single_copy=has_single_copy)


def _json_fields(content: Content) -> dict[str, Any]:
    fields = dict[str, Any]()
    if content.data.isascii():
        fields["content"] = content.data.decode()
    else:
        fields |= {"content": b64encode(content.data).decode(), "encoding": "base64"}
    if content.media_type:
        fields["attributes"] = {"media_type": content.media_type}
    if content.ttl_s:
        fields["ttl_seconds"] = content.ttl_s
    if content.subjects:
        fields["subjects"] = content.subjects
    return fields


def _data_in(found: dict[str, Any]) -> bytes:
    content: str = found["content"]
    return b64decode(content) if found.get("encoding") else content.encode()


async def _post(query: str, connections: Connections, call: Call) -> Reply:
    key = {"Idempotency-Key": call.document.name} if call.document.has_key else {}
    body = json.dumps(_json_fields(call.content)).encode()
    return _http_reply(await connections.http("POST", f"/documents?{query}", body, _JSON | key))


async def _documents(request: str, connections: Connections, call: Call) -> Reply:
    """Send a request without a body. ``request`` is a method and a path with {id} or {key}."""
    method, path = request.format(id=call.document.id, key=call.document.name).split()
    response = await connections.http(method, path)
    if response.status != 200:
        return _http_reply(response)
    found = json.loads(response.body)
    return _http_reply(response, _data_in(found), found.get("attributes", {}).get("media_type", ""))


async def _put_object(headers: dict[str, str], connections: Connections, call: Call) -> Reply:
    content = call.content
    headers = headers | {"Stele-TTL": str(content.ttl_s or 0)}
    if content.media_type:
        headers["Content-Type"] = content.media_type
    if content.subjects:
        headers["Stele-Subject"] = ", ".join(content.subjects)
    path = f"/objects/{call.document.name}"
    return _http_reply(await connections.http("PUT", path, content.data, headers))


async def _object(method: str, connections: Connections, call: Call) -> Reply:
    response = await connections.http(method, f"/objects/{call.document.name}")
    # An object without a media type is served with a default type.
    media_type = response.headers.get("Content-Type", "")
    data = response.body if response.status == 200 else None
    reply = _http_reply(response, data, media_type if media_type in MEDIA_TYPES else "")
    return reply._replace(result=Result.NO_VALUE) if reply.result is Result.NOT_FOUND else reply


async def _erase_subject(
    connections: Connections, calls: Sequence[Call], *, waits_for_all: bool
) -> list[Reply]:
    """Erase the subject of some documents, and poll until enough nodes have dropped them.

    A fault may destroy one disk, so an erasure that only one node knows has an unknown outcome.
    """
    body = json.dumps({"subject": calls[0].content.subjects[0]}).encode()
    response = await connections.http("POST", "/subjects/erase", body, _JSON)
    if response.status != 202:
        return [_http_reply(response)] * len(calls)
    path, deadline_s = response.headers["Location"], time.monotonic() + _ERASURE_PATIENCE_S
    while time.monotonic() < deadline_s:
        if response.status < 300:
            state = json.loads(response.body)
            if state["nodes_pending_drop"] <= (0 if waits_for_all else state["nodes"] - 2):
                return [Reply(Result.OK)] * len(calls)
        await asyncio.sleep(_ERASURE_POLL_S)
        with suppress(NotSent, NoResponse):
            response = await connections.http("GET", path)
    return [Reply(Result.UNKNOWN, detail="too few nodes have dropped the documents")] * len(calls)


# The Redis protocol -------------------------------------------------------------------------------


async def _redis(command: str, connections: Connections, call: Call, *, nx: bool = False) -> Reply:
    content, words = call.content, list[str | bytes]((command, call.document.name))
    if command == "SET":
        words += [content.data, *["NX"] * nx]
        words += ["EX", str(content.ttl_s)] if content.ttl_s else []
    try:
        reply = await connections.redis(*words)
    except RedisError as error:
        return Reply(_result_of_redis_error(str(error)), detail=str(error))
    if reply in (None, 0):
        return Reply(Result.KEY_IN_USE if nx else Result.NO_VALUE)
    return Reply(Result.OK, reply if isinstance(reply, bytes) else None)


def _result_of_redis_error(message: str) -> Result:
    if message.startswith(("TRYAGAIN", "OOM")):
        return Result.NOT_APPLIED
    if message.startswith("ERR outcome unknown"):
        return Result.UNKNOWN
    return Result.KEY_IN_USE if "write-once" in message else Result.UNEXPECTED


# The Python client --------------------------------------------------------------------------------


def _client_reply(found: object) -> Reply:
    match found:
        case client.Document():
            return Reply(Result.OK, found.data, found.media_type or "", found.id)
        case client.CreatedDocument():
            return Reply(Result.OK, id=found.id)
        case client.SteleError():
            # An error without a problem is a connection that failed.
            problem = getattr(found, "problem", None)
            status, code = (problem.status, problem.code) if problem else (503, "")
            return _failure(status, code, found.outcome, f"{type(found).__name__}: {found}")
        case _:
            return Reply(Result.OK)


async def _client(method: str, connections: Connections, call: Call) -> Reply:
    """Call the client's method of this name, with the content or the id as its argument."""
    content, options = call.content, dict[str, object]()
    argument = content.data if method == "create" else call.document.id
    if method == "create":
        options = {"ttl_seconds": content.ttl_s, "media_type": content.media_type or None}
    if content.subjects:
        options["subjects"] = content.subjects
    try:
        return _client_reply(await getattr(connections.client, method)(argument, **options))
    except client.SteleError as error:
        return _client_reply(error)


async def _create_many(connections: Connections, calls: Sequence[Call]) -> list[Reply]:
    documents = [
        client.NewDocument(content.data, content.ttl_s, media_type=content.media_type or None)
        for _, content in calls
    ]
    return [*map(_client_reply, await connections.client.create_many(documents))]


async def _delete_many(connections: Connections, calls: Sequence[Call]) -> list[Reply]:
    ids = [call.document.id for call in calls]
    return [*map(_client_reply, await connections.client.delete_many(ids))]


async def _get_many(
    how: client.How | None, connections: Connections, calls: Sequence[Call]
) -> list[Reply]:
    """Read each document by its id if that is known, and otherwise by its key."""
    documents, get_many = [call.document for call in calls], connections.client.get_many
    ids = [document.id for document in documents]
    keys = [document.name for document in documents if not document.id]
    by_id = iter(await get_many([*filter(None, ids)], how=how))
    by_key = iter(await get_many(keys=keys, how=how))
    return [_client_reply(next(by_id if known else by_key)) for known in ids]


# Secrets ------------------------------------------------------------------------------------------


def _secret_of(call: Call) -> Secret:
    assert call.document.secret is not None
    return call.document.secret


def _status_reply(status: str) -> Reply:
    return Reply(_RESULTS_BY_STATUS.get(status, Result.UNEXPECTED), status=status)


async def _create_secret(connections: Connections, call: Call) -> Reply:
    body = json.dumps(_json_fields(call.content) | {"purpose": _PURPOSE}).encode()
    response = await connections.http("POST", "/secrets", body, _JSON)
    if response.status != 201:
        return _http_reply(response)
    made = json.loads(response.body)
    return Reply(Result.OK, region=made["home"], secret=Secret(made["ticket"], made["handle"]))


async def _secrets(action: str, connections: Connections, call: Call, *, by_ticket: bool) -> Reply:
    """Take, query or withdraw a secret."""
    secret = _secret_of(call)
    sent = (
        {"ticket": secret.ticket, "purpose": _PURPOSE} if by_ticket else {"handle": secret.handle}
    )
    body = json.dumps(sent).encode()
    response = await connections.http("POST", f"/secrets/{action}", body, _JSON)
    if response.status != 200:
        return _http_reply(response)
    found = json.loads(response.body)
    if action == "withdraw":
        return Reply(Result.OK if found["withdrawn"] else Result.GONE, status=found["status"])
    return Reply(Result.OK, _data_in(found)) if action == "take" else _status_reply(found["status"])


async def _client_secrets(effect: Effect, connections: Connections, call: Call) -> Reply:
    """Create, take or query a secret. The client's withdrawal retries, so two may report a win."""
    secrets, secret, content = connections.client.secrets, _secret_of(call), call.content
    try:
        if effect is Effect.READ:
            return _status_reply(await secrets.status(secret.handle))
        if effect is Effect.TAKE:
            return Reply(Result.OK, (await secrets.take(secret.ticket, purpose=_PURPOSE)).data)
        made = await secrets.create(
            content.data, purpose=_PURPOSE, ttl_seconds=content.ttl_s, subjects=content.subjects
        )
    except client.SteleError as error:
        return _client_reply(error)
    return Reply(Result.OK, region=made.home, secret=Secret(made.ticket, made.handle))


# The table ----------------------------------------------------------------------------------------

_CREATE, _READ, _DELETE, _ERASE, _TAKE = Effect
_WEAK, _REGION, _EVERY_REGION = Quorum
_QUORUM: Final = "consistency=quorum&sloppy=false"
_EACH_QUORUM: Final = "consistency=each_quorum&sloppy=false"
_REDIS: Final = Needs(redis=True)
_SUBJECTS: Final = Needs(subjects=True)
_keyed = partial(Kind, by_key=True)
_retried = partial(Kind, is_retried=True, uses_client=True)
_safe = partial(Kind, safe_quorum=_REGION, needs=Needs(safe_level=True))
_put = partial(Kind, by_key=True, is_put=True)
# Every request about a secret reaches a majority in its home, whichever region serves it.
_secret = partial(Kind, quorum=_EVERY_REGION, needs=Needs(secrets=True))
_CREATE_ONLY_PUT: Final = _single(_put_object, {"If-None-Match": "*"})


def _http(request: str) -> Send:
    return _single(_documents, request)


# A kind has a name in this module only if other code sends that very kind.
CLIENT_CREATE: Final = _retried("client create", _CREATE, _single(_client, "create"))
CLIENT_GET: Final = _retried("client get", _READ, _single(_client, "get"), safe_quorum=_REGION)
CLIENT_DELETE: Final = _retried(
    "client delete", _DELETE, _single(_client, "delete"), safe_quorum=_REGION
)
BULK_CREATE: Final = _retried("bulk create", _CREATE, _create_many)
BULK_GET: Final = _retried("bulk get", _READ, partial(_get_many, None), safe_quorum=_REGION)
BULK_DELETE: Final = _retried("bulk delete", _DELETE, _delete_many, safe_quorum=_REGION)
#: Only for the final reads, because it fails while any replica is down.
BULK_GET_ALL: Final = Kind("bulk get, all", _READ, partial(_get_many, client.How("all")), _REGION)
POST: Final = Kind("POST, each_quorum", _CREATE, _single(_post, _EACH_QUORUM), _EVERY_REGION)
POST_WITH_KEY: Final = _keyed(
    "POST with key, each_quorum", _CREATE, _single(_post, _EACH_QUORUM), _EVERY_REGION
)
PUT: Final = _put("PUT /objects", _CREATE, _single(_put_object, {}), safe_quorum=_EVERY_REGION)
SET_NX: Final = _put(
    "Redis SET NX", _CREATE, _single(_redis, "SET", nx=True), _EVERY_REGION, _REDIS,
    is_exclusive=True,
)  # fmt: skip
GET_BY_ID: Final = Kind("GET by id", _READ, _http("GET /documents/{id}"), safe_quorum=_REGION)
GET_AT_ONE: Final = Kind("GET by id, one", _READ, _http("GET /documents/{id}?consistency=one"))
GET_BY_KEY: Final = _keyed(
    "GET by key, each_quorum", _READ, _http(f"GET /documents?key={{key}}&{_EACH_QUORUM}"),
    _EVERY_REGION,
)  # fmt: skip
ERASE_BY_ID: Final = Kind(
    "erase by id, quorum", _ERASE, _http(f"DELETE /documents/{{id}}?erase=true&{_QUORUM}"),
    _REGION,
)  # fmt: skip
TAKE_BY_ID: Final = Kind("take by id", _TAKE, _http("POST /documents/{id}/take"), _EVERY_REGION)
TAKE_BY_KEY: Final = _keyed(
    "take by key", _TAKE, _http("POST /documents/take?key={key}"), _EVERY_REGION
)
CREATE_SECRET: Final = _secret("create a secret", _CREATE, _single(_create_secret))
TAKE_SECRET: Final = _secret("take a secret", _TAKE, _single(_secrets, "take", by_ticket=True))
SECRET_STATUS: Final = _secret(
    "status by handle", _READ, _single(_secrets, "status", by_ticket=False)
)
SUBJECT_ERASURES: Final = (
    Kind(
        "erase a subject", _ERASE, partial(_erase_subject, waits_for_all=False), _WEAK, _SUBJECTS
    ),
    Kind(
        "erase a subject, all nodes", _ERASE, partial(_erase_subject, waits_for_all=True),
        _EVERY_REGION, _SUBJECTS,
    ),
)  # fmt: skip

# fmt: off
KINDS: Final = (
    CLIENT_CREATE,
    BULK_CREATE,
    _safe("POST", _CREATE, _single(_post, "")),
    POST,
    _safe("POST with key", _CREATE, _single(_post, ""), by_key=True),
    _keyed("POST with key, quorum", _CREATE, _single(_post, _QUORUM), _REGION),
    POST_WITH_KEY,
    PUT,
    _put("PUT /objects, If-None-Match", _CREATE, _CREATE_ONLY_PUT, is_exclusive=True,
         safe_quorum=_EVERY_REGION),
    _put("create-only PUT, any region", _CREATE, _CREATE_ONLY_PUT, _EVERY_REGION,
         is_exclusive=True),
    _put("Redis SET", _CREATE, _single(_redis, "SET"), _EVERY_REGION, _REDIS),
    SET_NX,

    CLIENT_GET,
    BULK_GET,
    GET_BY_ID,
    GET_AT_ONE,
    _safe("GET by key", _READ, _http("GET /documents?key={key}"), by_key=True),
    Kind("GET by id, quorum", _READ, _http(f"GET /documents/{{id}}?{_QUORUM}"), _REGION),
    _keyed("GET by key, quorum", _READ, _http(f"GET /documents?key={{key}}&{_QUORUM}"), _REGION),
    GET_BY_KEY,
    _keyed("GET /objects", _READ, _single(_object, "GET"), safe_quorum=_REGION),
    _keyed("Redis GET", _READ, _single(_redis, "GET"), _REGION, _REDIS),

    CLIENT_DELETE,
    BULK_DELETE,
    _keyed("DELETE by key, quorum", _DELETE, _http(f"DELETE /documents?key={{key}}&{_QUORUM}"),
           _REGION),
    _keyed("DELETE /objects", _DELETE, _single(_object, "DELETE"), safe_quorum=_REGION),
    _safe("DELETE by id", _DELETE, _http("DELETE /documents/{id}")),
    _safe("erase by id", _ERASE, _http("DELETE /documents/{id}?erase=true")),
    ERASE_BY_ID,
    _keyed("erase by key, each_quorum", _ERASE,
           _http(f"DELETE /documents?key={{key}}&erase=true&{_EACH_QUORUM}"),
           _EVERY_REGION),
    *SUBJECT_ERASURES,

    Kind("client take", _TAKE, _single(_client, "take"), _EVERY_REGION, uses_client=True),
    TAKE_BY_ID,
    TAKE_BY_KEY,
    _keyed("Redis GETDEL", _TAKE, _single(_redis, "GETDEL"), _EVERY_REGION, _REDIS),
    _keyed("Redis DEL", _TAKE, _single(_redis, "DEL"), _EVERY_REGION, _REDIS),

    CREATE_SECRET,
    _secret("client create of a secret", _CREATE, _single(_client_secrets, _CREATE)),
    SECRET_STATUS,
    _secret("status by ticket", _READ, _single(_secrets, "status", by_ticket=True)),
    _secret("client status", _READ, _single(_client_secrets, _READ)),
    TAKE_SECRET,
    _secret("client take of a secret", _TAKE, _single(_client_secrets, _TAKE)),
    _secret("withdraw a secret", _TAKE, _single(_secrets, "withdraw", by_ticket=False),
            is_withdrawal=True),
)
# fmt: on

TTL: Final = Trait("with a TTL")
BINARY: Final = Trait("with binary content")
MEDIA_TYPE: Final = Trait("with a media type")
SUBJECTS: Final = Trait("with subjects", _SUBJECTS)
IN_SESSION: Final = Trait("in a session")
OTHER_REGION: Final = Trait("from another region", Needs(regions=2))
OTHER_TENANT: Final = Trait("from another tenant", Needs(tenants=2))
RACING: Final = Trait("in a race")
TRAITS: Final = (TTL, BINARY, MEDIA_TYPE, SUBJECTS, IN_SESSION, OTHER_REGION, OTHER_TENANT, RACING)


def expected_of(target: Target) -> list[str]:
    """Return the names of the kinds and traits that a target can serve."""
    return [entry.name for entry in (*KINDS, *TRAITS) if not entry.needs.unmet_by(target)]
