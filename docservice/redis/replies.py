"""Encodes the replies of the Redis protocol, and turns every exception into an error reply.

Rules
-----
1. An error starts with a prefix, such as ``ERR``, that Redis clients use to classify it.
   ``TRYAGAIN`` means that nothing was changed and that the same command may succeed later.
2. An error never contains a key, a value or a token. Other input is shortened and escaped.
"""

from typing import Final

from docservice.authentication import ScopeMissing, TokenMissing, TooManyTokens, Unauthorized
from docservice.client.redaction import hide_credentials
from docservice.operations.keys import KeyOutlivesTtl
from kvnode.errors import IdempotencyKeyDeleted, IdempotencyKeyReused, ShortOfMemory, StoreError

OK: Final = b"+OK\r\n"
#: The reply for a missing value, by protocol version.
NULL_REPLY_BY_PROTOCOL: Final = {2: b"$-1\r\n", 3: b"_\r\n"}
TLS_REQUIRED_REPLY: Final = b"-ERR this port requires TLS; use a URL that starts with rediss://\r\n"
INTERNAL_ERROR_CODE: Final = "internal"
_QUOTED_ARGUMENT_BYTES_MAX: Final = 40


class CommandError(Exception):
    """A command was rejected.

    Args:
        code: Labels the error in metrics.
        message: The complete error, starting with a word such as ``ERR``.
    """

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


def invalid_command_error(problem: str) -> CommandError:
    """Build the error for a malformed command."""
    return CommandError("invalid-command", f"ERR {problem}")


def unsupported_feature_error(problem: str) -> CommandError:
    """Build the error for a Redis feature that Stele does not support."""
    return CommandError("unsupported", f"ERR {problem}")


def wrong_arity_error(name: str) -> CommandError:
    return invalid_command_error(f"wrong number of arguments for '{name}' command")


def quote_argument(argument: bytes) -> str:
    """Quote a command or option name for an error message, escaped and truncated."""
    ellipsis = "..." if len(argument) > _QUOTED_ARGUMENT_BYTES_MAX else ""
    return hide_credentials(repr(argument[:_QUOTED_ARGUMENT_BYTES_MAX])[1:]) + ellipsis


def integer_reply(number: int) -> bytes:
    return b":%d\r\n" % number


def bulk_string(value: bytes) -> bytes:
    """Encode a bulk string."""
    return b"$%d\r\n%b\r\n" % (len(value), value)


def array_reply(replies: list[bytes]) -> bytes:
    return b"".join([b"*%d\r\n" % len(replies), *replies])


def map_reply(replies: dict[bytes, bytes], protocol: int) -> bytes:
    """Encode a map in RESP3, or a flat array in RESP2."""
    pairs = [part for name, reply in replies.items() for part in (bulk_string(name), reply)]
    return b"%%%d\r\n%b" % (len(replies), b"".join(pairs)) if protocol == 3 else array_reply(pairs)


def verbatim_string(lines: bytes, protocol: int) -> bytes:
    """Encode a verbatim string in RESP3, or a bulk string in RESP2."""
    return b"=%d\r\ntxt:%b\r\n" % (len(lines) + 4, lines) if protocol == 3 else bulk_string(lines)


def error_code(error: Exception) -> str:
    """Return the metric label for an error. Unexpected errors get INTERNAL_ERROR_CODE."""
    return error.code if isinstance(error, CommandError | StoreError) else INTERNAL_ERROR_CODE


def error_reply(error: Exception) -> bytes:
    # A line break would end the reply early, and the rest would pass for the next reply.
    return b"-%b\r\n" % " ".join(_error_message(error).split()).encode(errors="backslashreplace")


def _error_message(error: Exception) -> str:
    match error:
        case CommandError():
            message = str(error)
        case TokenMissing():
            message = "NOAUTH Authentication required. Use a Stele token as the password."
        case Unauthorized():
            message = f"NOAUTH {error} Authenticate again with a valid token."
        case ScopeMissing():
            message = f"NOPERM {error}"
        case TooManyTokens():
            message = "TRYAGAIN too many invalid tokens were sent recently; try again in a second"
        case KeyOutlivesTtl():
            message = (
                "ERR the key already has this value with a longer TTL or none, and Stele keys are "
                "write-once; give the TTL in the first SET, or use a new key"
            )
        case IdempotencyKeyReused():
            message = (
                "ERR the key already has a different value, and Stele keys are write-once; use a "
                "new key, or another store for data that changes"
            )
        case IdempotencyKeyDeleted():
            message = f"ERR Stele keys are write-once, and this key was already used: {error}"
        case ShortOfMemory():
            message = f"OOM {error}"
        case StoreError() if error.outcome != "not_applied":
            message = f"ERR outcome unknown, the command may have taken effect: {error}"
        case StoreError():
            message = f"{'TRYAGAIN' if error.retryable else 'ERR'} {error}"
        case _:
            message = "ERR internal error, the command may have taken effect; see the server's log"
    return message
