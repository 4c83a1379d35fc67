"""Reads documents from files, directories and pipes, which may be compressed.

Rules
-----
1. Input can be read repeatedly with the same result. A pipe is therefore spooled to an encrypted
   temporary file first.
2. Compression is detected by magic number. A file that expands far more than text would is
   rejected, because it may be a decompression bomb.
3. Duplicates are detected by keeping hashes of each document's key and content, which takes about
   150 bytes of memory per document. No other memory use grows with the size of the input.
"""

import codecs
import hashlib
import os
import struct
import zlib
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from compression import zstd
from contextlib import ExitStack
from functools import partial
from gzip import BadGzipFile, GzipFile
from io import BufferedReader, BytesIO
from itertools import chain, islice
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

from msgspec.structs import replace

from cluster.encodings import count_line_breaks, input_record_bytes_max
from cluster.errors import EXIT_USAGE, CommandError
from cluster.loading import formats, names
from cluster.loading.documents import (
    Document,
    DuplicateDocument,
    FilePosition,
    ParsedItem,
    RejectedInput,
    SkippedInput,
    UnreadableFile,
    derive_idempotency_key,
)
from cluster.loading.fields import Record
from cluster.loading.formats import InputOptions
from kvnode.config.encodings import UnreadableFileError
from kvnode.model.record import CONTENT_BYTES_MAX
from kvnode.model.subjects import SUBJECTS_PER_DOCUMENT_MAX

# `stele put` rarely needs a spool, whose cipher is slow to import.
# ruff: noqa: PLC0415
if TYPE_CHECKING:
    from cluster.spool import Spool

STDIN_PATH_ARGUMENT: Final = "-"
_READ_BLOCK_BYTES: Final = 64 * 1024
#: The length of the hashes that ``short_digest`` returns.
SHORT_DIGEST_BYTES: Final = 12
#: Packs the first occurrence of an idempotency key: the document's digest, the number of its source
#: file, its line number and its object number.
_DIGEST_AND_POSITION_STRUCT: Final = struct.Struct(f"<{SHORT_DIGEST_BYTES}sIQQ")
_GZIP_MAGIC: Final = b"\x1f\x8b"
#: The limit on how much of a pipe is spooled to disk.
_SPOOL_BYTES_MAX: Final = 8 * 1024**3
#: The highest compression ratio that is accepted.
_COMPRESSION_RATIO_MAX: Final = 200
#: Up to this decompressed size, any compression ratio is accepted.
_COMPRESSION_CHECK_AFTER_BYTES: Final = 256 * 1024**2
#: The limit on a file that may be read into memory at once.
WHOLE_TEXT_BYTES_MAX: Final = 1024**3
_ZSTD_MAGIC: Final = b"\x28\xb5\x2f\xfd"


class InputPathError(CommandError):
    """A path does not exist, or contains no files to load."""

    default_exit_code = EXIT_USAGE


class InputFile:
    """An input file that can be read any number of times.

    Args:
        name: The name to use in messages.
        spool: The content, if ``path`` is a pipe. ``close`` deletes it.
        key: If set, the whole file is one document with this key.
    """

    def __init__(
        self, path: Path, name: str = "", spool: Spool | bytes | None = None, key: str = ""
    ) -> None:
        self.key = key
        self.name = name or str(path)
        self._path = path
        self._spool = spool

    def open(self) -> BufferedReader:
        if isinstance(self._spool, bytes):
            return BufferedReader(BytesIO(self._spool))
        if self._spool is not None:
            from cluster.spool import SpooledFile

            return BufferedReader(SpooledFile(self._spool, 0, self._spool.size), _READ_BLOCK_BYTES)
        return self._path.open("rb")

    def close(self) -> None:
        if not isinstance(self._spool, bytes | None):
            self._spool.close()


class SkippedInputFile(InputFile):
    """An input file that is skipped instead of read. ``reason`` explains why."""

    def __init__(self, reason: UnreadableFile | SkippedInput) -> None:
        super().__init__(Path(reason.position.file))
        self.reason = reason


