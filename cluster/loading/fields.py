"""Turns a record, which is a JSON object or a table row, into a document.

Rules
-----
1. Besides the content, a record may have a key, a TTL or an expiry time, an encoding and
   attributes. These fields are used with or without ``--column``. Letter case and punctuation in
   their names do not matter.
2. A field that is null, NaN or empty counts as absent, because tools that work on tables give every
   record every field.
3. Any other field is an error, unless the user passed ``--column`` or names it with ``--ignore``.
   A dropped field is reported once per file.
4. ``--column`` does not drop a field that seems to hold the key, tenant, subjects, expiry, encoding
   or media type under another name. Keys are write-once, so a wrong document could not be corrected
   afterwards, and no erasure would find one without its subjects.
5. Content that looks encoded is never decoded on a guess, and never stored on a guess either.
6. A record may name its tenant. If the cluster has no tenants, ``--column`` drops that field as the
   application's own, except beside ``idempotency_key``, as in an export.
7. ``--ignore subjects`` also drops their hashes (``cluster.loading.subjects``).
8. Every attribute may be a field of its own. An application may have its own field ``home``, so
   with ``--column`` that field is used only if it names a region of the cluster.
"""

import ast
import base64
import difflib
import json
import math
import re
import shlex
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from enum import StrEnum
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from cluster.encodings import format_value
from cluster.loading.documents import (
    DOCUMENT_FIELDS,
    EXPORT_KEY_PREFIX,
    UNKNOWN_TENANT,
    Document,
    FilePosition,
    ParsedItem,
    RejectedInput,
    SkippedInput,
    build_document,
    derive_idempotency_key,
    invalid_field_message,
    invalid_utf_8_message,
    looks_like_encoded_bytes,
    parse_ttl,
    parse_whole_number,
)
from cluster.loading.subjects import (
    SUBJECT_FIELDS,
    InvalidSubjectsError,
    is_reformatted_number,
    parse_subject_hashes,
    parse_subjects,
)
from docservice.client.arguments import EXPIRES_AT_MS_MAX, TTL_SECONDS_MAX
from kvnode.model.attributes import Attributes
from kvnode.security.identity import VALID_NAME_HELP_TEXT, is_valid_name
from kvnode.topology.ids import parse_document_id


class ContentEncoding(StrEnum):
    """How a record's content represents the document: the values of ``--content-encoding``."""

    TEXT = "text"
    BASE64 = "base64"
    HEX = "hex"
    #: PostgreSQL's notation: a backslash, an x, and hexadecimal digits.
    BYTEA = "bytea"
    #: Like text, but bytes that are not UTF-8 are kept. Redis writes JSON in this way.
    RAW = "raw"


class FieldOptions(NamedTuple):
    """The user's options for interpreting the fields of records."""

    #: The value of ``--column``.
    content_field: str | None = None
    ignored_fields: Collection[str] = ()
    #: Applies to records that do not specify an encoding themselves.
    content_encoding: ContentEncoding | None = None
    #: The Unix time from which TTLs count. None means from the creation of each document.
    ttl_start_ms: int | None = None
    #: The tenant of the records that name none. None if the cluster is known to have no tenants.
    default_tenant: str | None = ""
    #: The cluster's regions, if they are known.
    regions: Collection[str] = ()


class Record(NamedTuple):
    """A JSON object or a table row. Bytes that are not UTF-8 are held as lone surrogates."""

    position: FilePosition
    fields: dict[str, object]
    #: Whether the format has no escape sequences, so that a NUL byte suggests a binary file.
    is_unescaped: bool = False
    #: Whether bytes that are not UTF-8 were written as escape sequences, and so are intended.
    is_binary: bool = False
    #: Whether the row's key is as ``stele export`` wrote it, so that no tool has reformatted it.
    has_exported_key: bool = False


class _InvalidRecordError(Exception):
    """A record cannot be stored. The message has the reason and the fix."""


