"""The table of Redis commands, and the dispatcher that validates, runs and counts them.

Rules
-----
1. Every command on keys is authorized separately, with the connection's bearer token. A token that
   expires or is revoked therefore stops working on open connections too.
2. Each key of a command counts as one request against the tenant's quota. The sizes of the
   arguments and the reply count against the tenant's byte quota.
3. Every exception becomes an error reply. An unexpected one is also logged.
"""

from collections.abc import Callable, Coroutine
from importlib.metadata import version
from typing import Any, Final

import msgspec

from docservice.authentication import TokenMissing
from docservice.operations.keys import KeyService
from docservice.operations.reads import PendingRead
from docservice.quotas import QuotaAccount
from docservice.redis import replies
from docservice.redis.client import NO_TRANSACTIONS_MESSAGE, Client, ClientCommands
from docservice.redis.keyspace import KeyCommands, ReplyOrCoroutine, finish_get
from docservice.redis.logged import CommandLogger
from docservice.redis.metrics import UNKNOWN_COMMAND_LABEL, RedisMetrics
from docservice.redis.parser import ARGUMENTS_MAX
from docservice.redis.prepared_get import PreparedGet
from docservice.service import Caller, Service
from kvnode.admin.metrics.requests import DurationHistogram
from kvnode.errors import drop_tracebacks
from kvnode.runtime.log import Log
from kvnode.runtime.ports import Clock
from kvnode.security.tokens import Scope
from kvnode.topology.settings import ClusterSettings

#: The maximum arity of a variadic command, which only the parser's limit restricts.
_VARIADIC_ARITY_MAX: Final = ARGUMENTS_MAX
_ALLOWED_BEFORE_AUTH: Final = frozenset({"auth", "hello", "quit"})
_ALLOWED_IN_TRANSACTION: Final = frozenset({"exec", "discard", "quit"})
#: For each token scope, the request counter that a command with that scope counts towards.
_COUNTER_NAME_BY_SCOPE: Final = {
    Scope.CREATE: "creates",
    Scope.READ: "reads",
    Scope.DELETE: "deletes",
    Scope.TAKE: "deletes",
}


class ClientCommand(msgspec.Struct, frozen=True):
    """A command that takes no keys."""

    name: str
    #: The valid numbers of arguments, including the name.
    arity: range
    latency_histogram: DurationHistogram
    run: Callable[[Client, list[bytes]], bytes]


class KeyCommand(msgspec.Struct, frozen=True):
    """A Redis command that operates on keys.

    Its first argument is a key. If ``takes_many_keys`` is true, all its arguments are keys, as in
    MGET.
    """

    name: str
    arity: range
    latency_histogram: DurationHistogram
    run: Callable[[Client, KeyService, list[bytes]], ReplyOrCoroutine | PendingRead]
    scope: Scope
    #: The name of the operation in the access log.
    operation: str
    takes_many_keys: bool


Command = ClientCommand | KeyCommand
CommandOutcome = ReplyOrCoroutine | PreparedGet


