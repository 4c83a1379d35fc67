"""The documents that are read from files, and refusals that say why something is no document.

Rules
-----
1. A text becomes a document unchanged, or not at all: nothing is trimmed, cut or guessed.
2. When a document has no idempotency key, its key is derived from its content and time to live. So
   the same text has the same key in every run and in every file, and can't become two documents,
   unless the user wants to keep equal ones. Then the second one has a key that says so.
   ``key_of`` must never change, because a repeated load relies on it.
3. What the server would refuse is refused here, where the file and the line are known.
"""

import base64
import hashlib
import re
from collections.abc import Collection
from typing import Any, ClassVar, Final, NamedTuple

import msgspec

from cluster.encodings import shown
from docservice.client.arguments import KEY_RULE, TTL_SECONDS_MAX, is_key

FIELDS: Final = ("content", "idempotency_key", "ttl_seconds")
#: Other names for fields, as dumps of key-value stores have them.
ALIASES: Final = {"key": "idempotency_key", "ttl": "ttl_seconds"}
#: Some stores call the time of expiry "ttl". As a duration, this would be more than 31 years.
_UNIX_TIME_MIN: Final = 10**9
_WHOLE_NUMBER: Final = re.compile(r"([0-9]{1,12})(?:[.,](?:0{1,2}|0{4,12}))?")


class Place(NamedTuple):
    """A place in a file. Lines count from 1, and 0 stands for the whole file."""

    file: str
    line: int = 0
    #: The number of an object, from 1, in a JSON array or among objects that span lines; else 0.
    item: int = 0

    def __str__(self) -> str:
        line = f":{self.line}" if self.line else ""
        return f"{self.file}{line}" + (f" (object {self.item})" if self.item else "")


class Document(msgspec.Struct, frozen=True):
    place: Place
    #: Bytes only if the content is not UTF-8.
    content: str | bytes
    idempotency_key: str
    ttl_seconds: int | None = None
    #: A JSON object that is passed to the cluster unchanged.
    attributes: dict[str, Any] | None = None

    @property
    def data(self) -> bytes:
        return self.content.encode() if isinstance(self.content, str) else self.content

    def as_json(self) -> dict[str, object]:
        """Return the JSON object that ``stele load`` reads back as this document."""
        fields: dict[str, object] = {"content": self.content}
        if isinstance(self.content, bytes):
            fields = {"content": base64.b64encode(self.content).decode(), "encoding": "base64"}
        fields["idempotency_key"] = self.idempotency_key
        optional = {"ttl_seconds": self.ttl_seconds, "attributes": self.attributes}
        return fields | {name: value for name, value in optional.items() if value}


class Refusal(msgspec.Struct, frozen=True, gc=False):
    place: Place
    reason: str


class Unread(Refusal, frozen=True, gc=False):
    """A file, or the rest of one, that can't be read."""


class Refusals(msgspec.Struct):
    """The number of refusals, and the first of them: a wrong encoding may cause a million."""

    LISTED_MAX: ClassVar = 1000
    count: int = 0
    first: list[Refusal] = []

    def add(self, refusal: Refusal) -> None:
        self.count += 1
        if self.count <= self.LISTED_MAX:
            self.first.append(refusal)


class Duplicate(msgspec.Struct, frozen=True, gc=False):
    """A document that is the same as an earlier one, and has the same idempotency key."""

    place: Place
    idempotency_key: str


class Skipped(msgspec.Struct, frozen=True, gc=False):
    """A part of a file that is not loaded, such as a title above a table, or a column."""

    place: Place
    what: str


Item = Document | Refusal | Skipped


def key_of(
    content: bytes,
    ttl_seconds: int | None,
    earlier: int = 0,
    attributes: dict[str, Any] | None = None,
) -> str:
    """The idempotency key of a document that has none of its own; see rule 2.

    Args:
        earlier: How many equal ones stand before it, if each of them is to be a document.
    """
    lifetime = "" if ttl_seconds is None else f"-{ttl_seconds}s"
    number = f"-{earlier + 1}" if earlier else ""
    encoded = msgspec.json.encode(attributes, order="sorted") if attributes else b""
    variant = f"-{hashlib.sha256(encoded).hexdigest()[:16]}" if encoded else ""
    return f"load-{hashlib.sha256(content).hexdigest()}{lifetime}{variant}{number}"