_KEY_NAMES: Final = ("idempotency_key", "key")
_TTL_NAMES: Final = ("ttl_seconds", "ttl")
_ENCODING_NAMES: Final = ("encoding", "content_encoding")
#: The fields that may hold each attribute. pandas writes nested fields with a dot.
_NAMES_BY_ATTRIBUTE: Final = {
    name: (name, f"attributes.{name}", *(("content_type", "mime_type") * (name == "media_type")))
    for name in Attributes.__struct_fields__
}
_KNOWN_NAMES: Final = (
    *(*_KEY_NAMES, *_TTL_NAMES, *_ENCODING_NAMES),
    *(name for names in _NAMES_BY_ATTRIBUTE.values() for name in names),
    *("attributes", "tenant", "expires_at_ms", "original_ttl_seconds", *SUBJECT_FIELDS),
)
#: The values of a record's encoding field, without case and punctuation.
_ENCODINGS_BY_NAME: Final = {
    "base64": ContentEncoding.BASE64,
    "b64": ContentEncoding.BASE64,
    "hex": ContentEncoding.HEX,
    "utf8": ContentEncoding.TEXT,
    "text": ContentEncoding.TEXT,
    "identity": ContentEncoding.TEXT,
}
#: For each property of a document: its field, and a pattern for similar names. The patterns apply
#: to names without case and punctuation.
_NEAR_MISSES: Final = {
    "tenant": ("tenant", re.compile(r"(?<!lieu)tenn?[ae]nt|^tenancy|^tenatn$")),
    "encoding": ("encoding", re.compile(r"encod|^enc$|base64|b64|compress|gzip")),
    "expiry": (
        "ttl_seconds",
        re.compile(
            r"^p?ttl|ttl$|expir|^exp$|deleteat|validuntil|^maxage|timetolive"
            r"|^lifetime(s|seconds|ms)?$"
        ),
    ),
    "key": (
        "idempotency_key",
        re.compile(r"^idempoten|^(cache|doc|document|object|redis|s3)key$|^key(s|name)$"),
    ),
    "media type": ("media_type", re.compile(r"type$|mime|^format$")),
    "subjects": ("subjects", re.compile(r"subject")),
}
#: How similar a name must be to count as a misspelling, from 0 to 1.
_MISSPELLING_SIMILARITY_MIN: Final = 0.85
#: Values that mean "off" or "never", in lower case. A field with such a value changes nothing.
_NEUTRAL_VALUES: Final = ("false", "f", "no", "none", "0", "0.0", "-1", "-1.0", "utf-8", "utf8")
_MEDIA_TYPE_START_PATTERN: Final = re.compile(r"(?i)(?:application|audio|font|image|text|video)/")
#: Finds an attribute in text that was meant to be an object.
_ATTRIBUTE_IN_TEXT_PATTERN: Final = re.compile(
    rf"""media_type|["'](?:{"|".join(_NAMES_BY_ATTRIBUTE)})["']\s*:"""
)
_ENCODED_CONTENT_NAME_PATTERN: Final = re.compile(r"(?i)base_?64|b64|(?<![a-z])hex(?![a-z])")
#: Redis reports the TTL of a key that never expires as -1.
_NO_EXPIRY_VALUES: Final = ("-1", "-1.0")
#: A "ttl" value this large is probably a Unix timestamp, because some databases store the expiry
#: time under that name. As a duration, the value would be more than 31 years.
_TTL_LOOKS_LIKE_TIMESTAMP_MIN: Final = 10**9
#: The limit on ignored fields that are reported per file. Every object could have new ones.
_IGNORED_FIELD_WARNINGS_MAX: Final = 100
_ATTRIBUTES_TEXT_CHARS_MAX: Final = 4096
_LISTED_FIELDS_MAX: Final = 8
_CACHED_NAMES_MAX: Final = 1024
_NOT_ALPHANUMERIC_PATTERN: Final = re.compile(r"[\W_]+")
_SUBJECTS_ADVICE: Final = (
    "if it names the people whose erasure must cover the document, rename it to subjects"
)
_HOME_ADVICE: Final = "if it names the document's home region, rename it to attributes.home"
_PANDAS_ADVICE: Final = (
    "the object is a whole table, as pandas writes it by default; write one object per row, with "
    'to_json(orient="records", lines=True)'
)


@lru_cache(_CACHED_NAMES_MAX)
def canonical_name(name: str) -> str:
    """Return a name without case and punctuation: ``TTL-Seconds`` becomes ``ttlseconds``."""
    return _NOT_ALPHANUMERIC_PATTERN.sub("", name).lower() or name


def is_known_field(name: str) -> bool:
    """Return whether a field or column holds a property of a document, such as its key or TTL."""
    return canonical_name(name) in map(canonical_name, _KNOWN_NAMES)