class Dispatcher:
    """Looks up, authorizes and runs the commands of all connections, and records their metrics."""

    def __init__(
        self,
        service: Service,
        settings: ClusterSettings,
        metrics: RedisMetrics,
        clock: Clock,
        log: Log,
    ) -> None:
        self._service, self._log, self._now_s = service, log, clock.monotonic_s
        self.metrics = metrics
        self.needs_token = service.anonymous_caller is None
        self._clock, access_log = clock, service.access_log
        self._logger = None if access_log is None else CommandLogger(service, access_log)
        self.apply_settings(settings)

    def apply_settings(self, settings: ClusterSettings) -> None:
        """Rebuild the commands. Those in flight finish with the previous settings."""
        service, metrics, clock = self._service, self.metrics, self._clock
        self.content_bytes_max = settings.documents.content_bytes_max
        keys = KeyCommands(settings, clock)
        #: How many commands of one connection may be in flight.
        self.concurrency = keys.concurrency
        commands = [
            *_client_commands(ClientCommands(service, version("stele")), metrics),
            *_key_commands(keys, metrics, is_logged=self._logger is not None),
        ]
        self._commands = {command.name.upper().encode(): command for command in commands}
        self._unknown_command = ClientCommand(
            UNKNOWN_COMMAND_LABEL,
            range(_VARIADIC_ARITY_MAX + 1),
            metrics.create_histogram(UNKNOWN_COMMAND_LABEL),
            _reject_unknown_command,
        )
        self._get = self._commands[b"GET"]

    def find_command(self, name: bytes) -> Command:
        return self._commands.get(name) or self._commands.get(name.upper(), self._unknown_command)

    def run(self, client: Client, command: Command, arguments: list[bytes]) -> CommandOutcome:
        """Run a command, and return its encoded reply or the work that produces the reply.

        Exceptions are never raised; they become error replies.
        """
        started_s, account, logger = self._now_s(), None, self._logger
        try:
            _validate_command(client, command, arguments)
            if isinstance(command, KeyCommand):
                caller = self._service.anonymous_caller or self._authorize_and_charge_quota(
                    client, command, arguments
                )
                account = caller.quota_account
                if logger is None:
                    outcome = command.run(client, caller.key_service, arguments)
                else:
                    outcome = logger.run(client, caller, command.operation, command.run, arguments)
            else:
                outcome = command.run(client, arguments)
        except Exception as error:  # noqa: BLE001 (see rule 3)
            self._log_rejection(client, command, arguments, error)
            return self.reject(error, command, self._now_s() - started_s)
        if isinstance(outcome, PendingRead):
            null = replies.NULL_REPLY_BY_PROTOCOL[client.resp_version]
            get = PreparedGet(outcome, null, account, started_s, self._count_get, self._resume_get)
            return self._resume_get(get) if outcome.unconfirmed is None else get
        if not isinstance(outcome, bytes):
            return self._await_reply(command, outcome, account, started_s)
        if account is not None:
            account.charge(len(outcome))
        command.latency_histogram.add(self._now_s() - started_s)
        return outcome

    def reject(
        self, error: Exception, command: Command | None = None, duration_s: float = 0.0
    ) -> bytes:
        """Count an error and return its reply. ``command`` is None if the input was unparsable."""
        command, code = command or self._unknown_command, replies.error_code(error)
        if code == replies.INTERNAL_ERROR_CODE:
            self._log.error("redis.failed", command=command.name, exc_info=error)
        command.latency_histogram.add_failure(duration_s, code)
        drop_tracebacks(error)
        return replies.error_reply(error)

    def _log_rejection(
        self, client: Client, command: Command, arguments: list[bytes], error: Exception
    ) -> None:
        if self._logger is None:
            return
        if isinstance(command, KeyCommand):
            keys = arguments[1 : None if command.takes_many_keys else 2]
            self._logger.write_rejection(client, command.operation, keys, error)
        else:
            self._logger.write_if_authentication_failed(client, command.name, error)

    def _authorize_and_charge_quota(
        self, client: Client, command: KeyCommand, arguments: list[bytes]
    ) -> Caller:
        caller = self._service.authorize_and_charge_quota(
            client.token, command.scope, client.address
        )
        if caller.quota_account is not None:
            more_keys = len(arguments) - 2 if command.takes_many_keys else 0
            caller.quota_account.charge(sum(map(len, arguments)), requests=more_keys)
        return caller

    def _count_get(self, get: PreparedGet, reply: bytes) -> None:
        if get.quota_account is not None:
            get.quota_account.charge(len(reply))
        self._get.latency_histogram.add(self._now_s() - get.started_s)

    def _resume_get(self, get: PreparedGet) -> Coroutine[Any, Any, bytes]:
        reading = finish_get(get.read, get.missing_reply)
        return self._await_reply(self._get, reading, get.quota_account, get.started_s)

    async def _await_reply(
        self,
        command: Command,
        running: Coroutine[Any, Any, bytes],
        account: QuotaAccount | None,
        started_s: float,
    ) -> bytes:
        try:
            reply = await running
        except Exception as error:  # noqa: BLE001 (see rule 3)
            return self.reject(error, command, self._now_s() - started_s)
        if account is not None:
            account.charge(len(reply))
        command.latency_histogram.add(self._now_s() - started_s)
        return reply


