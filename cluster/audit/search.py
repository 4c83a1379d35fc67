"""Searches every file below a directory, in plaintext and in the sealed values that open."""

import os
import stat
from collections.abc import Callable, Hashable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final

from cluster.audit import files
from cluster.audit.node_keys import PAGE_BYTES, starts_with_valid_page
from cluster.audit.sealed import Decrypter, Keys

ARCHIVE: Final = "the file is an archive, so any key files in it were not used"
COMPRESSED: Final = "the file is compressed"
CORRUPT_TABLE: Final = "the table is corrupt, so any compressed blocks were not searched"
ENCRYPTED: Final = "the file is encrypted with age"
KEEPS_CHANGING: Final = "files were replaced faster than they could be searched"
KEY_FILE_MISSING: Final = "a key file is missing, so a copy of it may open more values"
KEY_FILES_CUT: Final = "both key files are truncated, so a complete copy may open more values"
LOG_MISSING: Final = "the database lacks its *.log file, which has the latest writes"
NO_DATABASE: Final = "the directory has no database"
NO_VALID_PAGE: Final = (
    "no page of the key files is intact, so the node key that they need is unknown"
)
_LINK: Final = "links to directories are not followed"
_KEY_FILES: Final = ("KEYS.0", "KEYS.1")
#: The first bytes of zstd, gzip, xz, zip, bzip2, LZ4 and 7z files.
_COMPRESSED_MAGICS: Final = (
    *(b"\x28\xb5\x2f\xfd", b"\x1f\x8b\x08", b"\xfd7zXZ\0", b"PK\x03\x04"),
    *(b"BZh%d" % level for level in range(1, 10)),
    *(b"\x04\x22\x4d\x18", b"7z\xbc\xaf\x27\x1c"),
)
_TAR_MAGICS: Final = (b"ustar\x0000", b"ustar  \0")
_TAR_MAGIC_OFFSET: Final = 257
_AGE_MAGICS: Final = (b"age-encryption.org/", b"-----BEGIN AGE ENCRYPTED")
_ROUNDS_MAX: Final = 50


@dataclass
class FileResult[T: Hashable]:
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
class AuditResult[T: Hashable]:
    """What a directory contains."""

    files: dict[Path, FileResult[T]]
    #: The reason for each file or directory that was not searched completely.
    not_checked: dict[Path, str]
    #: The names of the node keys that key files need, and that the audit lacked.
    missing_node_keys: set[str]


def audit[T: Hashable](
    directory: Path,
    find: Callable[[bytes], Iterable[T]],
    longest: int,
    node_keys: Sequence[bytes] = (),
) -> AuditResult[T]:
    """Apply ``find`` to everything that the files below a directory reveal.

    The directory's node may be running. It moves values to new files, and gives them new keys in a
    new log, so the search is repeated if a file disappears or a log appears.

    Args:
        find: Returns the matches in a piece of a file.
        longest: The length of the longest match, by which the pieces overlap.
        node_keys: These are tried on every key file. One that needs another key is not checked.
    """
    results: dict[Path, FileResult[T]] = {}
    for _ in range(_ROUNDS_MAX):
        paths, problems = _list_files(directory)
        results = {path: results[path] for path in paths if path in results}
        has_changed = False
        with ExitStack() as stack:
            keys = Keys(node_keys)
            key_files = _open_key_files(paths, keys, stack, problems)
            missing = _check_node_keys(key_files, keys, problems)
            for path in sorted(paths, key=_is_log):
                if path in results and results[path].is_complete_table:
                    continue
                try:
                    results[path] = _search_file(path, keys, find, longest)
                except FileNotFoundError:
                    has_changed = True
                except OSError as error:
                    problems[path] = error.strerror or str(error)
            # The node may have wrapped its pages with a new key in the meantime.
            missing |= _check_node_keys(key_files, keys, problems)
        if missing or (
            not has_changed and {*filter(_is_log, _list_files(directory)[0])} <= {*paths}
        ):
            break
    else:
        problems[directory] = KEEPS_CHANGING
    return AuditResult(results, _find_gaps(directory, results) | problems, missing)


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

    for parent, directories, names in directory.walk(on_error=note):
        for path in (parent / name for name in (*directories, *names)):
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


def _open_key_files(
    paths: Iterable[Path], keys: Keys, stack: ExitStack, problems: dict[Path, str]
) -> dict[Path, BinaryIO]:
    """Add the key files and their copies, whatever their names, to ``keys``, and return them."""
    opened: dict[Path, BinaryIO] = {}
    for path in paths:
        try:
            with ExitStack() as closing:
                file = closing.enter_context(path.open("rb"))
                if path.name.startswith("KEYS") or starts_with_valid_page(file):
                    stack.push(closing.pop_all())
                    keys.add(file)
                    opened[path] = file
        except FileNotFoundError:
            # The search of this file fails too, and that repeats the round.
            continue
        except OSError as error:
            problems[path] = error.strerror or str(error)
    return opened


def _check_node_keys(
    key_files: dict[Path, BinaryIO], keys: Keys, problems: dict[Path, str]
) -> set[str]:
    """Note each key file that may be unreadable for lack of a node key, and return those keys."""
    missing: dict[Path, set[str] | None] = {}
    for path, file in key_files.items():
        try:
            if os.fstat(file.fileno()).st_size:
                missing[path] = keys.missing_node_keys(file)
        except OSError as error:
            problems[path] = error.strerror or str(error)
    known = {path.parent for path, names in missing.items() if names is not None}
    for path, names in missing.items():
        if names:
            problems[path] = f"the audit lacks the node key {', '.join(sorted(names))}"
        elif path.parent not in known:
            problems[path] = NO_VALID_PAGE
    return {name for names in missing.values() for name in names or ()}


def _is_log(path: Path) -> bool:
    return path.suffix == ".log" or path.name.startswith("MANIFEST-")


def _search_file[T: Hashable](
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
        elif (start := file.read(512)).startswith(_COMPRESSED_MAGICS):
            result.problem = COMPRESSED
        elif start.startswith(_AGE_MAGICS):
            result.problem = ENCRYPTED
        elif start.startswith(_TAR_MAGICS, _TAR_MAGIC_OFFSET):
            result.problem = ARCHIVE
    result.opened_count, result.keyless_count = decrypter.opened_count, decrypter.keyless_count
    return result


def _find_gaps[T: Hashable](directory: Path, results: dict[Path, FileResult[T]]) -> dict[Path, str]:
    """Return the reasons why finding nothing in these files would prove too little."""
    gaps = {path: result.problem for path, result in results.items() if result.problem}
    for path, result in results.items():
        is_sealed = result.opened_count or result.keyless_count
        if is_sealed and (result.is_complete_table or _is_log(path)):
            key_files = [path.with_name(name) for name in _KEY_FILES]
            gaps |= {file: KEY_FILE_MISSING for file in key_files if file not in results}
            sizes = [results[file].size_bytes for file in key_files if file in results]
            if sizes and result.keyless_count and all(not n or n % PAGE_BYTES for n in sizes):
                gaps.setdefault(key_files[0], KEY_FILES_CUT)
    # Copies often exclude such names. A database that is set aside may really have lost its log.
    with_log = {path.parent for path in results if path.suffix == ".log"}
    for database in {path.parent for path in results if path.name == "CURRENT"} - with_log:
        if not database.name.startswith("damaged-"):
            gaps[database] = LOG_MISSING
    if not any(path.name.startswith("MANIFEST-") for path in results):
        gaps[directory] = NO_DATABASE
    return gaps