def is_encoding_field(name: str) -> bool:
    """Return whether a field or column specifies how the content is encoded."""
    return canonical_name(name) in map(canonical_name, _ENCODING_NAMES)


def is_absent(value: object) -> bool:
    """Return whether a value is one of the ways in which tools write a missing value."""
    return value is None or value == "" or (isinstance(value, float) and math.isnan(value))


def export_with_ids_message(names: Collection[str], *, is_table: bool) -> str:
    """Return the rejection for the fields of ``stele export --with-ids``, or "" for other fields.

    Such records hold the key, expiry and media type in forms that only a restore can use.
    """
    if not ("created_at_ms" in names and "id" in names and "content" in names):
        return ""
    fix = "load the original JSON lines file with --with-ids" if is_table else "pass --with-ids"
    return (
        f"the fields id and created_at_ms are those of an export with ids; {fix}. If the file is "
        "not from Stele, rename the field id"
    )


def unknown_fields_message(names: Sequence[str], noun: str) -> str:
    """Return the rejection for unknown fields, with advice that keeps tenants and subjects."""
    advice = {
        "tenant": "if it is the document's tenant, rename it to tenant",
        "subjects": _SUBJECTS_ADVICE,
    }
    for name in names:
        if fix := advice.get(meaning_suggested_by_name(name)):
            return (
                f"unknown {noun} {format_value(name)}; {fix}; if not, pass --ignore "
                f"{_quote_name(name)}"
            )
    return (
        f"unknown {noun} {format_value(names[0])}: only content, key, ttl_seconds, expires_at_ms, "
        f"tenant, subjects, encoding, {' and '.join(_NAMES_BY_ATTRIBUTE)} can be stored; pass "
        f"--column content to ignore unknown {noun}s"
    )


