"""Converts records to backup lines (``kvnode.views.backup``) and back, without loss."""

import hashlib

import msgspec

from kvnode.model.attributes import decode_attributes
from kvnode.model.codec import decode, encode, required_version
from kvnode.model.endings import TRACE_BYTES, Cause, Ending, decode_traces, encode_traces
from kvnode.model.record import (
    ATTRIBUTES_BYTES_MAX,
    CHECKSUM_BYTES,
    CONTENT_BYTES_MAX,
    FINGERPRINT_BYTES,
    Create,
    Record,
    Tombstone,
    TombstoneMark,
)
from kvnode.rpc.batches import check_timestamp_ms
from kvnode.topology.ids import (
    DocumentId,
    format_document_id,
    is_derived_from_key,
    parse_document_id,
)
from kvnode.views.backup import BackupLine, DeletedDocument, DocumentEnding

_ALL_ZERO_FINGERPRINT = bytes(FINGERPRINT_BYTES)
#: What an unnamed tombstone names.
_NO_DOCUMENT = DeletedDocument(0)
_GENERATION_LIMIT = 1 << 63


def required_record_version(line: BackupLine) -> int:
    """Return the oldest record version that can hold a line. Raises ValueError for bad Base64.

    Subjects count like generations, because both need cluster format 6. Earlier releases would
    store them without an index, so that no erasure finds them.
    """
    needs_format_6 = line.has_generation or has_subjects(line)
    sizes = len(line.content_bytes), len(line.attributes)
    return required_version(
        *sizes,
        erased=line.erased,
        has_generation=needs_format_6,
        has_ending=line.ending is not None,
    )


def has_subjects(line: BackupLine) -> bool:
    """Return whether a line's document has subjects. Raises CorruptRecord."""
    return b"subjects" in line.attributes and bool(decode_attributes(line.attributes).subjects)


def record_to_line(document_id: bytes, encoded: bytes) -> BackupLine:
    """Return the backup line for an encoded record. Raises CorruptRecord."""
    record = decode(document_id, encoded)
    create, tombstone = record.create, record.tombstone
    text = format_document_id(document_id)
    named = None
    if tombstone is not None and tombstone.is_named:
        named = DeletedDocument(tombstone.created_at_ms, tombstone.expires_at_ms)
    if create is None:
        assert tombstone is not None
        return BackupLine(
            text,
            deleted_at_ms=tombstone.deleted_at_ms,
            delete_at_ms=tombstone.purge_at_ms,
            erased=tombstone.erased,
            generation=tombstone.generation,
            deleted_document=named,
            ending=_ending_to_json(tombstone),
        )
    try:
        content = create.content.decode()
    except UnicodeDecodeError:
        content = None
    is_sha256 = hashlib.sha256(create.content).digest() == create.checksum
    line = BackupLine(
        text,
        content,
        create.created_at_ms,
        create.expires_at_ms,
        "" if create.fingerprint == _ALL_ZERO_FINGERPRINT else create.fingerprint.hex(),
        "" if is_sha256 else create.checksum.hex(),
        tombstone.deleted_at_ms if tombstone else None,
        tombstone.purge_at_ms if tombstone else 0,
        attributes=create.attributes,
        generation=create.generation,
        deleted_document=named,
        ending=_ending_to_json(tombstone) if tombstone else None,
    )
    return line.with_base64_content(create.content) if content is None else line


