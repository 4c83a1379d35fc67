"""Serves the routes under /secrets (``docservice.secrets``).

Tickets and handles are accepted only in a JSON body, because proxies log paths and query strings.
Like a document's create, these requests pass through callbacks, which cost less than a coroutine.
Secrets need no session, so a session token is only passed back.
"""

from binascii import b2a_base64
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

import msgspec
from msgspec.json import Decoder

from docservice.http.bodies import (
    SMALL_CREATE_BODY_BYTES_MAX,
    JsonBodyDecoder,
    create_request_bytes_max,
    decode_base64,
    encode_json,
)
from docservice.http.creates import estimate_create_memory_bytes
from docservice.http.digests import verify_digests
from docservice.http.headers import (
    SESSION_HEADER,
    TTL_HEADER,
    parse_request_nonce,
    parse_session,
    parse_timeout_ms,
    request_log_fields,
    require_json_accepted,
    require_json_body,
    ttl_of_json_create,
)
from docservice.http.inputs import INPUTS
from docservice.http.replies import (
    SECRET_STATUS_ROUTE,
    SECRETS_ROUTE,
    TAKE_SECRET_ROUTE,
    WITHDRAW_SECRET_ROUTE,
    Reply,
    ReplyWriter,
)
from docservice.http.secret_bodies import (
    CreatedSecretResponse,
    CreateSecretRequest,
    SecretStatusRequest,
    SecretStatusResponse,
    TakenSecretResponse,
    TakeSecretRequest,
    WithdrawalResponse,
    WithdrawSecretRequest,
)
from docservice.http.server.messages import ClientGone, HttpExchange, RequestRefused
from docservice.http.times import format_time
from docservice.outcomes import DocumentDeleted
from docservice.secrets import CreatedSecret, NewSecret, SecretRequest, TakenSecret
from docservice.service import Caller, Service
from docservice.session import Session
from docservice.tickets import SecretAddress
from kvnode.access_log import Access
from kvnode.model.attributes import subjects_in
from kvnode.model.repeats import tag_of_take
from kvnode.runtime.ports import Clock
from kvnode.runtime.work import start_and_report
from kvnode.security.tokens import Scope
from kvnode.topology.ids import creation_time_ms

_CREATE_DECODER: Final = Decoder(CreateSecretRequest)
_TAKE_DECODER: Final = Decoder(TakeSecretRequest)
_STATUS_DECODER: Final = Decoder(SecretStatusRequest)
_WITHDRAW_DECODER: Final = Decoder(WithdrawSecretRequest)
_UNIX_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)
#: A callback that receives the response, or None if the client has disconnected.
_OnReply = Callable[[Reply | None], None]


class SecretApi:
    """Serves the POST requests to SECRET_ROUTES, and holds the state that they share."""

    def __init__(
        self,
        service: Service,
        replies: ReplyWriter,
        body_reader: JsonBodyDecoder,
        timeout_ms_max: int,
        clock: Clock,
    ) -> None:
        self.replies: Final = replies
        self.decode: Final = body_reader.decode_flat_object
        self.now_s: Final = clock.monotonic_s
        self._service, self._timeout_ms_max = service, timeout_ms_max
        self._create_bytes_max = create_request_bytes_max(service.documents.content_bytes_max)

    def respond(
        self, exchange: HttpExchange, caller: Caller, route: str, query: str, done: _OnReply
    ) -> None:
        """Serve a request, and pass the response to the callback ``done``."""
        headers, body = exchange.request.headers, exchange.request.body
        call = _SecretCall(self, exchange, caller, route, self.replies.new_request_id(), done)
        is_create = route == SECRETS_ROUTE
        try:
            if SESSION_HEADER in headers:
                call.session = parse_session(headers, self._service.session_tokens)
            self._service.require_scope(caller, Scope.CREATE if is_create else Scope.TAKE)
            INPUTS[route, "POST"].check(headers, query)
            require_json_body(headers)
            require_json_accepted(headers)
            call.timeout_s = parse_timeout_ms(headers, self._timeout_ms_max) / 1000
        except Exception as error:  # noqa: BLE001 (every exception becomes a response)
            call.respond(error)
            return
        if type(body) is bytes and len(body) <= SMALL_CREATE_BODY_BYTES_MAX:
            call.on_body(body)
        else:
            bytes_max = self._create_bytes_max if is_create else SMALL_CREATE_BODY_BYTES_MAX
            exchange.read_body(bytes_max, call.on_body, estimate_create_memory_bytes)


