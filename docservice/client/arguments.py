"""Checks the arguments that callers pass to the client.

Rules
-----
1. The client never converts a value of another type to a string. A JSON encoder would silently
   store a date as a string, and the mistake would be permanent because documents are immutable.
2. A value of the wrong type raises TypeError, which names the argument, its type, the expected type
   and, if possible, a conversion. A setting out of range raises ValueError.
3. A TTL or key that is out of range raises the error that a server would return
   (``docservice.client.wire``), not ValueError. These values often come from end users, so programs
   should handle them like any other rejected request.
4. Subclasses of str and of numbers are accepted, including enum members.
"""

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import date, datetime, time, timedelta
from enum import Enum
from math import isfinite, isnan
from numbers import Real
from typing import Any, Final, cast
from urllib.parse import urlsplit

from docservice.client.redaction import hide_credentials

# The server imports these limits too.
#: The maximum length of a key, in bytes of UTF-8.
KEY_LENGTH_MAX: Final = 255
#: The requirement for a valid key, as error messages state it.
KEY_RULE: Final = f"1 to {KEY_LENGTH_MAX} bytes in UTF-8"
#: A hundred years. With a longer TTL, the year of expiry could have more than four digits.
TTL_SECONDS_MAX: Final = 100 * 366 * 24 * 3600
#: The latest expiry time of a document, in the year 2286.
EXPIRES_AT_MS_MAX: Final = 10**13 - 1
#: The highest content limit that a cluster can set with documents.content_bytes_max.
CONTENT_BYTES_MAX: Final = 1_000_000
#: The maximum length of a secret's purpose, in characters.
PURPOSE_LENGTH_MAX: Final = 128
_EXAMPLE_URL: Final = "http://127.0.0.1:8101"
#: The syntax of a bearer token (RFC 6750, section 2.1).
_TOKEN_PATTERN: Final = re.compile(r"[A-Za-z0-9._~+/-]+=*")
#: The region of all servers if the caller names none.
_DEFAULT_REGION: Final = "default"
#: Pairs of types and the code that converts them to a string, for the message of a TypeError.
_STR_CONVERSION_HINTS_BY_TYPE: Final = (
    ((bytes, bytearray), "{}.decode()"),
    ((memoryview,), "bytes({}).decode()"),
    ((date, time), "{}.isoformat()"),
    ((Mapping, list, tuple), "json.dumps({})"),
)
#: For each argument that takes many values, the corresponding field of a single document.
_DOCUMENT_FIELD_BY_BULK_ARGUMENT: Final = {
    "documents": "content",
    "document_ids": "id",
    "keys": "key",
}


def text(value: object, name: str) -> str:
    """Validate that the argument ``name`` is a string that UTF-8 can encode, and return it."""
    if type(value) is not str:
        if not isinstance(value, str):
            raise wrong(
                value, name, expected="str", conversion=_suggest_conversion_to_str(value, name)
            )
        # A subclass, such as an escaped string, may convert itself to other characters.
        value = str.__str__(value)
    if not value.isascii():
        value.encode()
    return value


def content(value: object) -> str | bytes:
    """Validate a document's content, and return it as str or bytes.

    A bytearray or memoryview is copied, so that the caller can't change it between retries.
    """
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if not isinstance(value, str):
        conversion = _suggest_conversion_to_str(value, "content")
        raise wrong(value, "content", expected="str or bytes", conversion=conversion)
    return text(value, "content")


def attributes(given: object, **shorthands: object) -> dict[str, Any]:
    """Validate the ``attributes`` argument, and return a copy that includes any ``shorthands``.

    The client only checks that the attributes are a JSON object. The server validates each field.
    """
    if given is not None and not isinstance(given, Mapping):
        raise wrong(given, "attributes", expected="a mapping")
    combined: dict[str, Any] = _copy_json_value(given or {}, "attributes")
    for name, value in shorthands.items():
        if value is not None and combined.setdefault(name, checked := text(value, name)) != checked:
            raise ValueError(
                f"the {name!r} argument differs from attributes[{name!r}]; pass only one of them"
            )
    return combined


def texts(values: object, name: str) -> tuple[str, ...]:
    """Validate that the argument ``name`` is a collection of strings, and return them.

    A single string is rejected, because each of its characters would count as a value.
    """
    if isinstance(values, str | bytes | bytearray | Mapping) or not isinstance(values, Iterable):
        conversion = f"{name}=[...]" if isinstance(values, str) else ""
        raise wrong(values, name, expected="a list of str", conversion=conversion)
    return tuple(text(value, f"an item of {name}") for value in values)


