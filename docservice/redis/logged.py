"""``LoggedDispatcher`` replaces ``Dispatcher`` while the access log is on.

Rules
-----
1. A command on keys gets one line for each key that it has started on, before its reply is sent.
   If it was rejected before that, it gets one line for each key that it names.
2. Such a command reaches documents only through the ``KeyService`` that it is given, and that
   service notes every call. A new command is therefore logged without further code.
3. Of the other commands, only a failed authentication is logged.
"""

from collections.abc import Awaitable, Coroutine
from typing import Any, Final, TypeVar

from docservice.authentication import TooManyTokens, Unauthorized
from docservice.keys import KeyService, UnchangedPutResult
from docservice.outcomes import CreateSuccess, FoundDocument
from docservice.redis.arguments import to_idempotency_key
from docservice.redis.client import Client
from docservice.redis.dispatch import (
    Command,
    CommandOutcome,
    Dispatcher,
    KeyCommand,
    validate_command,
)
from docservice.redis.replies import error_code
from docservice.service import Caller
from kvnode.access_log import Access, Actor, Trail
from kvnode.model.attributes import subjects_in
from kvnode.views.access_log import OK

_Result = TypeVar("_Result", bound=FoundDocument | CreateSuccess | UnchangedPutResult)
_AUTHENTICATION_FAILURES: Final = (Unauthorized.code, TooManyTokens.code)
#: The outcome if the node has stopped during the operation.
_ABANDONED: Final = "abandoned"

# The wrappers pass all arguments on unchanged.
# ruff: noqa: ANN401


class _NotingKeyService(KeyService):
    """Notes every operation of another ``KeyService`` on a trail."""

    def __init__(self, keys: KeyService, trail: Trail) -> None:
        # Without the base class's state, a method that is not wrapped here fails at once.
        self._keys, self._trail, self.id_of_key = keys, trail, keys.id_of_key

    async def get(self, key: str, *arguments: Any, **options: Any) -> FoundDocument:
        return await self._note(key, self._keys.get(key, *arguments, **options))

    async def take(self, key: str, *arguments: Any, **options: Any) -> FoundDocument:
        return await self._note(key, self._keys.take(key, *arguments, **options))

    async def put(
        self, new: Any, *arguments: Any, **options: Any
    ) -> CreateSuccess | UnchangedPutResult:
        return await self._note(new.key, self._keys.put(new, *arguments, **options))

    async def _note(self, key: str, running: Awaitable[_Result]) -> _Result:
        access = Access(self.id_of_key(key), outcome=_ABANDONED)
        self._trail.accesses.append(access)
        try:
            result = await running
        except Exception as error:
            access.outcome = error_code(error)
            raise
        access.subjects, access.outcome = subjects_in(result.stored_document.attributes), OK
        return result


class LoggedDispatcher(Dispatcher):
    """Runs the commands of all connections, and writes them to the access log."""

    def run(self, client: Client, command: Command, arguments: list[bytes]) -> CommandOutcome:
        if isinstance(command, KeyCommand):
            return self._run_on_keys(client, command, arguments)
        started_s = self._now_s()
        try:
            validate_command(client, command, arguments)
            reply = command.run(client, arguments)
        except Exception as error:  # noqa: BLE001 (every exception becomes an error reply)
            if command.name in ("auth", "hello") and error_code(error) in _AUTHENTICATION_FAILURES:
                name, _ = self._service.identify("", error.__context__ or error)
                self._write(Actor("redis", client.address(), name), Trail("auth"), error)
            return self.reject(error, command, self._now_s() - started_s)
        command.latency_histogram.add(self._now_s() - started_s)
        return reply

    def _run_on_keys(
        self, client: Client, command: KeyCommand, arguments: list[bytes]
    ) -> CommandOutcome:
        started_s, trail = self._now_s(), Trail(command.operation)
        try:
            validate_command(client, command, arguments)
            caller = self._service.anonymous_caller or self._authorize_and_charge_quota(
                client, command, arguments
            )
            keys = _NotingKeyService(caller.key_service, trail)
            # The usual GET would pass its read on unfinished.
            run = self._key_commands.get_and_wait if command is self._get else command.run
            running = run(client, keys, arguments)
        except Exception as error:  # noqa: BLE001 (every exception becomes an error reply)
            name, known = self._service.identify(client.token, error)
            actor = Actor("redis", client.address(), name)
            if known is not None:
                actor = _identify(client, known, trail)
                for key in arguments[1 : None if command.takes_many_keys else 2]:
                    trail.add(known.key_service.id_of_key(to_idempotency_key(key)))
            self._write(actor, trail, error)
            return self.reject(error, command, self._now_s() - started_s)
        assert isinstance(running, Coroutine), "only GET does not return a coroutine"
        logging = self._await_and_write(running, _identify(client, caller, trail), trail)
        return self._await_reply(command, logging, caller.quota_account, started_s)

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
        assert self._service.access_log is not None
        outcome = OK if error is None else _ABANDONED
        if isinstance(error, Exception):
            outcome = error_code(error)
        self._service.access_log.write(actor, trail, outcome)


def _identify(client: Client, caller: Caller, trail: Trail) -> Actor:
    """Return who has sent a command, and note the tenant."""
    actor = Actor("redis", client.address())
    if caller.permissions is None:
        return actor
    trail.tenant = caller.permissions.tenant
    return actor.authenticated_as(caller.permissions)