def _validate_command(client: Client, command: Command, arguments: list[bytes]) -> None:
    if len(arguments) not in command.arity:
        raise replies.wrong_arity_error(command.name)
    if not client.is_authenticated and command.name not in _ALLOWED_BEFORE_AUTH:
        raise TokenMissing
    if client.is_in_transaction and command.name not in _ALLOWED_IN_TRANSACTION:
        raise replies.unsupported_feature_error(NO_TRANSACTIONS_MESSAGE)


def _client_commands(commands: ClientCommands, metrics: RedisMetrics) -> list[Command]:
    table = [
        ("auth", 2, _VARIADIC_ARITY_MAX, commands.auth),
        ("client", 2, _VARIADIC_ARITY_MAX, commands.run_client_subcommand),
        ("discard", 1, 1, commands.discard),
        ("echo", 2, 2, commands.echo),
        ("exec", 1, 1, commands.exec),
        ("hello", 1, _VARIADIC_ARITY_MAX, commands.hello),
        ("info", 1, _VARIADIC_ARITY_MAX, commands.info),
        ("multi", 1, 1, commands.multi),
        ("ping", 1, 2, commands.ping),
        ("quit", 1, _VARIADIC_ARITY_MAX, commands.quit),
        ("select", 2, 2, commands.select),
    ]
    return [
        ClientCommand(name, range(arity_min, arity_max + 1), metrics.create_histogram(name), run)
        for name, arity_min, arity_max, run in table
    ]


def _key_commands(
    commands: KeyCommands, metrics: RedisMetrics, *, is_logged: bool
) -> list[Command]:
    def command(
        name: str,
        arity_min: int,
        arity_max: int,
        run: Callable[[Client, KeyService, list[bytes]], ReplyOrCoroutine | PendingRead],
        scope: Scope,
        operation: str,
        *,
        takes_many_keys: bool = False,
    ) -> KeyCommand:
        count = metrics.create_histogram(name, _COUNTER_NAME_BY_SCOPE[scope])
        arity = range(arity_min, arity_max + 1)
        return KeyCommand(name, arity, count, run, scope, operation, takes_many_keys)

    many = _VARIADIC_ARITY_MAX
    # The faster GET passes its read on unfinished, so the access log would not see the result.
    get = commands.get_and_wait if is_logged else commands.get
    return [
        command("get", 2, 2, get, Scope.READ, "read"),
        command("mget", 2, many, commands.mget, Scope.READ, "read", takes_many_keys=True),
        command("exists", 2, many, commands.exists, Scope.READ, "inspect", takes_many_keys=True),
        command("strlen", 2, 2, commands.strlen, Scope.READ, "inspect"),
        command("ttl", 2, 2, commands.ttl, Scope.READ, "inspect"),
        command("pttl", 2, 2, commands.pttl, Scope.READ, "inspect"),
        command("set", 3, many, commands.set, Scope.CREATE, "create"),
        command("setnx", 3, 3, commands.setnx, Scope.CREATE, "create"),
        command("setex", 4, 4, commands.setex, Scope.CREATE, "create"),
        command("psetex", 4, 4, commands.psetex, Scope.CREATE, "create"),
        command("getdel", 2, 2, commands.getdel, Scope.TAKE, "take"),
        command("del", 2, many, commands.delete, Scope.DELETE, "erase", takes_many_keys=True),
        command("unlink", 2, many, commands.delete, Scope.DELETE, "erase", takes_many_keys=True),
    ]


def _reject_unknown_command(_: Client, arguments: list[bytes]) -> bytes:
    raise replies.unsupported_feature_error(
        f"unknown command {replies.quote_argument(arguments[0])}: Stele supports only a "
        "write-once subset of Redis, in which a key is set once, read and deleted, and neither its "
        "value nor its TTL can change"
    )
