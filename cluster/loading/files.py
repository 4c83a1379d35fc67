"""Reads documents from files, directories and pipes, also from compressed files.

Rules
-----
1. Input can be read again with the same result. For that, the input of a pipe is kept in a
   temporary file first.
2. Compressed files are recognised by their first bytes. A file that unpacks to far more than a text
   would is refused, because it may be made to have no end.
3. Duplicates are found by digests. They take some 150 bytes of memory for each document; nothing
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
#: The first document with a key: the digest of its body, the number of its source, line and item.
_FIRST: Final = struct.Struct(f"<{DIGEST_BYTES}sIQQ")
_GZIP: Final = b"\x1f\x8b"
#: How much of a pipe may be kept on the disk.
_KEPT_BYTES_MAX: Final = 8 * 1024**3
#: How many times longer than a compressed file its text may be.
_EXPANSION_MAX: Final = 200
#: A text up to this length is read in any case.
_EXPANSION_FREE_BYTES: Final = 256 * 1024**2
_ZSTD: Final = b"\x28\xb5\x2f\xfd"


class SourceError(CommandError):
    code = EXIT_USAGE


class Source:
    """A file that can be read any number of times.

    Args:
        name: What messages call it.
        kept: A temporary file, which is removed when it is closed.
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
    """What is not read. In place of documents it gives the reason."""

    def __init__(self, reason: Unread | Skipped) -> None:
        super().__init__(Path(reason.place.file))
        self.reason = reason


def kept(name: str, stream: BinaryIO) -> Source:
    """Input that can be read only once, in a temporary file; see rule 1."""
    file = NamedTemporaryFile(prefix="stele-load-")  # noqa: SIM115 (the source closes it)
    why = ""
    try:
        while not why and (block := stream.read(_BLOCK_BYTES)):
            file.write(block)
            if file.tell() > _KEPT_BYTES_MAX:
                why = "it is too long for a pipe; save it to a file, and load that"
        file.flush()
    except OSError as error:
        why = f"it can't be read ({error.strerror})"
    except BaseException:
        file.close()
        raise
    if not why:
        return Source(Path(file.name), name, file)
    file.close()
    return Aside(Unread(Place(name), why))


def find_sources(paths: Iterable[Path], standard_input: BinaryIO | None = None) -> list[Source]:
    """Find the files to read: those in ``paths``, and those in directories, in order of name.

    Links are followed, and a file that has several names is read once. What is hidden is set aside,
    and so are the indexes of strfile (``x.dat`` beside ``x``). ``-`` is standard input. Raises
    SourceError if there is nothing.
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
            # This is a named pipe, such as a shell makes of <(command).
            with path.open("rb") as pipe:
                found[place] = kept(str(path), pipe)
    if not found:
        raise SourceError(f"{', '.join(map(str, paths))} holds no file to read.")
    return list(found.values())


def _files_in(directory: Path) -> Iterator[Source]:
    """All that a directory holds, at any depth. Links come last, so a file has its own name."""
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
            reason = f"this directory can't be read ({error.strerror})"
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
                yield Aside(Skipped(Place(str(file)), "it is no file"))
            elif not (file.suffix == ".dat" and file.stem in names and _is_index(file)):
                yield Source(file)
        folders.extend(reversed(inner))
        if hidden:
            more = f" and {len(hidden) - 3:,} more" if len(hidden) > 3 else ""
            which = f"what is hidden there ({', '.join(hidden[:3])}{more}); name it to load it"
            yield Aside(Skipped(Place(str(path)), which))


def _is_index(file: Path) -> bool:
    """Whether strfile has made a file. It begins with a small number in four bytes."""
    try:
        with file.open("rb") as stream:
            return stream.read(3) == bytes(3)
    except OSError:
        return False


def read_items(sources: Iterable[Source], asked: Asked) -> Iterator[Item]:
    items = chain.from_iterable(_read_source(source, asked) for source in sources)
    return _told_apart(items) if asked.keep_equal else items


def read_documents(
    sources: Sequence[Source], asked: Asked, seen: dict[bytes, bytes]
) -> Iterator[Item | Duplicate]:
    """Read all sources, and give each idempotency key to one document only.

    In place of another document with the key there is a Duplicate if it is the same document, or
    else a refusal.

    Args:
        seen: Empty, or as another reading of the same sources has left it.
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
            yield Refusal(item.place, f"its idempotency key belongs to the one at {place}")


def _told_apart(items: Iterable[Item]) -> Iterator[Item]:
    """Give each text that has no key of its own another key than equal ones before it."""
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
    """Read one source. An error becomes a refusal, so that the other sources are still read."""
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
        rest = "; nothing from here on was read" if begun else ""
        yield Unread(Place(source.name, error.line), f"{error}{rest}")
    except OSError as error:
        yield Unread(Place(source.name), f"it can't be read ({error.strerror or error})")


def read_lines(source: Source) -> Iterator[Line]:
    """Read the lines of one source, which is in UTF-8. Raises Unreadable, OSError."""
    with source.open() as stream:
        yield from lines_in(_unpacked(stream), entry_bytes_max(CONTENT_BYTES_MAX))


def _unpacked(stream: BufferedReader) -> Iterator[bytes]:
    """The content of a file in blocks, decompressed if need be. Raises Unreadable, OSError."""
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
                    f"it unpacks to more than {_EXPANSION_MAX} times its length, as no text "
                    "does; if you want it all the same, unpack it first"
                )
            yield block
    except (EOFError, BadGzipFile, zlib.error, zstd.ZstdError) as error:
        raise Unreadable("its compressed data is damaged, or was cut short") from error


def digest(text: str) -> bytes:
    """What is remembered of a text to recognise it."""
    return hashlib.blake2b(text.encode(), digest_size=DIGEST_BYTES).digest()
