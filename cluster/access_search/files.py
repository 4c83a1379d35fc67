"""Reads access logs from plain or compressed files, and from standard input."""

import bz2
import gzip
import lzma
import shutil
import sys
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from compression import zstd
from contextlib import ExitStack, contextmanager
from functools import partial
from io import BufferedIOBase
from pathlib import Path
from typing import IO, Final, NamedTuple

from cluster.access_search.collecting import Collector
from cluster.access_search.evidence import Evidence
from cluster.access_search.parsing import FoundLine, parse_lines
from cluster.access_search.selection import Selection
from cluster.errors import CommandError
from cluster.spool import Spool, SpooledFile
from kvnode.security.identity import is_valid_name

_DECOMPRESSOR_BY_MAGIC: Final[Mapping[bytes, Callable[[IO[bytes]], BufferedIOBase]]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\0": lzma.open,
    b"\x28\xb5\x2f\xfd": zstd.open,
}
#: A longer line is searched in pieces, so that a file without line breaks needs limited memory.
_LINE_BYTES_MAX: Final = 16 * 1024 * 1024
#: A remote cluster needs a request for the hash in each tenant.
_OTHER_TENANTS_MAX: Final = 100
_STDIN: Final = Path("-")


class Search(NamedTuple):
    """The result of ``search_files``."""

    evidence: Evidence
    #: Yields the selected lines in time order.
    matches: Callable[[], Iterator[FoundLine]]


@contextmanager
def search_files(
    files: Sequence[Path], selection: Selection, key_id: str | None, hash_in: Callable[[str], str]
) -> Iterator[Search]:
    """Search as much of the files as can be read. The evidence lists the errors.

    ``hash_in`` returns the hash of the selected subject or document in another tenant. Raises
    SpoolError.
    """
    evidence = Evidence(selection, key_id)
    errors = evidence.error_by_file
    with ExitStack() as opened:
        # All files are opened first, because they may be rotated during the search.
        sources: dict[str, IO[bytes]] = {}
        for file in dict.fromkeys(files):
            name = "standard input" if file == _STDIN else str(file)
            try:
                sources[name] = _open_seekable(file, opened)
            except OSError as error:
                errors[name] = f"cannot be read: {error.strerror}"
        collector = Collector(evidence, opened)
        for name, source in sources.items():
            has_lines = False
            for line in _read(name, source, errors):
                has_lines = True
                collector.add(name, line)
            # The rotation of an idle node's log leaves empty files.
            if not has_lines and any(_read_texts(name, source, errors)):
                evidence.files_without_lines.append(name)
        collector.finish()
        if not evidence.match_count and (selection.subject or selection.document):
            _count_mentions(evidence, sources, hash_in)
        yield Search(evidence, collector.matches)


def _count_mentions(
    evidence: Evidence, sources: Mapping[str, IO[bytes]], hash_in: Callable[[str], str]
) -> None:
    """Search again, for the subject or the document in any tenant and by anybody."""
    selection = evidence.selection
    others = sorted(evidence.tenants - {selection.tenant})
    others = [tenant for tenant in others if not tenant or is_valid_name(tenant)]
    tenant_by_hash = {selection.subject or selection.document: selection.tenant or ""}
    if len(others) > _OTHER_TENANTS_MAX:
        evidence.unsearched_reason = f"there are more than {_OTHER_TENANTS_MAX}"
    try:
        for tenant in others[:_OTHER_TENANTS_MAX]:
            tenant_by_hash[hash_in(tenant)] = tenant
    except CommandError as error:
        evidence.unsearched_reason = str(error)
    for name, source in sources.items() if others or selection.by is not None else ():
        for line, _ in filter(None, _read(name, source, evidence.error_by_file)):
            for found in tenant_by_hash.keys() & (line.document, *(line.subjects or ())):
                evidence.mention_count_by_tenant[tenant_by_hash[found]] += 1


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
