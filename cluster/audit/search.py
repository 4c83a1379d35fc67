"""Searches every file below a directory, in plaintext and in the sealed values that open."""

import os
import stat
from collections.abc import Callable, Hashable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final, Generic, TypeVar

from cluster.audit import files
from cluster.audit.sealed import Decrypter, Keys

COMPRESSED: Final = "the file is compressed"
CORRUPT_TABLE: Final = "the table is corrupt, so any compressed blocks were not searched"
KEEPS_CHANGING: Final = "files were replaced faster than they could be searched"
KEY_FILE_MISSING: Final = "a key file is missing, so a copy of it may open more values"
NO_DATABASE: Final = "the directory has no database"
_LINK: Final = "links to directories are not followed"
_KEY_FILES: Final = ("KEYS.0", "KEYS.1")
#: The first bytes of zstd, gzip, xz and zip files.
_COMPRESSED_MAGICS: Final = (b"\x28\xb5\x2f\xfd", b"\x1f\x8b\x08", b"\xfd7zXZ\0", b"PK\x03\x04")
_ROUNDS_MAX: Final = 50

T = TypeVar("T", bound=Hashable)


@dataclass
class FileResult(Generic[T]):
    """What one file contains."""

    plaintext: set[T] = field(default_factory=set)
    sealed: set[T] = field(default_factory=set)
    size_bytes: int = 0
    opened_count: int = 0
    keyless_count: int = 0
    #: A complete table never changes, so it is searched only once.
    is_complete_table: bool = False
    #: Why the search was incomplete; empty if it was not.
    problem: str = ""


@dataclass
class AuditResult(Generic[T]):
    """What a directory contains."""

    files: dict[Path, FileResult[T]]
    #: The reason for each file or directory that was not searched completely.
    not_checked: dict[Path, str]


def audit(directory: Path, find: Callable[[bytes], Iterable[T]], longest: int) -> AuditResult[T]:
    """Apply ``find`` to everything that the files below a directory reveal.

    The directory's node may be running. It moves values to new files, and gives them new keys in a
    new log, so the search is repeated if a file disappears or a log appears.

    Args:
        find: Returns the matches in a piece of a file.
        longest: The length of the longest match, by which the pieces overlap.
    """
    results: dict[Path, FileResult[T]] = {}
    for _ in range(_ROUNDS_MAX):
        paths, problems = _list_files(directory)
        results = {path: results[path] for path in paths if path in results}
        has_changed = False
        with ExitStack() as stack:
            keys = _open_keys(paths, stack, problems)
            for path in sorted(paths, key=_is_log):
                if path in results and results[path].is_complete_table:
                    continue
                try:
                    results[path] = _search_file(path, keys, find, longest)
                except FileNotFoundError:
                    has_changed = True
                except OSError as error:
                    problems[path] = error.strerror or str(error)
        if not has_changed and {*filter(_is_log, _list_files(directory)[0])} <= {*paths}:
            break
    else:
        problems[directory] = KEEPS_CHANGING
    return AuditResult(results, _find_gaps(directory, results) | problems)


def _list_files(directory: Path) -> tuple[list[Path], dict[Path, str]]:
    """Return the regular files below a directory, and the entries that cannot be searched."""
    paths, problems = [], {}

    def note(error: OSError) -> None:
        path = Path(error.filename)
        if isinstance(error, FileNotFoundError) and path != directory and not path.is_symlink():
            # Opening it fails too, and that repeats the search.
            paths.append(path)
        else:
            problems[path] = error.strerror or str(error)

    for parent, directories, names in os.walk(directory, onerror=note):
        for path in (Path(parent, name) for name in (*directories, *names)):
            try:
                mode = path.stat().st_mode
            except OSError as error:
                note(error)
                continue
            if stat.S_ISREG(mode):
                paths.append(path)
            elif stat.S_ISDIR(mode) and path.is_symlink():
                problems[path] = _LINK
    return sorted(paths), problems


def _open_keys(paths: Iterable[Path], stack: ExitStack, problems: dict[Path, str]) -> Keys:
    keys = Keys()
    for path in paths:
        if path.name.startswith("KEYS"):
            try:
                keys.add(stack.enter_context(path.open("rb")))
            except OSError as error:
                problems[path] = error.strerror or str(error)
    return keys


def _is_log(path: Path) -> bool:
    return path.suffix == ".log" or path.name.startswith("MANIFEST-")


def _search_file(
    path: Path, keys: Keys, find: Callable[[bytes], Iterable[T]], longest: int
) -> FileResult[T]:
    result, decrypter = FileResult[T](), Decrypter(keys)

    def collect(matches: set[T], chunks: Iterable[bytes]) -> None:
        piece = b""
        for chunk in chunks:
            piece = piece[-longest:] + chunk
            matches.update(find(piece))

    def search(read: Callable[[BinaryIO], Iterable[bytes]]) -> None:
        collect(result.plaintext, read(file))
        collect(result.sealed, decrypter.decrypt(read(file)))

    with path.open("rb") as file:
        result.size_bytes = os.fstat(file.fileno()).st_size
        result.is_complete_table = files.is_complete_table(file)
        if _is_log(path):
            # The name may also belong to a text file, in which no byte is a header.
            collect(result.plaintext, files.chunks(file))
            search(files.joined_log)
        else:
            search(files.chunks)
        if result.is_complete_table:
            try:
                search(files.decompressed_blocks)
            except files.CorruptTable:
                result.problem = CORRUPT_TABLE
        elif file.read(8).startswith(_COMPRESSED_MAGICS):
            result.problem = COMPRESSED
    result.opened_count, result.keyless_count = decrypter.opened_count, decrypter.keyless_count
    return result


def _find_gaps(directory: Path, results: dict[Path, FileResult[T]]) -> dict[Path, str]:
    """Return the reasons why finding nothing in these files would prove too little."""
    gaps = {path: result.problem for path, result in results.items() if result.problem}
    for path, result in results.items():
        is_sealed = result.opened_count or result.keyless_count
        if is_sealed and (result.is_complete_table or _is_log(path)):
            missing = (path.with_name(name) for name in _KEY_FILES)
            gaps |= {file: KEY_FILE_MISSING for file in missing if file not in results}
    if not any(path.name.startswith("MANIFEST-") for path in results):
        gaps[directory] = NO_DATABASE
    return gaps
