"""Writes the live documents of a backup as files that ``stele load`` can read.

Rules
-----
1. Loading an export restores each document's content, tenant, subjects and expiry time. If the
   export format cannot represent a document exactly, the document is skipped and counted.
2. Each document is exported with an idempotency key, so two documents with the same content stay
   separate. If the original key is not stored, a key is derived from the document's id.
3. With ``--with-ids``, each document is exported exactly as the backup stores it, as a JSON line
   that includes its id. ``stele load --with-ids`` then recreates the same records. If the id
   depends on the cluster's id or secret, the line also identifies them.
"""

import csv
import math
import os
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from enum import StrEnum
from functools import partial
from io import TextIOWrapper
from pathlib import Path
from typing import Final, NamedTuple, TextIO

import msgspec

from cluster.backup.format.origin import Origin
from cluster.backup.format.reading import document_id_of, is_live_document
from cluster.encodings import format_value
from cluster.loading.documents import (
    DOCUMENT_FIELDS,
    EXPORT_KEY_PREFIX,
    EXPORT_TEXT_SUFFIX,
    Document,
    FilePosition,
    RejectedInput,
)
from cluster.loading.excel import protect_row
from cluster.loading.fields import Record, is_absent
from cluster.loading.files import InputFile, read_json_records
from cluster.loading.keys import key_for_export
from docservice.client.arguments import TTL_SECONDS_MAX
from kvnode.config.encodings import UnreadableFileError
from kvnode.model.attributes import NO_ATTRIBUTES, decode_attributes
from kvnode.model.subjects import subject_key_id
from kvnode.runtime.paths import is_dir
from kvnode.services.backup.lines import has_subjects
from kvnode.topology.ids import is_derived_from_key, is_secret_id, parse_document_id
from kvnode.views.backup import BackupLine

_BYTE_ORDER_MARK: Final = "\ufeff"
#: The row number that pandas adds to a table in ``reset_index``.
_ROW_NUMBER_FIELD: Final = "index"
_CSV_COLUMNS: Final = (
    *DOCUMENT_FIELDS,
    *("tenant", "expires_at_ms", "original_ttl_seconds", "encoding"),
    *("subject_hashes", "subject_key_id", "attributes"),
)
#: The columns whose cells are JSON.
_CSV_JSON_COLUMNS: Final = ("subject_hashes", "attributes")


class ExportFormat(StrEnum):
    """The export formats: the values of ``--format``."""

    JSONL = "jsonl"
    CSV = "csv"
    #: A directory with one file per document, which holds no key, tenant, subject or expiry time.
    TEXT = "text"


#: Writes a document and returns True, or returns False if the format cannot hold it.
DocumentWriter = Callable[[BackupLine], bool]


class ExportedLine(NamedTuple):
    """A line of an export with ids. Release 0.2 wrote only the record."""

    record: BackupLine
    #: The id of the exported cluster, if the document has a key or subjects.
    cluster_id: str = ""
    #: The fingerprint of that cluster's secret, unless the document is the default tenant's.
    secret_id: str = ""


def live_documents(lines: Iterable[BackupLine], now_ms: int) -> Iterator[BackupLine]:
    """Yield the documents that are neither deleted nor expired, and no secret."""
    for line in lines:
        if not is_live_document(line, now_ms):
            continue
        if not ((document_id := parse_document_id(line.id)) and is_secret_id(document_id)):
            yield line


def loses_key(line: BackupLine, file_format: ExportFormat) -> bool:
    """Return whether a document has a key that an export without ids cannot include."""
    if line.attributes:
        has_key = decode_attributes(line.attributes).key is not None
        return has_key and file_format is ExportFormat.TEXT
    # A copy by ``stele recover`` has such an id too, but no key, and so no fingerprint.
    return is_derived_from_key(document_id_of(line)) and bool(line.fingerprint)


def read_exported_lines(sources: Iterable[InputFile]) -> Iterator[BackupLine]:
    """Yield the records in files of ``stele export --with-ids``. Raises UnreadableFileError."""
    return (line.record for line in read_exported_lines_with_origin(sources))


