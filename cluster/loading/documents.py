"""The documents that are parsed from files, and the rejections of invalid input.

Rules
-----
1. Content is stored unchanged or not at all: nothing is trimmed, truncated or guessed.
2. A document without an idempotency key gets a key that is derived from its content, TTL,
   attributes and subjects. Identical documents therefore have the same key in every run and file,
   and are stored only once. With ``--keep-equal``, a counter is added to each duplicate's key, so
   duplicates are stored too. The result of ``derive_idempotency_key`` must never change, or a
   repeated load would store its documents a second time. The cluster gets a keyed hash of that
   result (``cluster.loading.keys``).
3. Input that the server would reject is rejected here, where its file and line are known.
4. Each tenant has its own keys. A document that names no tenant belongs to the tenant of the load.
"""

import base64
import hashlib
import re
from collections.abc import Iterable, Mapping
from typing import Any, ClassVar, Final, NamedTuple

import msgspec

from cluster.encodings import format_value
from cluster.terminal import escape_control_characters
from docservice.client.arguments import KEY_RULE, TTL_SECONDS_MAX, is_key

DOCUMENT_FIELDS: Final = ("content", "idempotency_key", "ttl_seconds")
#: The tenant of an exported document that has not recorded its own. It is not a valid name.
UNKNOWN_TENANT: Final = "?"
#: The start of the keys that ``stele export`` generates.
EXPORT_KEY_PREFIX: Final = "export-"
#: Follows the document's id in the name of each file of a text export.
EXPORT_TEXT_SUFFIX: Final = ".txt"
#: The start of the keys that are derived from content, and what precedes their subjects' digest.
DERIVED_KEY_PREFIX: Final = "load-"
SUBJECTS_KEY_MARK: Final = "-subjects-"
#: Every rejection of a document that is too large names this setting.
SIZE_LIMIT_SETTING: Final = "documents.content_bytes_max"
#: PostgreSQL's notation for bytea, possibly escaped once more by COPY, and Python's for bytes.
_ENCODED_BYTES_PATTERN: Final = re.compile(
    r"""\\{1,2}x(?:[0-9a-f]{2})*+|b'(?:[ -&(-\[\]-~]|\\.)*+'|b"(?:[ !#-\[\]-~]|\\.)*+["]"""
)
#: An integer with an optional fraction of zeros, such as 60.0. Exactly three zeros do not match,
#: because 60.000 may mean sixty thousand.
_WHOLE_NUMBER_PATTERN: Final = re.compile(r"([0-9]{1,15})(?:[.,](?:0{1,2}|0{4,12}))?")


class FilePosition(NamedTuple):
    """A position in a file. Lines count from 1, and line 0 means the whole file."""

    file: str
    line: int = 0
    #: The object's number, from 1, in a JSON array or among multi-line objects; otherwise 0.
    json_object_number: int = 0

    def __str__(self) -> str:
        line = f":{self.line}" if self.line else ""
        return f"{escape_control_characters(self.file)}{line}" + (
            f" (object {self.json_object_number})" if self.json_object_number else ""
        )