def copy_pipe_to_temporary_file(name: str, stream: BinaryIO) -> InputFile:
    """Copy a pipe's content, so that it can be read more than once. One block stays in memory."""
    blocks = iter(partial(stream.read, _READ_BLOCK_BYTES), b"")
    try:
        head = [*islice(blocks, 2)]
        copy = b"".join(head) if len(head) < 2 else _write_spool(chain(head, blocks))
    except UnreadableFileError as error:
        problem = str(error)
    except OSError as error:
        problem = f"cannot be read ({error.strerror})"
    else:
        return InputFile(Path(name), name, copy)
    return SkippedInputFile(UnreadableFile(FilePosition(name), problem))


def _write_spool(blocks: Iterable[bytes]) -> Spool:
    """Raises UnreadableFileError, or OSError if the blocks cannot be read."""
    from cluster.spool import Spool, SpoolError

    try:
        with ExitStack() as on_failure:
            spool = on_failure.enter_context(Spool())
            for block in blocks:
                spool.write(block)
                if spool.size > _SPOOL_BYTES_MAX:
                    raise UnreadableFileError(
                        "the input is too large for a pipe; save it to a file, and load that"
                    )
            # A read flushes the last block, for which there may be no space.
            spool.read_at(0, 1)
            on_failure.pop_all()
    except SpoolError as error:
        raise UnreadableFileError(
            f"cannot be buffered in {error.filename} ({error.strerror}); free some space there, "
            "or set TMPDIR to another directory"
        ) from error
    return spool


def find_input_files(
    paths: Iterable[Path], standard_input: BinaryIO | None = None, *, with_hidden: bool = False
) -> list[InputFile]:
    """Return the input files for ``paths``. Directories are searched recursively, in name order.

    The path ``-`` is standard input. Symlinks are followed, but each file is returned only once. In
    directories, the ``.dat`` indexes of fortune files are skipped, and so are hidden files unless
    ``with_hidden`` is set. Raises InputPathError if there are no files.
    """
    paths = list(paths)
    found_sources: dict[Path, InputFile] = {}
    for path in paths:
        stream = standard_input if str(path) == STDIN_PATH_ARGUMENT else None
        resolved = _real_path(path) if stream is None else path
        if resolved in found_sources:
            continue
        if stream is not None:
            found_sources[resolved] = copy_pipe_to_temporary_file("standard input", stream)
        elif not path.exists():
            raise InputPathError(f"{path} does not exist.")
        elif path.is_dir():
            for file in _walk_files(path, with_hidden=with_hidden):
                found_sources.setdefault(_real_path(Path(file.name)), file)
        elif path.is_file():
            found_sources[resolved] = InputFile(path)
        else:
            # A named pipe, such as the shell creates for <(command).
            with path.open("rb") as pipe:
                found_sources[resolved] = copy_pipe_to_temporary_file(str(path), pipe)
    if not found_sources:
        raise InputPathError(f"{', '.join(map(str, paths))} contains no files to load.")
    return list(found_sources.values())


def find_named_files(
    paths: Iterable[Path], prefix: str = "", *, with_hidden: bool = False
) -> list[InputFile]:
    """Return the files for ``paths``, each with its name as its key. Raises InputPathError.

    A file in a directory is named by its path within that directory, and any other file by the last
    part of its path. A file with several names, through symlinks, is returned for each name.
    """
    paths = list(paths)
    found: dict[tuple[str, str], InputFile] = {}
    for path in paths:
        if str(path) == STDIN_PATH_ARGUMENT or (
            path.exists() and not (path.is_dir() or path.is_file())
        ):
            raise InputPathError(
                f"--by-name needs files or directories, but {path} is a stream. Use `stele put "
                "--binary --key KEY` to store it."
            )
        if not path.exists():
            raise InputPathError(f"{path} does not exist.")
        root = path if path.is_dir() else path.parent
        for file in (
            _walk_files(path, by_name=True, with_hidden=with_hidden)
            if path.is_dir()
            else [InputFile(path)]
        ):
            file.key = names.key_for_path(prefix, Path(file.name).relative_to(root).as_posix())
            found.setdefault((file.name, file.key), file)
    if not found:
        raise InputPathError(f"{', '.join(map(str, paths))} contains no files to load.")
    return list(found.values())


