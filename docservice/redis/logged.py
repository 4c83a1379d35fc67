"""Turns Redis commands into lines of the access log.

Rules
-----
1. A command on keys gets one line for each key that it has started on, before its reply is sent.
   If it was rejected before that, it gets one line for each key that it names.
2. Such a command reaches documents only through the ``KeyService`` that it is given, and that
   service notes every call. A new command is therefore logged without further code.
3. Of the other commands, only a failed authentication is logged.
"""

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from docservice.authentication import TooManyTokens, Unauthorized
from docservice.operations.keys import KeyService, UnchangedPutResult
from docservice.outcomes import CreateSuccess, FoundDocument
from docservice.redis.arguments import to_idempotency_key
from docservice.redis.client import Client
from docservice.redis.replies import error_code
from docservice.service import Caller, Service
from kvnode.access_log import Access, AccessLog, Actor, Trail
from kvnode.model.attributes import subjects_in
from kvnode.views.access_log import OK

_AUTHENTICATION_FAILURES: Final = (Unauthorized.code, TooManyTokens.code)
#: The outcome if the node has stopped during the operation.
_ABANDONED: Final = "abandoned"

# The wrappers pass all arguments on unchanged.
# ruff: noqa: ANN401


class _NotingKeyService(KeyService):
    """Notes every operation of another ``KeyService`` for the access log."""

    def __init__(self, keys: KeyService) -> None:
        # Without the base class's state, a method that is not wrapped here fails at once.
        self._keys, self.id_of_key = keys, keys.id_of_key
        self.accesses: list[Access] = []

    async def get(self, key: str, *arguments: Any, **options: Any) -> FoundDocument:
        return await self._note(key, self._keys.get(key, *arguments, **options))

    async def take(self, key: str, *arguments: Any, **options: Any) -> FoundDocument:
        return await self._note(key, self._keys.take(key, *arguments, **options))

    async def put(
        self, new: Any, *arguments: Any, **options: Any
    ) -> CreateSuccess | UnchangedPutResult:
        return await self._note(new.key, self._keys.put(new, *arguments, **options))

    async def _note[Result: FoundDocument | CreateSuccess | UnchangedPutResult](
        self, key: str, running: Awaitable[Result]
    ) -> Result:
        access = Access(self.id_of_key(key), outcome=_ABANDONED)
        self.accesses.append(access)
        try:
            result = await running
        except Exception as error:
            access.outcome = error_code(error)
            raise
        access.subjects, access.outcome = subjects_in(result.stored_document.attributes), OK
        return result


class CommandLogger:
    """Writes the commands of all connections to the access log."""

    def __init__(self, service: Service, log: AccessLog) -> None:
        self._service, self._log = service, log

    def write_if_authentication_failed(self, client: Client, name: str, error: Exception) -> None:
        """Handle the error of a command that takes no keys (rule 3)."""
        if name in ("auth", "hello") and error_code(error) in _AUTHENTICATION_FAILURES:
            token_name, _ = self._service.identify("", error.__context__ or error)
            self._write(Actor("redis", client.address(), token_name), Trail("auth"), error)

    def write_rejection(
        self, client: Client, operation: str, keys: list[bytes], error: Exception
    ) -> None:
        """Log a command that was rejected before it had started on any of its keys."""
        token_name, caller = self._service.identify(client.token, error)
        actor, trail = Actor("redis", client.address(), token_name), Trail(operation)
        if caller is not None:
            actor = _identify(client, caller, trail)
            for key in keys:
                trail.add(caller.key_service.id_of_key(to_idempotency_key(key)))
        self._write(actor, trail, error)

    def run(
        self,
        client: Client,
        caller: Caller,
        operation: str,
        handler: Callable[[Client, KeyService, list[bytes]], object],
        arguments: list[bytes],
    ) -> Coroutine[Any, Any, bytes]:
        """Start a command on keys, and return a coroutine that finishes and logs it."""
        keys = _NotingKeyService(caller.key_service)
        running, trail = handler(client, keys, arguments), Trail(operation, accesses=keys.accesses)
        assert isinstance(running, Coroutine), "only GET does not return a coroutine"
        return self._await_and_write(running, _identify(client, caller, trail), trail)

    async def _await_and_write(
        self, running: Awaitable[bytes], actor: Actor, trail: Trail
    ) -> bytes:
        try:
            reply = await running
        except BaseException as error:
            self._write(actor, trail, error)
            raise
        self._write(actor, trail, None)
        return reply

    def _write(self, actor: Actor, trail: Trail, error: BaseException | None) -> None:
        outcome = OK if error is None else _ABANDONED
        if isinstance(error, Exception):
            outcome = error_code(error)
        self._log.write(actor, trail, outcome)


def _identify(client: Client, caller: Caller, trail: Trail) -> Actor:
    """Return who has sent a command, and note the tenant."""
    actor = Actor("redis", client.address())
    if caller.permissions is None:
        return actor
    trail.tenant = caller.permissions.tenant
    return actor.authenticated_as(caller.permissions)