class RecordReader:
    """Turns the records of one file into documents.

    Args:
        is_table: Whether the records are rows. Messages then refer to columns instead of fields.
    """

    def __init__(self, options: FieldOptions, *, is_table: bool = False) -> None:
        self._options = options
        self._is_table = is_table
        self._noun = "column" if is_table else "field"
        self._ignored_names = {canonical_name(name) for name in options.ignored_fields}
        if SUBJECT_FIELDS[0] in self._ignored_names:
            self._ignored_names.update(map(canonical_name, SUBJECT_FIELDS))
        self._reported_names: set[str] = set()

    def read(self, record: Record, content_field: str | None = None) -> Iterator[ParsedItem]:
        """Yield a record's document or rejection, after a report of each newly dropped field.

        Args:
            content_field: The field with the content, if a table's header has determined it.
        """
        try:
            item, dropped = self._convert(record, content_field)
        except (_InvalidRecordError, InvalidSubjectsError) as error:
            item, dropped = RejectedInput(record.position, str(error)), []
        reported = self._reported_names
        for name in dropped if isinstance(item, Document) else ():
            if name not in reported and len(reported) <= _IGNORED_FIELD_WARNINGS_MAX:
                reported.add(name)
                more = ", and perhaps others," * (len(reported) > _IGNORED_FIELD_WARNINGS_MAX)
                warning = f"the {self._noun} {format_value(name)}{more} is not stored"
                is_ignored = canonical_name(name) in self._ignored_names
                if not is_ignored and canonical_name(name) == "home":
                    warning += f"; {_HOME_ADVICE}"
                yield SkippedInput(record.position, warning)
        yield item

    def _convert(
        self, record: Record, content_field: str | None
    ) -> tuple[Document | RejectedInput, list[str]]:
        """Return a record's document, and the names of its fields that are not stored."""
        wanted = content_field or self._options.content_field or "content"
        content_field = _find_field(record.fields, [wanted])
        if content_field is None:
            raise _InvalidRecordError(_missing_content_message(record.fields, wanted))
        message = export_with_ids_message(record.fields, is_table=self._is_table)
        if message and parse_document_id(str(record.fields["id"])):
            raise _InvalidRecordError(message)
        # Each step below removes the fields that it uses, so the unknown fields remain.
        fields = {name: value for name, value in record.fields.items() if not is_absent(value)}
        fields.pop(content_field, None)
        ignored = (
            [name for name in fields if canonical_name(name) in self._ignored_names]
            if self._ignored_names
            else []
        )
        for name in ignored:
            del fields[name]
        content = _require_string(content_field, record.fields[content_field])
        key_field, key = _pop_key(fields)
        if self._is_table and not record.has_exported_key and is_reformatted_number(key):
            raise _InvalidRecordError(
                f"{key_field} is {format_value(key)}, which may be a reformatted number; export "
                "the column as text, or use JSON if the key is exact"
            )
        ttl_field, ttl = _pop_ttl(fields)
        tenant = self._pop_tenant(fields, record, content_field)
        expires_at_ms = _pop_number(fields, "expires_at_ms", EXPIRES_AT_MS_MAX)
        original_ttl = _pop_number(fields, "original_ttl_seconds", TTL_SECONDS_MAX)
        encoding, attributes, subjects = self._options.content_encoding, {}, {}
        if fields:
            subjects = _pop_subjects(fields, is_table=self._is_table)
            encoding = self._pop_encoding(fields, content_field)
            attributes = self._pop_attributes(fields)
            expiry, media_type = ttl or expires_at_ms, attributes.get("media_type")
            found = {"key": key, "expiry": expiry, "media type": media_type}
            found |= {"tenant": tenant or None, "subjects": subjects or None}
            self._check_unknown_fields(fields, found)
        if encoding is None and not str(key).startswith(EXPORT_KEY_PREFIX):
            _check_content_is_not_encoded(content_field, content)
        if encoding in (None, ContentEncoding.TEXT) and record.is_binary:
            encoding = ContentEncoding.RAW
        is_text = encoding in (None, ContentEncoding.TEXT)
        data = _decode_content(content_field, content, encoding or ContentEncoding.TEXT)
        item = build_document(
            record.position,
            data,
            key,
            ttl,
            raw=record.is_unescaped and is_text,
            binary=not is_text,
            attributes=attributes,
            names=(key_field, ttl_field),
            expires_at_ms=expires_at_ms,
        )
        if isinstance(item, Document):
            # Without the expiry time, the original TTL would extend the document's life.
            original_ttl = original_ttl if expires_at_ms else None
            start_ms = self._options.ttl_start_ms
            if start_ms is not None and item.ttl_seconds and not expires_at_ms:
                expires_at_ms = start_ms + 1000 * item.ttl_seconds
            item = msgspec.structs.replace(
                item,
                tenant=tenant,
                expires_at_ms=expires_at_ms,
                original_ttl_seconds=original_ttl,
                **subjects,
            )
        is_as_written = is_text or encoding is ContentEncoding.RAW or not content
        if isinstance(item, Document) and self._options.content_field and is_as_written:
            item = _with_key_of_release_0_2(item, record.fields, content_field)
        return item, [*ignored, *fields]

    def _pop_tenant(
        self, fields: dict[str, object], record: Record, content_field: str
    ) -> str | None:
        """Return a record's tenant: "" if the field is empty or ignored, None if there is none."""
        has_tenants = self._options.default_tenant is not None
        if not has_tenants and self._options.content_field and _KEY_NAMES[0] not in record.fields:
            return None
        name = _find_field(record.fields, ["tenant"])
        if name is None or name == content_field:
            return None
        value = fields.pop(name, "")
        if self._is_table and is_reformatted_number(value):
            raise _InvalidRecordError(
                f"{name} is {format_value(value)}, which may be a reformatted number; export the "
                "column as text, or use JSON if the name is exact"
            )
        tenant = str(value) if type(value) is int else value
        if isinstance(tenant, str) and (tenant in ("", UNKNOWN_TENANT) or is_valid_name(tenant)):
            return tenant
        raise _InvalidRecordError(
            f"{name} is {format_value(value)}; {VALID_NAME_HELP_TEXT}, or pass --ignore tenant"
        )

    def _pop_encoding(
        self, fields: dict[str, object], content_field: str
    ) -> ContentEncoding | None:
        name = _find_field(fields, [*_ENCODING_NAMES, f"{content_field}_encoding"])
        if name is None:
            return self._options.content_encoding
        value = fields[name]
        if encoding := _ENCODINGS_BY_NAME.get(canonical_name(str(value))):
            del fields[name]
            return encoding
        if self._options.content_encoding is None or _mentions_base64(value):
            fix = "Convert the content"
            if not _mentions_base64(value):
                fix += ", or pass --content-encoding text to store it as it is written"
            raise _InvalidRecordError(
                f"{name} is {format_value(value)}; it must be base64, hex or utf-8. {fix}"
            )
        return self._options.content_encoding

    def _pop_attributes(self, fields: dict[str, object]) -> dict[str, Any]:
        attributes: dict[str, Any] = {}
        if name := _find_field(fields, ["attributes"]):
            value = fields[name]
            given = _parse_attributes_text(value) if isinstance(value, str) else value
            if isinstance(given, dict):
                del fields[name]
                for inner, inner_value in given.items():
                    if canonical_name(str(inner)) in self._ignored_names:
                        continue
                    # Null values are kept, because they are part of the derived key.
                    if inner in _NAMES_BY_ATTRIBUTE or not self._options.content_field:
                        attributes[str(inner)] = inner_value
                    elif not is_absent(inner_value):
                        fields[f"attributes.{inner}"] = inner_value
            elif _ATTRIBUTE_IN_TEXT_PATTERN.search(str(value)):
                raise _InvalidRecordError(
                    f"{name} is {format_value(value)}; it must be an object such as "
                    '{"media_type": "image/png"}'
                )
        for attribute, names in _NAMES_BY_ATTRIBUTE.items():
            name = _find_field(fields, names)
            if (
                name
                and not attributes.get(attribute)
                and self._holds(attribute, name, fields[name])
            ):
                attributes[attribute] = fields.pop(name)
        if attributes:
            try:
                msgspec.json.decode(json.dumps(attributes, default=lambda _: []), type=Attributes)
            except msgspec.MsgspecError as error:
                raise _InvalidRecordError(
                    f"invalid attributes {format_value(attributes)}; the only attributes are "
                    'media_type, with a value such as "image/png", and home, with a region\'s name'
                ) from error
        return attributes

    def _holds(self, attribute: str, name: str, value: object) -> bool:
        """Return whether a field holds an attribute, rather than an application's own value."""
        if attribute == "media_type":
            # Applications also use these names for categories such as "photo".
            return "/" in str(value)
        if canonical_name(name) == "home" and self._options.content_field:
            return value in self._options.regions
        return True

    def _check_unknown_fields(
        self, fields: Mapping[str, object], found: Mapping[str, object]
    ) -> None:
        """Reject a record if one of its unknown fields may not be dropped.

        Args:
            found: The properties that the record has already specified in known fields.
        """
        for name, value in fields.items():
            meaning = _suspected_meaning(name, value)
            if not meaning or found.get(meaning) is not None:
                continue
            if meaning == "tenant" and self._options.default_tenant in (None, str(value)):
                continue
            if meaning == "encoding" and is_encoding_field(name) and not _mentions_base64(value):
                # An unsupported encoding gets here only if --content-encoding overrides it.
                continue
            fix = {
                "encoding": 'replace it with an encoding of "base64" or "hex"',
                "expiry": "convert it to ttl_seconds, the seconds that remain, or to expires_at_ms",
            }.get(meaning, f"rename it to {_NEAR_MISSES[meaning][0]}")
            raise _InvalidRecordError(
                f"the {self._noun} {format_value(name)} is {format_value(value)}, and may be the "
                f"document's {meaning}. If it is, {fix}; if not, pass --ignore {_quote_name(name)}"
            )
        if self._options.content_field is None:
            is_overridden = self._options.content_encoding is not None
            unknown = [name for name in fields if not (is_overridden and is_encoding_field(name))]
            if unknown:
                raise _InvalidRecordError(unknown_fields_message(unknown, self._noun))