def read_exported_lines_with_origin(sources: Iterable[InputFile]) -> Iterator[ExportedLine]:
    """Yield the decoded lines of files that ``stele export --with-ids`` wrote.

    Raises UnreadableFileError if a line is invalid.
    """
    for source in sources:
        try:
            yield from map(_to_exported_line, read_json_records(source))
        except UnreadableFileError as error:
            raise UnreadableFileError(
                f"{FilePosition(source.name, error.line)} is not a line from `stele export "
                f"--with-ids`: {error}"
            ) from error
        except OSError as error:
            raise UnreadableFileError(
                f"{FilePosition(source.name)} cannot be read ({error.strerror})"
            ) from error


def _to_exported_line(record: Record | RejectedInput) -> ExportedLine:
    """Convert an exported object, which may have passed through a tool such as pandas.

    Such tools add a null for each missing field, and turn integers into floats. Raises
    UnreadableFileError.
    """
    if isinstance(record, RejectedInput):
        raise UnreadableFileError(record.reason, record.position.line)
    fields = {
        name: int(value) if isinstance(value, float) and value.is_integer() else value
        for name, value in record.fields.items()
        if name != _ROW_NUMBER_FIELD and (name == "content" or not is_absent(value))
    }
    cluster_id, secret_id = str(fields.pop("cluster_id", "")), str(fields.pop("secret_id", ""))
    unknown = [name for name in fields if name not in BackupLine.__struct_fields__]
    try:
        line = msgspec.convert(fields, BackupLine)
        line.content_bytes  # noqa: B018 (raises an error for invalid content)
    except msgspec.MsgspecError as error:
        reason = str(error)
    except ValueError:
        reason = "the content is not valid UTF-8 or Base64"
    else:
        if not (document_id := parse_document_id(line.id)) or line.content is None:
            reason = "the id or the content is missing"
        elif is_secret_id(document_id):
            reason = f"{line.id} is the id of a secret, which cannot be loaded; remove the line"
        elif unknown:
            reason = f"the field {format_value(unknown[0])} would be lost; remove it"
        else:
            return ExportedLine(line, cluster_id, secret_id)
    raise UnreadableFileError(reason, record.position.line)


@contextmanager
def open_export(
    target: Path,
    file_format: ExportFormat,
    now_ms: int,
    origin: Origin = Origin(),  # noqa: B008 (it is immutable)
    *,
    with_ids: bool = False,
    for_excel: bool = False,
) -> Iterator[DocumentWriter]:
    """Open an export, and yield a function that writes one document to it.

    The target file or directory appears only once the export is complete. Only its owner can read
    it.

    Args:
        target: A new file, a new directory for the text format, or "-" for standard output.
        with_ids: Whether to write complete backup records, including ids. Otherwise the input
            format of ``stele load`` is written.
        for_excel: Whether CSV also protects numbers and dates (``cluster.loading.excel``), and has
            a byte-order mark, without which Excel assumes a legacy encoding.
    """
    if str(target) == "-":
        if isinstance(sys.stdout, TextIOWrapper):
            sys.stdout.reconfigure(encoding="utf-8", newline="")
        yield _create_stream_writer(
            sys.stdout, file_format, now_ms, origin, with_ids=with_ids, for_excel=for_excel
        )
        return
    draft = target.with_name(f"{target.name}.unfinished")
    try:
        if file_format is ExportFormat.TEXT:
            draft.mkdir(mode=0o700)
            yield partial(_write_text_file, draft, origin)
        else:
            # The draft of a killed export would keep its mode.
            draft.unlink(missing_ok=True)
            with _create_private_file(draft) as stream:
                yield _create_stream_writer(
                    stream, file_format, now_ms, origin, with_ids=with_ids, for_excel=for_excel
                )
        draft.rename(target)
    finally:
        if is_dir(draft):
            shutil.rmtree(draft)
        draft.unlink(missing_ok=True)