def _copy_json_value(value: object, name: str) -> Any:  # noqa: ANN401 (any JSON value)
    """Return a deep copy of a value. Raises TypeError unless it consists of JSON types."""
    if isinstance(value, str):
        return text(value, name)
    if isinstance(value, Mapping):
        fields = ((text(field, f"a key of {name}"), item) for field, item in value.items())
        return {field: _copy_json_value(item, f"{name}[{field!r}]") for field, item in fields}
    if isinstance(value, list | tuple):
        return [_copy_json_value(item, f"an item of {name}") for item in value]
    if value is None or type(value) in (bool, int) or (type(value) is float and isfinite(value)):
        return value
    if type(value) is float:
        raise TypeError(f"{name} is {value}, which JSON cannot represent; use None or a string")
    raise wrong(value, name, expected="a JSON value")


def one_given(other: object, name: str, given: str) -> None:
    """Raise TypeError if the caller passed both of two mutually exclusive arguments.

    Args:
        other: The value of the first argument, or None if the caller omitted it.
        name: The name of the first argument.
        given: The name of the second argument, which the caller is known to have passed.
    """
    if other is not None:
        raise TypeError(f"both {name!r} and {given!r} are given; pass only one of these arguments")


def is_key(value: object) -> bool:
    """Whether a value is a valid idempotency key: a string of 1 to 255 bytes in UTF-8."""
    if not isinstance(value, str) or not 0 < len(value) <= KEY_LENGTH_MAX:
        return False
    try:
        return value.isascii() or len(value.encode()) <= KEY_LENGTH_MAX
    except UnicodeEncodeError:
        return False


def token(value: object, name: str) -> str:
    """Validate a bearer token and strip its whitespace. Error messages never include the token."""
    found = text(value, name).removeprefix("\ufeff").strip()
    if found.startswith(("/", "./", "../", "~/")):
        raise ValueError(f"{name} looks like a file path; to read a file, pass a pathlib.Path")
    if not _TOKEN_PATTERN.fullmatch(found):
        fix = "pass it exactly as `stele token new` printed it"
        if not found:
            raise ValueError(f"{name} is empty; {fix}")
        if found.lower().startswith("bearer "):
            raise ValueError(f"{name} starts with the word Bearer; pass only the token after it")
        kind = "such as a quote"
        if re.search(r"\s", found):
            kind = "a space or a line break"
        raise ValueError(f"{name} contains an invalid character ({kind}); {fix}")
    return found


def is_header(text: str) -> bool:
    """Whether a string is a valid header value: printable ASCII, with no line break."""
    return text.isascii() and text.isprintable()


def whole(value: object, name: str, low: int | None = None) -> int:
    """Validate that the argument ``name`` is a whole number of at least ``low``, and return it."""
    if isinstance(value, bool) or not isinstance(value, Real) or value % 1 != 0:
        is_duration = isinstance(value, timedelta)
        conversion = f"int({name}.total_seconds())" if is_duration else ""
        raise wrong(value, name, expected="int", conversion=conversion)
    integer = int(cast("int", value))
    if low is not None and integer < low:
        raise ValueError(f"{name} is {integer}, but must be at least {low}")
    return integer


def timestamp(value: datetime, name: str) -> str:
    """Validate that the argument ``name`` is a time with a time zone, and format it as RFC 3339."""
    if instance(value, name, datetime).utcoffset() is None:
        raise ValueError(f"{name} has no time zone; pass a datetime with tzinfo, such as UTC")
    return value.isoformat(timespec="milliseconds")


def number(value: object, name: str, *, zero: bool = False) -> float:
    """Validate that an argument is a positive number. If ``zero`` is true, 0 is allowed too."""
    if isinstance(value, bool) or not isinstance(value, Real):
        raise wrong(value, name, expected="a number")
    if isnan(value) or value < 0 or (value == 0 and not zero):
        raise ValueError(f"{name} is {value}, but must be {'0 or more' if zero else 'above 0'}")
    return float(value)


def instance[T](value: object, name: str, kind: type[T]) -> T:
    """Return a value if it is an instance of ``kind``. Raises TypeError."""
    if not isinstance(value, kind):
        raise wrong(value, name, expected=kind.__name__)
    return value


