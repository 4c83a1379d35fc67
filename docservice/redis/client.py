"""The state of a Redis connection, and the commands that take no keys."""

import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import msgspec

from docservice.authentication import TokenMissing, Unauthorized
from docservice.quotas import QuotaExceeded
from docservice.redis import replies
from docservice.redis.arguments import parse_integer, require_integer
from docservice.redis.replies import (
    NULL_REPLY_BY_PROTOCOL,
    OK,
    CommandError,
    bulk_string,
    invalid_command_error,
    quote_argument,
    unsupported_feature_error,
)
from docservice.service import Service
from kvnode.runtime.waits import ClientWait
from kvnode.runtime.work import next_iteration

#: The release of Redis whose replies the supported commands follow. Clients choose commands by it.
REDIS_VERSION: Final = b"7.0.0"
#: The limit on a command before authentication, and on a client's token and name.
UNAUTHENTICATED_COMMAND_BYTES_MAX: Final = 24 * 1024
_CLIENT_NAME_PATTERN: Final = re.compile(rb"[!-~]*")
_ALL_INFO_SECTIONS: Final = frozenset({b"all", b"default", b"everything"})
NO_TRANSACTIONS_MESSAGE: Final = (
    "Stele does not support transactions, so MULTI and all commands up to EXEC or DISCARD are "
    "rejected; use a pipeline without a transaction"
)


class Client(msgspec.Struct, eq=False):
    """The state of one Redis connection, which commands can read and change."""

    id: int
    #: Returns the client's IP address.
    address: Callable[[], str]
    #: Reserves memory until the running command has replied. Returns False if there is none.
    reserve_memory: Callable[[int], bool]
    #: Returns the wait for the command that is being started, given its timeout, and whether the
    #: client may half-close (``kvnode.capacity.sockets``).
    new_wait: Callable[[float, bool], ClientWait]
    is_authenticated: bool
    #: The bearer token that the client sent as its password.
    token: str = ""
    name: bytes = b""
    #: The RESP version, 2 or 3, which HELLO selects.
    resp_version: int = 2
    #: Whether the client has sent MULTI, which is always rejected. Clients send a transaction's
    #: commands without waiting for that reply. Those commands must then be rejected too, or they
    #: would take effect one by one.
    is_in_transaction: bool = False
    has_quit: bool = False
    #: Waits until a command may read its next large value (``kvnode.capacity.scheduler``).
    next_turn: Callable[[], Awaitable[None]] = next_iteration