def _real_path(path: Path) -> Path:
    """Resolve symlinks. Unlike ``Path.resolve`` in some versions, this tolerates a loop."""
    return Path(os.path.realpath(path))


def _skipped(path: Path, description: str) -> InputFile:
    return SkippedInputFile(SkippedInput(FilePosition(str(path)), description))


def _walk_files(
    directory: Path, *, by_name: bool = False, with_hidden: bool = False
) -> Iterator[InputFile]:
    """Yield a directory's files recursively.

    Symlinks come last, so that a file is found under its real name before any link to it.

    Args:
        by_name: Whether every name matters. A directory is then entered under each of its names,
            and the indexes of fortune files are included.
    """
    folders, links, entered = [directory], deque[Path](), set[Path]()
    while folders or links:
        path = folders.pop() if folders else links.popleft()
        if not os.path.isdir(path):  # noqa: PTH112 (unlike Path.is_dir, it never raises)
            # Opening a broken link reports it, but opening a link to a pipe would block.
            is_special = os.path.exists(path) and not path.is_file()  # noqa: PTH110
            yield _skipped(path, "not a regular file") if is_special else InputFile(path)
            continue
        if by_name and path != directory and (problem := _find_link_problem(path, directory)):
            yield _skipped(path, problem)
            continue
        if not by_name and _real_path(path) in entered:
            continue
        entered.add(_real_path(path))
        try:
            with os.scandir(path) as scanned:
                entries = sorted(scanned, key=attrgetter("name"))
        except OSError as error:
            reason = f"the directory cannot be read ({error.strerror})"
            yield SkippedInputFile(UnreadableFile(FilePosition(str(path)), reason))
            continue
        inner = []
        hidden = [entry.name for entry in entries if entry.name[0] == "." and not with_hidden]
        siblings = {entry.name for entry in entries}
        for entry in [entry for entry in entries if entry.name[0] != "." or with_hidden]:
            file = path / entry.name
            if entry.is_symlink():
                links.append(file)
            elif entry.is_dir():
                inner.append(file)
            elif not entry.is_file():
                yield _skipped(file, "not a regular file")
            elif by_name or not (
                file.suffix == ".dat" and file.stem in siblings and _is_fortune_index_file(file)
            ):
                yield InputFile(file)
        folders.extend(reversed(inner))
        if hidden:
            more = f" and {len(hidden) - 3:,} more" if len(hidden) > 3 else ""
            yield _skipped(
                path, f"hidden files ({', '.join(hidden[:3])}{more}); pass --hidden to load them"
            )


def _find_link_problem(path: Path, root: Path) -> str:
    """Return why a directory below ``root`` must not be entered under this name, or "".

    Only one link per path is followed, because links can multiply the names without limit.
    """
    if not path.is_symlink():
        return ""
    if _real_path(path.parent).is_relative_to(_real_path(path)):
        return "a link to a directory that contains the link"
    if _real_path(path.parent) != _real_path(root) / path.parent.relative_to(root):
        return "a link to a directory, inside another linked directory"
    return ""


def _is_fortune_index_file(file: Path) -> bool:
    """Return whether a file looks like the binary ``.dat`` index of a fortune file."""
    try:
        with file.open("rb") as stream:
            return stream.read(3) == bytes(3)
    except OSError:
        return False


