"""Reads documents from files, directories and pipes, which may be compressed.

Rules
-----
1. Input can be read repeatedly with the same result. A pipe is therefore spooled to a temporary
   file first.
2. Compression is detected by magic number. A file that expands far more than text would is
   rejected, because it may be a decompression bomb.
3. Duplicates are detected by digest, which takes about 150 bytes of memory per document. Nothing
   else grows with the input.
"""

import hashlib
import os
import struct
import zlib
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from gzip import BadGzipFile, GzipFile
from io import BufferedReader
from itertools import chain
from operator import attrgetter
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import IO, BinaryIO, Final

import msgspec

from cluster.encodings import Line, Unreadable, entry_bytes_max, lines_in
from cluster.errors import EXIT_USAGE, CommandError
from cluster.loading import forms
from cluster.loading.documents import (
    Document,
    Duplicate,
    Item,
    Place,
    Refusal,
    Skipped,
    Unread,
    key_of,
)
from cluster.loading.forms import Asked
from cluster.zstd import zstd
from kvnode.record import CONTENT_BYTES_MAX

STANDARD_INPUT: Final = "-"
_BLOCK_BYTES: Final = 64 * 1024
DIGEST_BYTES: Final = 12
#: The first document with a given key: its content's digest, and its source, line and item.
_FIRST: Final = struct.Struct(f"<{DIGEST_BYTES}sIQQ")
_GZIP: Final = b"\x1f\x8b"
#: The limit on how much of a pipe is spooled to disk.
_KEPT_BYTES_MAX: Final = 8 * 1024**3
#: The highest compression ratio that is accepted.
_EXPANSION_MAX: Final = 200
#: Up to this decompressed size, any compression ratio is accepted.
_EXPANSION_FREE_BYTES: Final = 256 * 1024**2
_ZSTD: Final = b"\x28\xb5\x2f\xfd"


class SourceError(CommandError):
    """A path does not exist, or contains no files to load."""

    code = EXIT_USAGE


class Source:
    """An input file that can be read any number of times.

    Args:
        name: The name to use in messages.
        kept: The temporary file behind ``path``, which ``close`` deletes.
    """

    def __init__(self, path: Path, name: str = "", kept: IO[bytes] | None = None) -> None:
        self.name = name or str(path)
        self._path = path
        self._kept = kept

    def open(self) -> BufferedReader:
        return self._path.open("rb")

    def close(self) -> None:
        if self._kept is not None:
            self._kept.close()


class Aside(Source):
    """A source that is not read. It yields the reason instead of documents."""

    def __init__(self, reason: Unread | Skipped) -> None:
        super().__init__(Path(reason.place.file))
        self.reason = reason


def kept(name: str, stream: BinaryIO) -> Source:
    """Copy a pipe to a temporary file, so that it can be read repeatedly (rule 1)."""
    file = NamedTemporaryFile(prefix="stele-load-")  # noqa: SIM115 (the source closes it)
    why = ""
    try:
        while not why and (block := stream.read(_BLOCK_BYTES)):
            file.write(block)
            if file.tell() > _KEPT_BYTES_MAX:
                why = "the input is too large for a pipe; save it to a file, and load that"
        file.flush()
    except OSError as error:
        why = f"cannot be read ({error.strerror})"
    except BaseException:
        file.close()
        raise
    if not why:
        return Source(Path(file.name), name, file)
    file.close()
    return Aside(Unread(Place(name), why))


def find_sources(paths: Iterable[Path], standard_input: BinaryIO | None = None) -> list[Source]:
    """Return the files in ``paths``, and those in its directories, sorted by name.

    Symlinks are followed, and a file with several names is read once. Hidden files and strfile
    indexes (``x.dat`` next to ``x``) are skipped. ``-`` is standard input. Raises SourceError if
    there are no files.
    """
    paths = list(paths)
    found: dict[Path, Source] = {}
    for path in paths:
        stream = standard_input if str(path) == STANDARD_INPUT else None
        place = path.resolve() if stream is None else path
        if place in found:
            continue
        if stream is not None:
            found[place] = kept("standard input", stream)
        elif not path.exists():
            raise SourceError(f"{path} does not exist.")
        elif path.is_dir():
            for file in _files_in(path):
                found.setdefault(Path(file.name).resolve(), file)
        elif path.is_file():
            found[place] = Source(path)
        else:
            # A named pipe, such as the shell creates for <(command).
            with path.open("rb") as pipe:
                found[place] = kept(str(path), pipe)
    if not found:
        raise SourceError(f"{', '.join(map(str, paths))} contains no files to load.")
    return list(found.values())


def _files_in(directory: Path) -> Iterator[Source]:
    """Yield a directory's files recursively. Symlinks come last, so real names are preferred."""
    folders, links, entered = [directory], deque[Path](), set[Path]()
    while folders or links:
        path = folders.pop() if folders else links.popleft()
        if not path.is_dir():
            yield Source(path)
            continue
        if path.resolve() in entered:
            continue
        entered.add(path.resolve())
        try:
            with os.scandir(path) as found:
                entries = sorted(found, key=attrgetter("name"))
        except OSError as error:
            reason = f"the directory cannot be read ({error.strerror})"
            yield Aside(Unread(Place(str(path)), reason))
            continue
        inner = []
        hidden = [entry.name for entry in entries if entry.name.startswith(".")]
        names = {entry.name for entry in entries}
        for entry in [one for one in entries if one.name not in hidden]:
            file = path / entry.name
            if entry.is_symlink():
                links.append(file)
            elif entry.is_dir():
                inner.append(file)
            elif not entry.is_file():
                yield Aside(Skipped(Place(str(file)), "not a regular file"))
            elif not (file.suffix == ".dat" and file.stem in names and _is_index(file)):
                yield Source(file)
        folders.extend(reversed(inner))
        if hidden:
            more = f" and {len(hidden) - 3:,} more" if len(hidden) > 3 else ""
            which = (
                f"hidden files ({', '.join(hidden[:3])}{more}); name them explicitly to load them"
            )
            yield Aside(Skipped(Place(str(path)), which))