def _find_field(fields: Mapping[str, object], names: Collection[str]) -> str | None:
    """Return the field with the first of ``names`` that is present. Exact names take priority."""
    if not fields:
        return None
    for name in names:
        if name in fields:
            return name
    present = list(map(canonical_name, fields))
    for name in map(canonical_name, names):
        if name in present:
            first, *others = (field for field in fields if canonical_name(field) == name)
            if others:
                raise _InvalidRecordError(
                    f"{format_value(first)} and {format_value(others[0])} mean the same; remove one"
                )
            return first
    return None


def _pop_key(fields: dict[str, object]) -> tuple[str, object]:
    name = _find_field(fields, _KEY_NAMES) or _KEY_NAMES[0]
    key = fields.pop(name, None)
    # An integer has one spelling, unlike a float, which may have been "17", "17.0" or "17.00".
    return name, str(key) if type(key) is int else key


def _pop_ttl(fields: dict[str, object]) -> tuple[str, object]:
    name = _find_field(fields, _TTL_NAMES) or _TTL_NAMES[0]
    ttl = fields.pop(name, None)
    if ttl is None or not str(ttl).strip():
        return name, None
    if canonical_name(name) == "ttl":
        if str(ttl).strip() in _NO_EXPIRY_VALUES:
            return name, None
        if (parse_ttl(ttl) or 0) >= _TTL_LOOKS_LIKE_TIMESTAMP_MIN:
            raise _InvalidRecordError(
                f"{name} is {format_value(ttl)}, which looks like a Unix time; convert it to the "
                "seconds that remain, or name the column ttl_seconds if it is a duration"
            )
    return name, ttl