class _SecretCall(msgspec.Struct):
    """The state of one request. The last fields are set while its headers are parsed."""

    api: SecretApi
    exchange: HttpExchange
    caller: Caller
    route: str
    request_id: str
    on_reply: _OnReply
    session: Session | None = None
    timeout_s: float = 0.0

    def on_body(self, body: bytes | Exception) -> None:
        """Decode the complete body, and pass the request to the service."""
        if not isinstance(body, bytes):
            self.respond(body)
            return
        if self.caller.quota_account is not None:
            self.caller.quota_account.charge(len(body))
        try:
            verify_digests(self.exchange.request.headers, body)
            start = _PARSER_BY_ROUTE[self.route](self, body, self.api.now_s() + self.timeout_s)
        except Exception as error:  # noqa: BLE001 (every exception becomes a response)
            self.respond(error)
        else:
            start()

    def parse_create(self, body: bytes, deadline_s: float) -> Callable[[], None]:
        caller, headers = self.caller, self.exchange.request.headers
        given = self.api.decode(_CREATE_DECODER, body)
        ttl_s = given.ttl_seconds or None
        new = NewSecret(
            decode_base64(given.content) if given.encoding else given.content.encode(),
            given.purpose,
            ttl_of_json_create(headers, ttl_s) if TTL_HEADER in headers else ttl_s,
            (given.expires_at - _UNIX_EPOCH) // _MILLISECOND if given.expires_at else None,
            caller.subject_service.hashes_to_store(given.subjects) if given.subjects else (),
        )
        if caller.trail is not None:
            caller.trail.accesses.append(Access(subjects=new.subject_hashes))
        create = caller.document_service.secrets.create
        return partial(create, new, deadline_s, self.log_fields, self.on_created)

    def parse_take(self, body: bytes, deadline_s: float) -> Callable[[], None]:
        given, secrets = self.api.decode(_TAKE_DECODER, body), self.caller.document_service.secrets
        nonce = parse_request_nonce(self.exchange.request.headers)
        ticket = secrets.parse_ticket(given.ticket, given.purpose)
        if self.caller.trail is not None:
            self.caller.trail.add(ticket.address.document_id)
        request = self._erasing_request(deadline_s, tag_of_take(nonce) if nonce else b"")
        return partial(secrets.take, ticket, request, self.on_taken)

    def parse_status(self, body: bytes, deadline_s: float) -> Callable[[], None]:
        secrets = self.caller.document_service.secrets
        match msgspec.structs.astuple(self.api.decode(_STATUS_DECODER, body)):
            case str(handle), msgspec.UNSET | None, msgspec.UNSET | None:
                address = secrets.parse_handle(handle)
            case msgspec.UNSET | None, str(ticket), str(purpose):
                address = secrets.parse_ticket(ticket, purpose).address
            case _:
                detail = "Send either the field 'handle', or the fields 'ticket' and 'purpose'"
                raise RequestRefused("invalid-document", detail)
        if self.caller.trail is not None:
            self.caller.trail.add(address.document_id)
        return partial(start_and_report, self._status(address, deadline_s), self.respond)

    def parse_withdrawal(self, body: bytes, deadline_s: float) -> Callable[[], None]:
        handle = self.api.decode(_WITHDRAW_DECODER, body).handle
        address = self.caller.document_service.secrets.parse_handle(handle)
        if self.caller.trail is not None:
            self.caller.trail.add(address.document_id)
        withdrawing = self._withdraw(address, self._erasing_request(deadline_s))
        return partial(start_and_report, withdrawing, self.respond)

    def _erasing_request(self, deadline_s: float, tag: bytes = b"") -> SecretRequest:
        wait = self.exchange.client_wait(self.timeout_s)
        return SecretRequest(deadline_s, self.log_fields, tag, wait)

    def on_created(self, result: CreatedSecret | Exception) -> None:
        if isinstance(result, Exception):
            self.respond(result)
            return
        if self.caller.trail is not None:
            self.caller.trail.accesses[-1].document_id = result.document_id
        response = CreatedSecretResponse(
            ticket=result.ticket,
            handle=result.handle,
            created_at=format_time(result.created_at_ms),
            expires_at=format_time(result.expires_at_ms),
            home=result.home,
        )
        self.respond(response)

    def on_taken(self, result: TakenSecret | Exception) -> None:
        if isinstance(result, Exception):
            self.respond(result)
            return
        if self.caller.trail is not None:
            self.caller.trail.accesses[-1].subjects = subjects_in(result.attributes)
        try:
            content, is_binary = result.content.decode(), False
        except UnicodeDecodeError:
            content, is_binary = b2a_base64(result.content, newline=False).decode(), True
        response = TakenSecretResponse(
            content=content,
            encoding="base64" if is_binary else msgspec.UNSET,
            created_at=format_time(result.created_at_ms),
            expires_at=format_time(result.expires_at_ms),
        )
        self.respond(response)

    async def _status(self, address: SecretAddress, deadline_s: float) -> msgspec.Struct:
        return SecretStatusResponse(
            status=await self.caller.document_service.secrets.status(address, deadline_s),
            created_at=format_time(creation_time_ms(address.document_id)),
            expires_at=format_time(address.expires_at_ms),
        )

    async def _withdraw(self, address: SecretAddress, request: SecretRequest) -> msgspec.Struct:
        result = await self.caller.document_service.secrets.withdraw(address, request)
        if self.caller.trail is not None and not result.has_won:
            self.caller.trail.accesses[-1].outcome = DocumentDeleted.code
        return WithdrawalResponse(withdrawn=result.has_won, status=result.status)

    def respond(self, result: msgspec.Struct | Exception) -> None:
        """Respond with a JSON body, or with an error."""
        replies, request = self.api.replies, self.exchange.request
        if isinstance(result, ClientGone):
            self.on_reply(None)
            return
        if isinstance(result, Exception):
            reply = replies.error_response(result, request.headers, self.session)
        else:
            status = 201 if self.route == SECRETS_ROUTE else 200
            body = encode_json(result)
            reply = replies.secret_response(status, body, self.session, self.request_id)
        reply.secret_outcome = reply.error_code or _outcome_of(result)
        account = self.caller.quota_account
        self.on_reply(replies.add_cors_and_charge_quota(reply, self.route, request, account))

    def log_fields(self) -> dict[str, str | None]:
        """Return the fields that identify this request in the log."""
        return request_log_fields(self.exchange.request.headers, self.request_id)


def _outcome_of(result: object) -> str:
    """Return what a successful request has done to its secret, or "" if nothing."""
    match result:
        case CreatedSecretResponse():
            return "created"
        case TakenSecretResponse():
            return "taken"
        case WithdrawalResponse(withdrawn=True):
            return "withdrawn"
    return ""


#: Each parser validates the whole request, and returns the function that starts it.
_PARSER_BY_ROUTE: Final = {
    SECRETS_ROUTE: _SecretCall.parse_create,
    TAKE_SECRET_ROUTE: _SecretCall.parse_take,
    SECRET_STATUS_ROUTE: _SecretCall.parse_status,
    WITHDRAW_SECRET_ROUTE: _SecretCall.parse_withdrawal,
}