class Document(msgspec.Struct, frozen=True):
    """A valid document that was read from a file."""

    position: FilePosition
    #: Bytes only if the content is not UTF-8.
    content: str | bytes
    idempotency_key: str
    ttl_seconds: int | None = None
    #: A JSON object that is passed to the cluster unchanged.
    attributes: dict[str, Any] | None = None
    #: Whether the key is a file's name, as with ``--by-name``.
    is_named_file: bool = False
    #: Whether the media type was guessed, rather than specified by the user.
    has_guessed_media_type: bool = False
    #: The key that an earlier load derived for the same input if it dropped some fields: subjects,
    #: or those that release 0.2 did not know.
    key_of_incomplete_copy: str = ""
    #: None if the record has no such field, and "" if the field is empty.
    tenant: str | None = None
    #: The Unix time at which the document expires at the latest.
    expires_at_ms: int | None = None
    #: The TTL with which an exported document was created. A retry of that create sends it again.
    original_ttl_seconds: int | None = None
    subjects: tuple[str, ...] = ()
    #: The subjects of an exported document, and the id of the key that has hashed them.
    subject_hashes: tuple[str, ...] = ()
    subject_key_id: str = ""
    #: The key that is sent to the cluster, if it is not ``idempotency_key``.
    protected_key: str = ""

    @property
    def stored_key(self) -> str:
        return self.protected_key or self.idempotency_key

    @property
    def all_subjects(self) -> tuple[str, ...]:
        """The plain subjects and the hashed ones."""
        return (*self.subjects, *self.subject_hashes)

    def derive_key(self, earlier: int = 0) -> str:
        """Return the key that this document gets if the input specifies none."""
        return derive_idempotency_key(
            self.content_as_bytes,
            self.ttl_seconds,
            earlier,
            self.attributes,
            self.expires_at_ms,
            self.all_subjects,
        )

    @property
    def full_ttl_seconds(self) -> int | None:
        """The TTL with which the document is created. ``expires_at_ms`` may shorten it."""
        return self.original_ttl_seconds or self.ttl_seconds

    @property
    def media_type(self) -> str | None:
        return (self.attributes or {}).get("media_type")

    def differing_attributes(self, stored: Mapping[str, Any]) -> list[str]:
        """Return the names of the attributes in which a stored document differs from this one."""
        own = self.attributes or {}
        return [name for name in {**own, **stored} if own.get(name) != stored.get(name)]

    @property
    def content_as_bytes(self) -> bytes:
        """The content as bytes."""
        return self.content.encode() if isinstance(self.content, str) else self.content

    def as_json(self) -> dict[str, object]:
        """Return this document as a JSON object in the input format of ``stele load``."""
        fields: dict[str, object] = {"content": self.content}
        if isinstance(self.content, bytes):
            fields = {"content": base64.b64encode(self.content).decode(), "encoding": "base64"}
        elif looks_like_encoded_bytes(self.content):
            fields["encoding"] = "utf-8"
        fields["idempotency_key"] = self.idempotency_key
        optional = {
            "ttl_seconds": self.ttl_seconds,
            "attributes": self.attributes or None,
            "tenant": self.tenant,
            "expires_at_ms": self.expires_at_ms,
            "original_ttl_seconds": self.original_ttl_seconds,
            "subjects": [*self.subjects] or None,
            "subject_hashes": [*self.subject_hashes] or None,
            "subject_key_id": self.subject_key_id or None,
        }
        return fields | {name: value for name, value in optional.items() if value is not None}


class RejectedInput(msgspec.Struct, frozen=True, gc=False):
    """Input that cannot be stored, with its position and the reason."""

    position: FilePosition
    reason: str


class UnreadableFile(RejectedInput, frozen=True, gc=False):
    """Rejected input that is a whole file, or the rest of a file, because it cannot be read."""


class RejectedInputs(msgspec.Struct):
    """Counts rejected inputs. Only the first ``LISTED_MAX`` are kept, as there may be millions."""

    LISTED_MAX: ClassVar = 1000
    count: int = 0
    examples: list[RejectedInput] = []

    def add(self, rejection: RejectedInput) -> None:
        self.count += 1
        if self.count <= self.LISTED_MAX:
            self.examples.append(rejection)


class DuplicateDocument(msgspec.Struct, frozen=True, gc=False):
    """A document with the same content and idempotency key as an earlier one."""

    position: FilePosition
    idempotency_key: str
    tenant: str | None = None


class SkippedInput(msgspec.Struct, frozen=True, gc=False):
    """Part of a file that is deliberately not loaded, such as a table's title or a column."""

    position: FilePosition
    description: str


ParsedItem = Document | RejectedInput | SkippedInput


def derive_idempotency_key(
    content: bytes,
    ttl_seconds: int | None,
    earlier: int = 0,
    attributes: dict[str, Any] | None = None,
    expires_at_ms: int | None = None,
    subjects: Iterable[str] = (),
) -> str:
    """Derive an idempotency key from a document's content, TTL, attributes and subjects.

    Args:
        earlier: The number of identical documents that precede this one. It gives each duplicate
            its own key, for ``--keep-equal``.
        expires_at_ms: It takes the place of the TTL if there is none.
    """
    lifetime = "" if expires_at_ms is None else f"-until-{expires_at_ms}"
    lifetime = lifetime if ttl_seconds is None else f"-{ttl_seconds}s"
    number = f"-{earlier + 1}" if earlier else ""
    encoded = msgspec.json.encode(attributes, order="sorted") if attributes else b""
    variant = f"-{hashlib.sha256(encoded).hexdigest()[:16]}" if encoded else ""
    if distinct := sorted({*subjects}):
        variant += (
            SUBJECTS_KEY_MARK + hashlib.sha256(msgspec.json.encode(distinct)).hexdigest()[:32]
        )
    return f"{DERIVED_KEY_PREFIX}{hashlib.sha256(content).hexdigest()}{lifetime}{variant}{number}"