def _is_index(file: Path) -> bool:
    """Return whether a file is a strfile index, which starts with a small 32-bit number."""
    try:
        with file.open("rb") as stream:
            return stream.read(3) == bytes(3)
    except OSError:
        return False


def read_items(sources: Iterable[Source], asked: Asked) -> Iterator[Item]:
    """Yield the documents, rejections and skipped parts of all sources, including duplicates."""
    items = chain.from_iterable(_read_source(source, asked) for source in sources)
    return _told_apart(items) if asked.keep_equal else items


def read_documents(
    sources: Sequence[Source], asked: Asked, seen: dict[bytes, bytes]
) -> Iterator[Item | Duplicate]:
    """Read all sources, and yield only the first document for each idempotency key.

    A later document with that key becomes a Duplicate if it is equal, and is rejected otherwise.

    Args:
        seen: Empty, or the state that an earlier pass over the same sources left in it.
    """
    numbers = {source.name: number for number, source in enumerate(sources)}
    for item in read_items(sources, asked):
        if not isinstance(item, Document):
            yield item
            continue
        (file, *where), key = item.place, item.idempotency_key
        body = digest(key_of(item.data, item.ttl_seconds, attributes=item.attributes))
        own = _FIRST.pack(body, numbers[file], *where)
        first = seen.setdefault(digest(key), own)
        first_body, number, *where = _FIRST.unpack(first)
        if first == own:
            yield item
        elif first_body == body:
            yield Duplicate(item.place, key)
        else:
            place = Place(sources[number].name, *where)
            yield Refusal(
                item.place, f"the idempotency key is already used by the document at {place}"
            )


def _told_apart(items: Iterable[Item]) -> Iterator[Item]:
    """Number the derived keys of equal documents, so that each of them is stored."""
    seen: Counter[bytes] = Counter()
    for item in items:
        if isinstance(item, Document):
            content, attributes = item.data, item.attributes
            if item.idempotency_key == key_of(content, item.ttl_seconds, 0, attributes):
                made = digest(item.idempotency_key)
                key = key_of(content, item.ttl_seconds, seen[made], attributes)
                seen[made] += 1
                yield msgspec.structs.replace(item, idempotency_key=key)
                continue
        yield item


def _read_source(source: Source, asked: Asked) -> Iterator[Item]:
    """Read one source. Errors become rejections, so that the other sources are still read."""
    if isinstance(source, Aside):
        yield source.reason
        return
    begun = False
    try:
        with source.open() as stream:
            # A binary file is stored as it is, even if it is an archive.
            is_binary = asked.form is forms.Form.BINARY
            blocks = (
                iter(partial(stream.read, _BLOCK_BYTES), b"") if is_binary else _unpacked(stream)
            )
            for item in forms.read(source.name, blocks, asked):
                yield item
                begun = True
    except Unreadable as error:
        rest = "; the rest of the file was not read" if begun else ""
        yield Unread(Place(source.name, error.line), f"{error}{rest}")
    except OSError as error:
        yield Unread(Place(source.name), f"cannot be read ({error.strerror or error})")


def read_lines(source: Source) -> Iterator[Line]:
    """Yield the lines of a UTF-8 source. Raises Unreadable or OSError."""
    with source.open() as stream:
        yield from lines_in(_unpacked(stream), entry_bytes_max(CONTENT_BYTES_MAX))


def _unpacked(stream: BufferedReader) -> Iterator[bytes]:
    """Yield a file's content in blocks, decompressed if necessary. Raises Unreadable, OSError."""
    first = stream.peek(len(_ZSTD))
    unpacked: BinaryIO | GzipFile | zstd.ZstdFile = stream
    if first.startswith(_GZIP):
        unpacked = GzipFile(fileobj=stream)
    elif first.startswith(_ZSTD):
        unpacked = zstd.ZstdFile(stream)
    length = 0
    try:
        while block := unpacked.read(_BLOCK_BYTES):
            length += len(block)
            allowed = max(_EXPANSION_FREE_BYTES, _EXPANSION_MAX * stream.tell())
            if unpacked is not stream and length > allowed:
                raise Unreadable(
                    f"the file expands to more than {_EXPANSION_MAX} times its size, which is "
                    "implausible for text; to load it anyway, decompress it first"
                )
            yield block
    except (EOFError, BadGzipFile, zlib.error, zstd.ZstdError) as error:
        raise Unreadable("the compressed data is corrupt or truncated") from error


def digest(text: str) -> bytes:
    """Return a short hash of a string, to keep in memory in its place."""
    return hashlib.blake2b(text.encode(), digest_size=DIGEST_BYTES).digest()