class ClientCommands:
    """The Redis commands that take no keys. Each public method is named after its command."""

    def __init__(self, service: Service, release: str) -> None:
        self._service = service
        self._info_sections = {
            b"Server": {
                b"redis_version": REDIS_VERSION,
                b"redis_mode": b"standalone",
                b"server_name": b"stele",
                b"stele_version": release.encode(),
            },
            b"Persistence": {b"loading": b"0"},
            b"Replication": {b"role": b"master"},
            b"Cluster": {b"cluster_enabled": b"0"},
        }

    def auth(self, client: Client, arguments: list[bytes]) -> bytes:
        if len(arguments) > 3:
            raise invalid_command_error("syntax error")
        if len(arguments) == 2 and self._service.anonymous_caller is not None:
            raise invalid_command_error(
                "AUTH <password> called without any password configured for the default user. "
                "This cluster is not secure and needs no token."
            )
        self._authenticate(client, arguments[-1])
        return OK

    def hello(self, client: Client, arguments: list[bytes]) -> bytes:
        protocol = parse_integer(arguments[1]) if len(arguments) > 1 else client.resp_version
        if protocol is None:
            raise invalid_command_error("Protocol version is not an integer or out of range")
        if protocol not in NULL_REPLY_BY_PROTOCOL:
            raise CommandError("unsupported", "NOPROTO unsupported protocol version")
        options, password, name = arguments[2:], None, client.name
        while options:
            if options[0].upper() == b"AUTH" and len(options) >= 3:
                password, options = options[2], options[3:]
            elif options[0].upper() == b"SETNAME" and len(options) >= 2:
                name, options = _validate_client_name(options[1]), options[2:]
            else:
                raise invalid_command_error(
                    "Syntax error in HELLO option; the supported options are AUTH and SETNAME"
                )
        if password is not None:
            self._authenticate(client, password)
        if not client.is_authenticated:
            raise TokenMissing
        client.resp_version, client.name = protocol, name
        properties = {
            b"server": bulk_string(b"stele"),
            b"version": bulk_string(REDIS_VERSION),
            b"proto": replies.integer_reply(protocol),
            b"id": replies.integer_reply(client.id),
            b"mode": bulk_string(b"standalone"),
            b"role": bulk_string(b"master"),
            b"modules": replies.array_reply([]),
        }
        return replies.map_reply(properties, protocol)

    def _authenticate(self, client: Client, password: bytes) -> None:
        """Authenticate a connection, using the Redis password as a Stele bearer token."""
        if len(password) > UNAUTHENTICATED_COMMAND_BYTES_MAX:
            raise CommandError(Unauthorized.code, "WRONGPASS The password is not a Stele token.")
        token = password.decode(errors="replace").strip()
        try:
            # Exceeding the quota implies a valid token. The quota will reject the next command.
            with suppress(QuotaExceeded):
                self._service.authorize_and_charge_quota(token, None, client.address)
        except Unauthorized as error:
            message = f"WRONGPASS {error} Use a Stele token as the password."
            raise CommandError(error.code, message) from None
        client.token, client.is_authenticated = token, True

    def run_client_subcommand(self, client: Client, arguments: list[bytes]) -> bytes:
        match [arguments[1].lower(), *arguments[2:]]:
            case [b"id"]:
                return replies.integer_reply(client.id)
            case [b"getname"]:
                return (
                    bulk_string(client.name)
                    if client.name
                    else NULL_REPLY_BY_PROTOCOL[client.resp_version]
                )
            case [b"setname", name]:
                client.name = _validate_client_name(name)
                return OK
            case [b"setinfo", attribute, _]:
                if attribute.lower() not in (b"lib-name", b"lib-ver"):
                    raise invalid_command_error(f"Unrecognized option {quote_argument(attribute)}")
                return OK
            case [b"id" | b"getname" | b"setname" | b"setinfo" as subcommand, *_]:
                raise replies.wrong_arity_error(f"client|{subcommand.decode()}")
        raise unsupported_feature_error(
            f"unknown subcommand {quote_argument(arguments[1])}. Stele supports CLIENT ID, "
            "GETNAME, SETNAME and SETINFO."
        )

    def info(self, client: Client, arguments: list[bytes]) -> bytes:
        wanted = {argument.lower() for argument in arguments[1:]}
        sections = [
            b"# %b\r\n" % name + b"".join(b"%b:%b\r\n" % field for field in fields.items())
            for name, fields in self._info_sections.items()
            if not wanted or wanted & _ALL_INFO_SECTIONS or name.lower() in wanted
        ]
        return replies.verbatim_string(b"\r\n".join(sections), client.resp_version)

    def ping(self, _: Client, arguments: list[bytes]) -> bytes:
        return bulk_string(arguments[1]) if len(arguments) > 1 else b"+PONG\r\n"

    def echo(self, _: Client, arguments: list[bytes]) -> bytes:
        return bulk_string(arguments[1])

    def select(self, _: Client, arguments: list[bytes]) -> bytes:
        if require_integer(arguments[1]) != 0:
            raise unsupported_feature_error("DB index is out of range: Stele has only database 0")
        return OK

    def quit(self, client: Client, _: list[bytes]) -> bytes:
        client.has_quit = True
        return OK

    def multi(self, client: Client, _: list[bytes]) -> bytes:
        client.is_in_transaction = True
        raise unsupported_feature_error(NO_TRANSACTIONS_MESSAGE)

    def exec(self, client: Client, _: list[bytes]) -> bytes:
        if not client.is_in_transaction:
            raise invalid_command_error("EXEC without MULTI")
        client.is_in_transaction = False
        raise CommandError("unsupported", f"EXECABORT {NO_TRANSACTIONS_MESSAGE}")

    def discard(self, client: Client, _: list[bytes]) -> bytes:
        if not client.is_in_transaction:
            raise invalid_command_error("DISCARD without MULTI")
        client.is_in_transaction = False
        return OK


def _validate_client_name(name: bytes) -> bytes:
    if not _CLIENT_NAME_PATTERN.fullmatch(name):
        raise invalid_command_error(
            "Client names cannot contain spaces, newlines or special characters."
        )
    if len(name) > UNAUTHENTICATED_COMMAND_BYTES_MAX:
        raise invalid_command_error(
            f"the client name is longer than {UNAUTHENTICATED_COMMAND_BYTES_MAX:,} bytes"
        )
    return name
