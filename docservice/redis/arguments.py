"""Interprets the keys, numbers and options of commands."""

import hashlib
import re
from typing import Final

from docservice.client.arguments import KEY_LENGTH_MAX, TTL_SECONDS_MAX
from docservice.redis.replies import (
    invalid_command_error,
    quote_argument,
    unsupported_feature_error,
)

#: The prefix of the Stele key for a Redis key that has to be hashed.
HASHED_KEY_PREFIX: Final = "redis-sha256:"
_INTEGER_PATTERN: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_MS_PER_TTL_UNIT: Final = {b"EX": 1000, b"PX": 1}
_UNSUPPORTED_SET_OPTIONS: Final = {
    b"XX": "it only overwrites, and Stele keys are write-once",
    b"GET": "send GET as a separate command",
    b"KEEPTTL": "it is meant for overwriting, and Stele keys are write-once",
    b"EXAT": "use EX",
    b"PXAT": "use PX",
}


def to_idempotency_key(key: bytes) -> str:
    """Convert a Redis key to the idempotency key that the HTTP API uses for the same document.

    A key is used unchanged unless it is empty, too long or not UTF-8, in which case it is hashed. A
    key that starts with HASHED_KEY_PREFIX is hashed too. Otherwise two Redis keys could map to one
    document.
    """
    if 0 < len(key) <= KEY_LENGTH_MAX:
        try:
            text = key.decode()
        except UnicodeDecodeError:
            text = HASHED_KEY_PREFIX
        if not text.startswith(HASHED_KEY_PREFIX):
            return text
    return HASHED_KEY_PREFIX + hashlib.sha256(key).hexdigest()


def parse_integer(argument: bytes) -> int | None:
    """Parse a signed 64-bit integer as strictly as Redis does."""
    if _INTEGER_PATTERN.fullmatch(argument) and -(2**63) <= (number := int(argument)) < 2**63:
        return number
    return None


def require_integer(argument: bytes) -> int:
    """Parse a signed 64-bit integer. Raises CommandError."""
    number = parse_integer(argument)
    if number is None:
        raise invalid_command_error("value is not an integer or out of range")
    return number


def ttl_seconds(argument: bytes, unit: bytes, command: str) -> int:
    """Parse a TTL given in seconds (EX) or milliseconds (PX), and return whole seconds.

    The TTL is rounded up, so that a key never expires early.
    """
    ttl_s = -(-require_integer(argument) * _MS_PER_TTL_UNIT[unit] // 1000)
    if ttl_s <= 0:
        raise invalid_command_error(f"invalid expire time in '{command}' command")
    if ttl_s > TTL_SECONDS_MAX:
        raise invalid_command_error(
            f"invalid expire time in '{command}' command: the limit is 100 years"
        )
    return ttl_s


def parse_set_options(options: list[bytes]) -> tuple[int | None, bool]:
    """Parse the options of SET. Returns the TTL in seconds, and whether NX is given."""
    unit, amount, is_exclusive = b"", b"", False
    remaining = iter(options)
    for option in map(bytes.upper, remaining):
        if option == b"NX":
            is_exclusive = True
        elif option in _UNSUPPORTED_SET_OPTIONS:
            reason = _UNSUPPORTED_SET_OPTIONS[option]
            raise unsupported_feature_error(
                f"SET option {quote_argument(option)} is not supported: {reason}"
            )
        else:
            following = next(remaining, None)
            if option not in _MS_PER_TTL_UNIT or unit not in (b"", option) or following is None:
                raise invalid_command_error("syntax error")
            unit, amount = option, following
    return ttl_seconds(amount, unit, "set") if unit else None, is_exclusive