def parse_input_files(sources: Iterable[InputFile], options: InputOptions) -> Iterator[ParsedItem]:
    """Yield the documents, rejected input and skipped input of all files.

    Duplicate documents are not filtered out.
    """
    items = chain.from_iterable(_read_input_file(source, options) for source in sources)
    complete = (
        _with_subjects(item, options.subjects) if isinstance(item, Document) else item
        for item in items
    )
    return _make_duplicate_keys_unique(complete) if options.keep_duplicates else complete


def _with_subjects(document: Document, more: Sequence[str]) -> Document | RejectedInput:
    """Add subjects to a document. If its key is derived, derive it from all its subjects too."""
    if not (more or document.all_subjects):
        return document
    subjects = tuple(dict.fromkeys((*document.subjects, *more)))
    if (count := len(subjects) + len(document.subject_hashes)) > SUBJECTS_PER_DOCUMENT_MAX:
        reason = f"{count:,} subjects; the limit is {SUBJECTS_PER_DOCUMENT_MAX}"
        return RejectedInput(document.position, reason)
    key, document = document.idempotency_key, replace(document, subjects=subjects)
    if key != replace(document, subjects=(), subject_hashes=()).derive_key():
        return document
    return replace(
        document,
        idempotency_key=document.derive_key(),
        key_of_incomplete_copy=document.key_of_incomplete_copy or key,
    )


def read_deduplicated_documents(
    sources: Sequence[InputFile], options: InputOptions, seen: dict[bytes, bytes]
) -> Iterator[ParsedItem | DuplicateDocument]:
    """Read all sources, and yield only the first document for each key of each tenant.

    If a later document has the same key and content, it is yielded as a ``DuplicateDocument``. If
    it has the same key but differs, it is yielded as a ``RejectedInput``.

    Args:
        seen: Records the first document with each key. Pass an empty dictionary, or the dictionary
            from an earlier pass over the same sources.
    """
    numbers = {source.name: number for number, source in enumerate(sources)}
    for item in parse_input_files(sources, options):
        if not isinstance(item, Document):
            yield item
            continue
        (file, *where), key = item.position, item.idempotency_key
        expires_at_ms = item.expires_at_ms or 0
        derived = derive_idempotency_key(
            item.content_as_bytes,
            item.full_ttl_seconds,
            attributes=item.attributes,
            subjects=item.all_subjects,
        )
        body = short_digest(f"{derived} {expires_at_ms}")
        # An expired document does not occupy its key, which a later export may have reused.
        has_expired = 0 < expires_at_ms <= options.started_at_ms
        occurrence = _DIGEST_AND_POSITION_STRUCT.pack(body, numbers[file], *where)
        first = seen.setdefault(key_digest(key, item.tenant) + body * has_expired, occurrence)
        first_body, number, *where = _DIGEST_AND_POSITION_STRUCT.unpack(first)
        if first == occurrence:
            yield item
        elif first_body == body:
            yield DuplicateDocument(item.position, key, item.tenant)
        else:
            position = FilePosition(sources[number].name, *where)
            reason = f"the key is already used by the document at {position}"
            if item.is_named_file:
                reason = f"{position} has the same name; load each with its own --prefix"
            yield RejectedInput(item.position, reason)


def _make_duplicate_keys_unique(items: Iterable[ParsedItem]) -> Iterator[ParsedItem]:
    """Give identical documents different idempotency keys, so that all of them are stored.

    Each duplicate's derived key gets a counter. Keys that the user chose are not changed.
    """
    seen: Counter[bytes] = Counter()
    for item in items:
        if isinstance(item, Document) and item.idempotency_key == item.derive_key():
            digest = key_digest(item.idempotency_key, item.tenant)
            yield replace(item, idempotency_key=item.derive_key(seen[digest]))
            seen[digest] += 1
        else:
            yield item


