"""Reads access logs from plain or compressed files, and from standard input."""

import bz2
import gzip
import lzma
import shutil
import sys
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from io import BufferedIOBase
from pathlib import Path
from typing import IO, Final

from cluster.access_search.evidence import Evidence
from cluster.access_search.parsing import FoundLine, parse_lines
from cluster.access_search.selection import Selection
from cluster.spool import Spool, SpooledFile
from cluster.zstd import zstd

_DECOMPRESSOR_BY_MAGIC: Final[Mapping[bytes, Callable[[IO[bytes]], BufferedIOBase]]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\0": lzma.open,
    b"\x28\xb5\x2f\xfd": zstd.open,
}
#: A longer line is searched in pieces, so that a file without line breaks needs limited memory.
_LINE_BYTES_MAX: Final = 16 * 1024 * 1024
_STDIN: Final = Path("-")


def search_files(files: Sequence[Path], selection: Selection, key_id: str | None) -> Evidence:
    """Search as much of the files as can be read. The evidence lists the errors."""
    evidence = Evidence(selection, key_id)
    errors = evidence.error_by_file
    with ExitStack() as opened:
        # Each file stays open for both passes, because it may be rotated in between.
        sources: dict[str, IO[bytes]] = {}
        for file in dict.fromkeys(files):
            name = "standard input" if file == _STDIN else str(file)
            try:
                sources[name] = _open_seekable(file, opened)
            except OSError as error:
                errors[name] = f"cannot be read: {error.strerror}"
        for name, source in sources.items() if selection.needs_links else ():
            for found in filter(None, _read(name, source, errors)):
                selection.link(found.fields)
        # Only this pass counts, so a file that was truncated after the first one leaves a gap.
        for name, source in sources.items():
            has_lines = False
            for line in _read(name, source, errors):
                has_lines = True
                evidence.add(name, line)
            # The rotation of an idle node's log leaves empty files.
            if not has_lines and any(_read_texts(name, source, errors)):
                evidence.files_without_lines.append(name)
    return evidence


def _open_seekable(file: Path, opened: ExitStack) -> IO[bytes]:
    source = sys.stdin.buffer if file == _STDIN else opened.enter_context(file.open("rb"))
    if source.seekable():
        return source
    copy = opened.enter_context(Spool())
    shutil.copyfileobj(source, copy.as_file())
    return SpooledFile(copy, 0, copy.size).open()


def _read(name: str, source: IO[bytes], errors: dict[str, str]) -> Iterator[FoundLine | None]:
    return parse_lines(_read_texts(name, source, errors))


def _read_texts(name: str, source: IO[bytes], errors: dict[str, str]) -> Iterator[bytes]:
    """Yield a file's lines from its start, and add a failure to ``errors``."""
    try:
        source.seek(0)
        start = source.read(max(map(len, _DECOMPRESSOR_BY_MAGIC)))
        source.seek(0)
        magic = next(filter(start.startswith, _DECOMPRESSOR_BY_MAGIC), None)
        plain = _DECOMPRESSOR_BY_MAGIC[magic](source) if magic else source
        yield from iter(partial(plain.readline, _LINE_BYTES_MAX), b"")
    except (OSError, EOFError, zlib.error, lzma.LZMAError, zstd.ZstdError) as error:
        errors[name] = f"cannot be read to its end ({error}); if it is being rotated, try again"