def line_to_record(line: BackupLine) -> tuple[DocumentId, bytes]:
    """Return the id and the encoded record for a backup line. Raises ValueError if invalid."""
    document_id = parse_document_id(line.id)
    if document_id is None:
        raise ValueError(f"invalid document id {line.id!r}")
    named = line.deleted_document or _NO_DOCUMENT
    named_times = named.created_at_ms, named.expires_at_ms
    for unix_ms in (line.created_at_ms, line.expires_at_ms, line.delete_at_ms, *named_times):
        check_timestamp_ms(unix_ms)
    if line.has_generation:
        _check_generation(document_id, line)
    create = tombstone = None
    if line.content is not None:
        content = _validated_content(line)
        create = Create(
            content,
            line.created_at_ms,
            line.expires_at_ms,
            _parse_hex(line.checksum, CHECKSUM_BYTES) or hashlib.sha256(content).digest(),
            _parse_hex(line.fingerprint, FINGERPRINT_BYTES) or _ALL_ZERO_FINGERPRINT,
            line.attributes,
            line.generation,
        )
    if line.deleted_at_ms is not None:
        check_timestamp_ms(line.deleted_at_ms)
        tombstone = Tombstone(
            line.deleted_at_ms, line.delete_at_ms, line.erased, line.generation, *named_times
        )
        if line.ending is not None:
            tombstone = _with_ending(tombstone, line.ending, line.id)
    if line.purged or (create is None and tombstone is None):
        raise ValueError(f"the line for {line.id} has no content or tombstone to restore")
    return document_id, encode(document_id, Record(create, tombstone))


def _ending_to_json(tombstone: Tombstone) -> DocumentEnding | None:
    if (ending := tombstone.ending) is None:
        return None
    names = {"cause": ending.cause.name.lower(), "mark": tombstone.mark.name.lower()}
    return msgspec.convert(
        {**names, "at_ms": ending.at_ms, "traces": ending.traces}, DocumentEnding
    )


def _with_ending(tombstone: Tombstone, given: DocumentEnding, document_id: str) -> Tombstone:
    """Return a tombstone with a line's ending. Raises ValueError if a record can't store that."""
    check_timestamp_ms(given.at_ms)
    traces = given.traces
    if len(traces) % TRACE_BYTES or traces != encode_traces(decode_traces(traces)):
        raise ValueError(f"the tombstone of {document_id} has invalid ending.traces")
    ending = Ending(Cause[given.cause.upper()], given.at_ms, traces)
    return msgspec.structs.replace(tombstone, mark=TombstoneMark[given.mark.upper()], ending=ending)


def _check_generation(document_id: DocumentId, line: BackupLine) -> None:
    """Raise ValueError unless a record can store a line's generation."""
    if not is_derived_from_key(document_id):
        raise ValueError(f"document {line.id} has a generation, but its id is not that of a key")
    if not 0 <= line.generation < _GENERATION_LIMIT:
        raise ValueError(f"document {line.id} has the invalid generation {line.generation}")
    is_named = (line.deleted_document or _NO_DOCUMENT).created_at_ms != 0
    if line.deleted_at_ms is not None and not is_named:
        raise ValueError(f"the tombstone of {line.id} lacks deleted_document.created_at_ms")


def _validated_content(line: BackupLine) -> bytes:
    """Return the content in a backup line. Raises ValueError if a record can't store it."""
    content = line.content_bytes
    if line.erased:
        raise ValueError(f"document {line.id} is marked as erased, but has content")
    if len(content) > CONTENT_BYTES_MAX or len(line.attributes) > ATTRIBUTES_BYTES_MAX:
        raise ValueError(
            f"document {line.id} is too large: the limits are {CONTENT_BYTES_MAX} bytes of content "
            f"and {ATTRIBUTES_BYTES_MAX} bytes of attributes"
        )
    if line.encoding and not line.attributes:
        try:
            content.decode()
        except UnicodeDecodeError:
            raise ValueError(
                f"document {line.id} has binary content but no attributes; binary content "
                "requires an attribute such as a content type"
            ) from None
    return content


def _parse_hex(text: str, size: int) -> bytes:
    """Decode ``size`` bytes from hexadecimal text. Empty text gives empty bytes."""
    decoded = bytes.fromhex(text)
    if text and len(decoded) != size:
        raise ValueError(f"a checksum or fingerprint must have {2 * size} hex digits, got {text!r}")
    return decoded