def _pop_number(fields: dict[str, object], wanted: str, maximum: int) -> int | None:
    name = _find_field(fields, [wanted])
    if name is None:
        return None
    value = fields.pop(name)
    number = parse_whole_number(value, maximum)
    if number is None and str(value).strip().lower() not in (*_NEUTRAL_VALUES, ""):
        allowed = f"a whole number from 1 to {maximum}"
        raise _InvalidRecordError(invalid_field_message(name, value, allowed))
    return number


def _pop_subjects(fields: dict[str, object], *, is_table: bool) -> dict[str, Any]:
    """Return the fields of ``Document`` that hold a record's subjects."""
    plain, hashed, key_id_name = (_find_field(fields, [name]) for name in SUBJECT_FIELDS)
    key_id, found = fields.pop(key_id_name, None) if key_id_name else None, dict[str, Any]()
    if plain:
        found["subjects"] = parse_subjects(plain, fields.pop(plain), is_cell=is_table)
    if hashed:
        parsed = parse_subject_hashes(hashed, fields.pop(hashed), key_id)
        found["subject_hashes"], found["subject_key_id"] = parsed
    return found


def _parse_attributes_text(text: str) -> object:
    """Parse attributes in a table cell: JSON, or the Python literal that pandas writes."""
    if len(text) > _ATTRIBUTES_TEXT_CHARS_MAX or not text.startswith("{"):
        return text
    parsers: tuple[Callable[[str], object], ...] = (json.loads, ast.literal_eval)
    for parse in parsers:
        try:
            with warnings.catch_warnings(action="ignore"):
                return parse(text)
        except ValueError, SyntaxError, TypeError, RecursionError, MemoryError:
            continue
    return text


def _mentions_base64(value: object) -> bool:
    return isinstance(value, str) and value.lower().replace("-", "") in ("base64", "base64url")


@lru_cache(_CACHED_NAMES_MAX)
def meaning_suggested_by_name(name: str) -> str:
    """Return the property of a document, such as "tenant", that a name resembles, or ""."""
    name = canonical_name(name.removeprefix("attributes."))
    for meaning, (field, pattern) in _NEAR_MISSES.items():
        is_misspelt = difflib.get_close_matches(
            name, [canonical_name(field)], cutoff=_MISSPELLING_SIMILARITY_MIN
        )
        if is_misspelt or pattern.search(name):
            return meaning
    return ""


def _suspected_meaning(name: str, value: object) -> str:
    """Return the property of the document that an unknown field seems to hold, or ""."""
    if _mentions_base64(value):
        return "encoding"
    meaning = meaning_suggested_by_name(name)
    if meaning == "media type":
        return meaning if _MEDIA_TYPE_START_PATTERN.match(str(value)) else ""
    if meaning in ("encoding", "expiry") and str(value).strip().lower() in _NEUTRAL_VALUES:
        return ""
    return meaning


def _quote_name(name: str) -> str:
    """Quote a field name for a shell. Without punctuation, a name still matches its field."""
    return shlex.quote(name if name.isprintable() else canonical_name(name))


def _missing_content_message(fields: Mapping[str, object], wanted: str) -> str:
    others = [name for name in fields if not is_known_field(name)]
    is_nested = bool(fields) and all(isinstance(value, dict) for value in fields.values())
    if {"columns", "data"} <= fields.keys() or {"schema", "data"} <= fields.keys():
        return _PANDAS_ADVICE
    if is_nested and all(name.isdigit() for name in fields):
        return _PANDAS_ADVICE
    message = f"there is no field {wanted}"
    for name in others[:_LISTED_FIELDS_MAX]:
        if wanted == DOCUMENT_FIELDS[0] and difflib.get_close_matches(name, [wanted], cutoff=0.8):
            return (
                f"unknown field {format_value(name)}; did you mean content? If so, pass --column "
                f"{_quote_name(name)}"
            )
    if others:
        names = ", ".join(map(format_value, others[:_LISTED_FIELDS_MAX]))
        message += f"; the fields are {names}. Pass --column NAME to choose one"
    if others and len(others) == len(fields):
        select = ".value + {key}" if is_nested else "{key, content: .value}"
        message += f". If these names are keys, convert the file: jq -c 'to_entries[] | {select}'"
    return message