def document(
    place: Place,
    content: bytes,
    key: object = None,
    ttl: object = None,
    *,
    raw: bool = False,
    binary: bool = False,
    attributes: dict[str, Any] | None = None,
    names: tuple[str, str] = ("idempotency_key", "ttl_seconds"),
) -> Document | Refusal:
    """A document, or a refusal if its content, key or time to live is not valid.

    Args:
        content: The text in UTF-8; it may turn out to be no text.
        key: As it stands in the file; None: it is derived from the rest.
        raw: Whether the text has no escapes. Then a NUL shows that it is no text.
        binary: Whether any bytes are allowed.
        names: What the file calls the key and the TTL.
    """
    seconds = None if ttl is None else ttl_in(ttl)
    reason = ""
    if raw and b"\0" in content:
        reason = f"no text: byte {content.index(0) + 1} of it is NUL"
    elif key is not None and not is_key(key):
        allowed = f"text of {KEY_RULE}"
        reason = _wrong(names[0], key, allowed)
    elif ttl is not None and seconds is None:
        reason = _wrong(names[1], ttl, f"a whole number from 1 to {TTL_SECONDS_MAX}")
    if reason:
        return Refusal(place, reason)
    value: str | bytes = content
    try:
        value = content.decode()
    except UnicodeDecodeError as error:
        if not binary:
            return Refusal(place, not_text(error.start))
    chosen_key = str(key) if key else key_of(content, seconds, attributes=attributes)
    return Document(place, value, chosen_key, seconds, attributes or None)


class Columns(NamedTuple):
    """Which columns of a table, or fields of an object, hold the parts of a document."""

    key: str
    ttl: str
    #: The columns that are not stored.
    ignored: list[str]

    @classmethod
    def among(cls, names: Collection[str], content: str) -> "Columns":
        """Choose among ``names``. An alias counts unless the full name is there too."""
        key, ttl = (
            alias if alias in names and alias != content and field not in names else field
            for alias, field in ALIASES.items()
        )
        return cls(key, ttl, [name for name in names if name not in (content, key, ttl)])

    def document(
        self,
        place: Place,
        content: bytes,
        key: object,
        ttl: object,
        *,
        raw: bool = False,
        binary: bool = False,
        attributes: dict[str, Any] | None = None,
    ) -> Document | Refusal:
        """Like ``document``, for the values of these columns."""
        if self.ttl in ALIASES and (ttl_in(ttl) or 0) >= _UNIX_TIME_MIN:
            return Refusal(
                place,
                f"{self.ttl} is {shown(ttl)}, which looks like a Unix time; convert it to the "
                "seconds that remain, or name the column ttl_seconds if it is a duration",
            )
        return document(
            place,
            content,
            key,
            ttl,
            raw=raw,
            binary=binary,
            attributes=attributes,
            names=(self.key, self.ttl),
        )


def not_text(position: int) -> str:
    """The reason to refuse a text whose byte at ``position``, counted from 0, is not valid."""
    return (
        f"not valid UTF-8 (byte {position + 1} of the text); if the file is in another encoding, "
        "name it, as in --encoding cp1252"
    )


def ttl_in(value: object) -> int | None:
    """The seconds in a number, or a text with its digits; None if it is invalid or ambiguous.

    Spreadsheets write 60 as 60.0 or 60,0. But 60.000 may be sixty or sixty thousand.
    """
    if isinstance(value, str):
        digits = _WHOLE_NUMBER.fullmatch(value.strip())
        value = int(digits[1]) if digits else None
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    if not 1 <= value <= TTL_SECONDS_MAX or value != int(value):
        return None
    return int(value)


def _wrong(field: str, value: object, allowed: str) -> str:
    return f"{field} is {shown(value)}; it must be {allowed}, or left out"