def _read_input_file(source: InputFile, options: InputOptions) -> Iterator[ParsedItem]:
    """Read one input file. Errors are yielded, not raised, so that other files are still read."""
    if isinstance(source, SkippedInputFile):
        yield source.reason
        return
    has_yielded = False
    try:
        with source.open() as stream:
            # A binary file is stored as it is, even if it is an archive.
            is_binary = source.key or options.file_format is formats.InputFormat.BINARY
            blocks = (
                iter(partial(stream.read, _READ_BLOCK_BYTES), b"")
                if is_binary
                else _decompress(stream)
            )
            if source.key:
                yield formats.parse_named_file(source.name, source.key, blocks, options)
                return
            for item in formats.parse_file(source.name, blocks, options):
                yield item
                has_yielded = True
    except UnreadableFileError as error:
        rest = "; the rest of the file was not read" if has_yielded else ""
        yield UnreadableFile(FilePosition(source.name, error.line), f"{error}{rest}")
    except OSError as error:
        yield UnreadableFile(
            FilePosition(source.name), f"cannot be read ({error.strerror or error})"
        )


def read_json_records(source: InputFile) -> Iterator[Record | RejectedInput]:
    """Yield the objects of a JSON input file. Raises UnreadableFileError or OSError."""
    with source.open() as stream:
        text = formats.decode_file(_decompress(stream))
        yield from formats.read_json_records(
            source.name, text, input_record_bytes_max(CONTENT_BYTES_MAX)
        )


def read_text_blocks(source: InputFile, encoding: str | None = None) -> Iterator[str]:
    """Yield a text file in blocks, as ``to_utf_8`` does. Raises UnreadableFileError or OSError."""
    if isinstance(source, SkippedInputFile):
        skip = source.reason
        raise UnreadableFileError(
            skip.description if isinstance(skip, SkippedInput) else skip.reason
        )
    decoder, size, line = codecs.getincrementaldecoder("utf-8")(), 0, 1
    try:
        with source.open() as stream:
            for block in formats.decode_file(_decompress(stream), encoding):
                if (size := size + len(block)) > WHOLE_TEXT_BYTES_MAX:
                    raise UnreadableFileError(
                        f"the file has more than {WHOLE_TEXT_BYTES_MAX:,} bytes; split it"
                    )
                yield (text := decoder.decode(block))
                line += count_line_breaks(text)
        decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        raise UnreadableFileError(
            "the line is not valid UTF-8; pass --encoding, such as --encoding cp1252",
            line + count_line_breaks(error.object[: error.start].decode()),
        ) from None


def _decompress(stream: BufferedReader) -> Iterator[bytes]:
    """Yield a file's content in blocks, decompressed if necessary.

    Raises UnreadableFileError or OSError.
    """
    first = stream.peek(len(_ZSTD_MAGIC))
    unpacked: BinaryIO | GzipFile | zstd.ZstdFile = stream
    if first.startswith(_GZIP_MAGIC):
        unpacked = GzipFile(fileobj=stream)
    elif first.startswith(_ZSTD_MAGIC):
        unpacked = zstd.ZstdFile(stream)
    length = 0
    try:
        while block := unpacked.read(_READ_BLOCK_BYTES):
            length += len(block)
            allowed = max(_COMPRESSION_CHECK_AFTER_BYTES, _COMPRESSION_RATIO_MAX * stream.tell())
            if unpacked is not stream and length > allowed:
                raise UnreadableFileError(
                    f"the file expands to more than {_COMPRESSION_RATIO_MAX} times its size, "
                    "which is implausible for text; to load it anyway, decompress it first"
                )
            yield block
    except (EOFError, BadGzipFile, zlib.error, zstd.ZstdError) as error:
        raise UnreadableFileError(
            "the compressed data is corrupt or truncated; use another copy of the file"
        ) from error


def key_digest(key: str, tenant: str | None) -> bytes:
    """Return a short hash that identifies a tenant's key. A tenant's name contains no slash."""
    return short_digest(f"{tenant or ''}/{key}")


def short_digest(text: str) -> bytes:
    """Return a short hash of a string, for storing in place of the string to save memory."""
    return hashlib.blake2b(text.encode(), digest_size=SHORT_DIGEST_BYTES).digest()