def _require_string(name: str, value: object) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, dict) and "0" in value:
        raise _InvalidRecordError(_PANDAS_ADVICE)
    fix = ""
    if isinstance(value, dict | list):
        fix = "; to store JSON, convert it to text first, for example with jq's tojson"
    elif not is_absent(value):
        fix = "; export it as text, because a conversion such as 007 to 7 cannot be undone"
    raise _InvalidRecordError(f"{name} is {format_value(value)}; it must be a string{fix}")


def _check_content_is_not_encoded(name: str, content: str) -> None:
    """Reject content that may stand for other bytes, in a record that specifies no encoding."""
    if match := _ENCODED_CONTENT_NAME_PATTERN.search(name):
        encoding = "hex" if match[0].lower() == "hex" else "base64"
        problem = f"the name {format_value(name)} suggests that the content is encoded"
        fix = f"pass --content-encoding {encoding} to decode it"
    elif not looks_like_encoded_bytes(content):
        return
    elif content.startswith("b"):
        problem = f"{name} is {format_value(content)}, which looks like Python's notation for bytes"
        fix = "export the bytes as Base64"
    else:
        problem = f"{name} is {format_value(content)}, which looks like PostgreSQL's bytea"
        fix = "pass --content-encoding bytea to decode it"
        if content.startswith("\\\\"):
            fix = "pass --escapes backslash --content-encoding bytea to decode it"
    raise _InvalidRecordError(
        f"{problem}; {fix}, or pass --content-encoding text to store it as it is written"
    )


def _decode_content(name: str, content: str, encoding: ContentEncoding) -> bytes:
    try:
        match encoding:
            case ContentEncoding.TEXT:
                return content.encode()
            case ContentEncoding.RAW:
                return content.encode(errors="surrogateescape")
            case ContentEncoding.BASE64:
                # Encoders wrap long lines. A space is not skipped, as it may be a corrupted "+".
                return base64.b64decode(content.replace("\r", "").replace("\n", ""), validate=True)
            case ContentEncoding.HEX:
                return bytes.fromhex(content.removeprefix("\\x"))
            case ContentEncoding.BYTEA if content.startswith("\\x"):
                return bytes.fromhex(content[2:])
    except UnicodeEncodeError as error:
        reason = f"{name} contains a lone surrogate such as \\ud800, which is not valid Unicode"
        if "\udc80" <= content[error.start] <= "\udcff":
            offset = len(content[: error.start].encode(errors="surrogateescape"))
            reason = (
                f"{invalid_utf_8_message(offset)}; if the content is binary, pass "
                "--content-encoding raw"
            )
        raise _InvalidRecordError(reason) from error
    except ValueError as error:
        raise _InvalidRecordError(_invalid_content_message(name, content, encoding)) from error
    raise _InvalidRecordError(_invalid_content_message(name, content, encoding))


def _invalid_content_message(name: str, content: str, encoding: ContentEncoding) -> str:
    label = "Base64" if encoding is ContentEncoding.BASE64 else encoding
    fix = "check whether it is truncated, or has another encoding"
    if "\\n" in content or content.startswith("\\\\"):
        fix = "if the file is the output of PostgreSQL's COPY, pass --escapes backslash"
    return f"{name} is {format_value(content)}, which is not valid {label}; {fix}"


def _with_key_of_release_0_2(
    document: Document, fields: Mapping[str, object], content_field: str
) -> Document:
    """Set ``key_of_incomplete_copy`` if that release stored the record under another key.

    With ``--column``, release 0.2 used a key and a TTL only under their exact names, and dropped
    the attributes.
    """
    key, ttl = (
        next((fields[name] for name in names if name in fields and name != content_field), None)
        for names in (_KEY_NAMES, _TTL_NAMES)
    )
    if not is_absent(key):
        return document
    old_key = derive_idempotency_key(document.content_as_bytes, parse_ttl(ttl))
    if old_key == document.idempotency_key:
        return document
    return msgspec.structs.replace(document, key_of_incomplete_copy=old_key)