def build_document(
    position: FilePosition,
    content: bytes,
    key: object = None,
    ttl: object = None,
    *,
    raw: bool = False,
    binary: bool = False,
    attributes: dict[str, Any] | None = None,
    names: tuple[str, str] = ("idempotency_key", "ttl_seconds"),
    expires_at_ms: int | None = None,
) -> Document | RejectedInput:
    """Build a document, or a rejection if its content, key or TTL is invalid.

    Args:
        content: The bytes, which must be UTF-8 unless ``binary`` is set.
        key: The idempotency key from the file. If it is None, a key is derived from the content.
        raw: True if the file format has no escape sequences. A NUL byte in such content suggests
            that the file is binary.
        binary: Whether the content may be arbitrary bytes.
        names: The names of the key and TTL fields in the file, for error messages.
    """
    seconds = None if ttl is None else parse_ttl(ttl)
    reason = ""
    if raw and b"\0" in content:
        reason = f"not text: byte {content.index(0) + 1} is NUL"
    elif key is not None and not is_key(key):
        allowed = f"text of {KEY_RULE}"
        reason = invalid_field_message(names[0], key, allowed)
    elif ttl is not None and seconds is None:
        reason = invalid_field_message(names[1], ttl, f"a whole number from 1 to {TTL_SECONDS_MAX}")
    if reason:
        return RejectedInput(position, reason)
    value: str | bytes = content
    try:
        value = content.decode()
    except UnicodeDecodeError as error:
        if not binary:
            return RejectedInput(position, invalid_utf_8_message(error.start))
    chosen_key = (
        str(key) if key else derive_idempotency_key(content, seconds, 0, attributes, expires_at_ms)
    )
    return Document(
        position, value, chosen_key, seconds, attributes or None, expires_at_ms=expires_at_ms
    )


def looks_like_encoded_bytes(content: str) -> bool:
    """Return whether a text is how PostgreSQL or Python would print binary content."""
    return _ENCODED_BYTES_PATTERN.fullmatch(content) is not None


def too_large_message(size: str, limit: int) -> str:
    """Return the rejection message for content that exceeds the limit, such as "2,049 bytes"."""
    return f"{size}; the limit is {limit:,} ({SIZE_LIMIT_SETTING})"


def invalid_utf_8_message(offset: int) -> str:
    """Return the rejection message for invalid UTF-8 at a byte offset, counted from 0."""
    return (
        f"not valid UTF-8 (byte {offset + 1} of the text); if the file has another encoding, "
        "pass it alone, with an option such as --encoding cp1252"
    )


def parse_ttl(value: object) -> int | None:
    """Parse a TTL in seconds from a number or a string. Returns None if invalid or ambiguous.

    Spreadsheets write 60 as ``60.0`` or ``60,0``, and both are accepted. ``60.000`` is rejected,
    because it may mean sixty or sixty thousand.
    """
    return parse_whole_number(value, TTL_SECONDS_MAX)


def parse_whole_number(value: object, maximum: int) -> int | None:
    """Parse a number from 1 to ``maximum``, in the notations that ``parse_ttl`` accepts."""
    if isinstance(value, str):
        digits = _WHOLE_NUMBER_PATTERN.fullmatch(value.strip())
        value = int(digits[1]) if digits else None
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    if not 1 <= value <= maximum or value != int(value):
        return None
    return int(value)


def invalid_field_message(field: str, value: object, allowed: str) -> str:
    """Return the rejection message for an optional field with an invalid value."""
    return f"{field} is {format_value(value)}; it must be {allowed}, or be omitted"