def _create_private_file(path: Path) -> TextIO:
    return open(path, "x", encoding="utf-8", newline="", opener=partial(os.open, mode=0o600))


def _create_stream_writer(
    stream: TextIO,
    file_format: ExportFormat,
    now_ms: int,
    origin: Origin,
    *,
    with_ids: bool,
    for_excel: bool,
) -> DocumentWriter:
    if file_format is ExportFormat.JSONL:

        def write_json(line: BackupLine) -> bool:
            value = (
                _to_json_with_id(line, origin)
                if with_ids
                else _to_importable_json(line, now_ms, origin)
            )
            stream.write(msgspec.json.encode(value).decode() + "\n")
            return True

        return write_json

    stream.write(_BYTE_ORDER_MARK if for_excel else "")
    rows = csv.writer(stream, lineterminator="\n", quoting=csv.QUOTE_ALL)
    rows.writerow(_CSV_COLUMNS)

    def write_row(line: BackupLine) -> bool:
        fields = _to_importable_json(line, now_ms, origin)
        if not _is_plain_text(line) or "\0" in str(fields["idempotency_key"]):
            return False
        for name in _CSV_JSON_COLUMNS:
            if name in fields:
                fields[name] = msgspec.json.encode(fields[name]).decode()
        fields = protect_row(fields, only_formulas=not for_excel)
        rows.writerow([fields.get(name, "") for name in _CSV_COLUMNS])
        return True

    return write_row


def _write_text_file(directory: Path, origin: Origin, line: BackupLine) -> bool:
    content = line.content or ""
    if not _is_plain_text(line) or content.startswith(_BYTE_ORDER_MARK):
        return False
    if line.expires_at_ms or origin.tenant_of(line) or has_subjects(line):
        return False
    if decode_attributes(line.attributes).client_attributes != NO_ATTRIBUTES:
        return False
    with _create_private_file(directory / f"{line.id}{EXPORT_TEXT_SUFFIX}") as file:
        file.write(content)
    return True


def _to_json_with_id(line: BackupLine, origin: Origin) -> dict[str, object]:
    """Return a document as the JSON object of an ``ExportedLine``."""
    fields: dict[str, object] = msgspec.to_builtins(line)
    if origin.cluster_id and (is_derived_from_key(document_id_of(line)) or has_subjects(line)):
        fields["cluster_id"] = origin.cluster_id
    if origin.tenant_of(line):
        fields["secret_id"] = origin.secret_id
    return fields


def _to_importable_json(line: BackupLine, now_ms: int, origin: Origin) -> dict[str, object]:
    """Return a document as the JSON object that ``cluster.loading`` reads."""
    stored = decode_attributes(line.attributes)
    tenant, remaining_s, original_s = origin.tenant_of(line), None, None
    key_id = ""
    if stored.subjects:
        key_id = subject_key_id(bytes.fromhex(origin.cluster_id), origin.secret_id, tenant)
    if line.expires_at_ms:
        remaining_s = _valid_ttl_s((line.expires_at_ms - now_ms) // 1000)
        original_s = _valid_ttl_s(math.ceil((line.expires_at_ms - line.created_at_ms) / 1000))
    return Document(
        FilePosition(""),
        line.content_bytes if line.encoding else line.content or "",
        key_for_export(stored.key or f"{EXPORT_KEY_PREFIX}{line.id}", line.content_bytes),
        remaining_s,
        msgspec.to_builtins(stored.client_attributes),
        tenant=tenant,
        expires_at_ms=line.expires_at_ms or None,
        original_ttl_seconds=original_s,
        subject_hashes=tuple(subject.hex() for subject in stored.subjects),
        subject_key_id=key_id,
    ).as_json()


def _valid_ttl_s(seconds: int) -> int:
    return min(max(1, seconds), TTL_SECONDS_MAX)


def _is_plain_text(line: BackupLine) -> bool:
    """Return whether a document is non-blank plain text.

    Only such content can be exported as CSV or as text files without loss.
    """
    content = line.content or ""
    return not line.encoding and bool(content.strip()) and "\0" not in content