def callback[T](value: Callable[..., T] | None, name: str) -> Callable[..., T] | None:
    """Return a value if it is callable or None. Raises TypeError."""
    if value is not None and not callable(value):
        raise wrong(value, name, expected="a function")
    return value


def receipt_list(value: list[str] | None, erase: bool) -> list[str]:
    """Return the list that collects the receipts of a delete. Raises TypeError."""
    if value is None:
        return []
    if not erase:
        raise TypeError("only an erasing delete has a receipt; pass erase=True, or omit receipts")
    return instance(value, "receipts", list)


def options(given: Iterable[str], allowed: Collection[str]) -> None:
    """Raise TypeError if ``given`` has an option name that is not in ``allowed``."""
    for name in given:
        if name not in allowed:
            raise TypeError(f"unknown argument {name!r}; valid arguments: {', '.join(allowed)}")


def many(values: object, name: str, single: str) -> None:
    """Raise TypeError if a bulk method is given a single value instead of an iterable of values.

    A dict that describes one document, such as ``{"content": ...}``, is rejected too. Iterating
    over it would yield its field names, which would be mistaken for the values. Other mappings,
    such as ``dict.fromkeys(texts)``, are accepted.

    Args:
        name: The name of the argument.
        single: The non-bulk method that the error message suggests.
    """
    is_single = isinstance(values, str | bytes | bytearray | memoryview) or (
        isinstance(values, Mapping) and _DOCUMENT_FIELD_BY_BULK_ARGUMENT[name] in values
    )
    if is_single or not isinstance(values, Iterable):
        raise wrong(
            values, name, expected=f"a list or another iterable (use {single}() for one value)"
        )


def endpoints(given: object) -> dict[str, list[str]]:
    """Validate the ``endpoints`` argument, and return the URLs of each region."""
    regions = given if isinstance(given, Mapping) else {_DEFAULT_REGION: given}
    by_region = {
        text(name, "a region's name"): _validate_urls(urls) for name, urls in regions.items()
    }
    if not any(by_region.values()):
        raise ValueError(f"no endpoint is given; pass at least one, such as [{_EXAMPLE_URL!r}]")
    return by_region


def _validate_urls(given: object) -> list[str]:
    if isinstance(given, str):
        return [_validate_url(given)]
    if isinstance(given, bytes | bytearray) or not isinstance(given, Iterable):
        raise wrong(given, "endpoints", expected=f"URLs, as in [{_EXAMPLE_URL!r}]")
    return [_validate_url(url) for url in given]


def _validate_url(given: object) -> str:
    """Validate and normalize a server's URL. Surrounding whitespace is ignored."""
    url = text(given, "an endpoint").strip()
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in {"http", "https"} and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or not url.isprintable() or set(url) & set(" ?#"):
        # A URL with an @ may contain a password.
        url_if_safe = "" if "@" in url else f" {hide_credentials(url)!r}"
        raise ValueError(f"the endpoint{url_if_safe} is not a valid URL such as {_EXAMPLE_URL}")
    return url.rstrip("/").removesuffix("/documents")


def without_password(url: str) -> str:
    """Return a URL without its user name and password, for messages."""
    scheme, found, rest = url.partition("://")
    host, slash, path = rest.partition("/")
    return f"{scheme}{found}{host.rpartition('@')[2]}{slash}{path}"


def wrong(value: object, name: str, expected: str, conversion: str = "") -> TypeError:
    """Build the TypeError for an argument of the wrong type: "NAME must be EXPECTED, not TYPE".

    ``conversion`` is code that would convert the value. The message suggests it as the fix.
    """
    found = "None" if value is None else type(value).__name__
    advice = f"; write {conversion}" if conversion else ""
    return TypeError(f"{name} must be {expected}, not {found}{advice}")


def _suggest_conversion_to_str(value: object, name: str) -> str:
    """Suggest code that converts the argument to a string, such as ``content.decode()``.

    The suggestion goes into a TypeError's message. It is empty if there is no sensible conversion.
    """
    if value is None or not name.isidentifier():
        return ""
    for field in ("id", "content"):
        # The caller has passed a whole document.
        if name.endswith(field) and isinstance(getattr(value, field, None), str):
            return f"{name}.{field}"
    if isinstance(value, Enum):
        return f"{name}.value" if isinstance(value.value, str) else f"{name}.name"
    form = next(
        (form for kinds, form in _STR_CONVERSION_HINTS_BY_TYPE if isinstance(value, kinds)),
        "str({})",
    )
    return form.format(name)
