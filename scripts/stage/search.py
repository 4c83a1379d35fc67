"""Searches every file below a directory for a document's content, as ``stele audit`` does.

A search of the raw bytes proves nothing, because a node's rows are sealed (``cluster.audit``).
Backups are decoded too: they are compressed with zstd, and have fields in Base64 and hexadecimal.

No search passes for lack of a key. It fails if a key file names a node key that it does not have.
As a control, it also fails if a database has sealing keys and sealed values, but none of them
opens. Even so, finding nothing proves little unless the same search has found the live content.
"""

import base64
import hashlib
import re
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from compression import zstd
from pathlib import Path
from typing import Final

from cluster.audit import search as auditor
from cluster.secure.key_sources import find_node_keys
from scripts.stage.backups import decrypt_backup_file
from scripts.stage.cluster import ClusterError

_BASE64_FIELD: Final = re.compile(rb'"attributes": ?"([^"]+)"')
_HEX_FIELD: Final = re.compile(rb'"(?:fingerprint|checksum)": ?"([0-9a-f]+)"')
_MATCH_BYTES_MAX: Final = 1024
#: Tests search backups and logs too, and they corrupt tables and remove key files.
_HARMLESS: Final = {
    auditor.NO_DATABASE,
    auditor.CORRUPT_TABLE,
    auditor.KEY_FILE_MISSING,
    auditor.KEY_FILES_CUT,
    auditor.LOG_MISSING,
}


def traces_of(content: bytes, fingerprint: bytes = b"") -> dict[str, bytes]:
    """Return the byte strings that would reveal a document's content, by name."""
    checksum = hashlib.sha256(content).digest()
    traces = {
        "content": content,
        "content in base64": base64.b64encode(content).rstrip(b"="),
        "SHA-256": checksum,
        "SHA-256 in hex": checksum.hex().encode(),
    }
    if fingerprint:
        # A conflict's row has only the first eight bytes.
        start = fingerprint[:8]
        traces |= {"fingerprint": start, "fingerprint in hex": start.hex().encode()}
    return traces


def search(
    directory: Path, traces: Mapping[str, bytes], keys: Sequence[Path] = ()
) -> list[tuple[Path, str]]:
    """Return (file, name of the trace) for each trace in each file below a directory."""

    def find(piece: bytes) -> list[str]:
        return [name for name, trace in traces.items() if trace in piece]

    found = find_in_files(directory, find, max(map(len, traces.values()), default=1), keys)
    return [(path, name) for path in sorted(found) for name in traces if name in found[path]]


def find_in_database(directory: Path, pattern: bytes, keys: Sequence[Path] = ()) -> set[bytes]:
    """Return the matches of a regular expression in a node's files.

    Erasure does not cover corrupt databases that the node has moved aside, so those are skipped.
    """
    found = find_in_files(directory, re.compile(pattern).findall, _MATCH_BYTES_MAX, keys)
    return {
        match
        for path, matches in found.items()
        if not path.parent.name.startswith("damaged-")
        for match in matches
    }


def find_in_files[T: Hashable](
    directory: Path, find: Callable[[bytes], Iterable[T]], longest: int, keys: Sequence[Path] = ()
) -> dict[Path, set[T]]:
    """Return the matches in each file, sealed or not. Raises ClusterError if that is impossible.

    Args:
        keys: As for ``stele audit --keys``. A local cluster's keys are found without this, and so
            are those below the directory. The other arguments are those of ``audit``.
    """
    result = auditor.audit(directory, find, longest, find_node_keys(directory, keys).keys)
    found = {path: file.plaintext | file.sealed for path, file in result.files.items()}
    encrypted = {path for path in found if path.suffix == ".age"}
    for path in encrypted:
        content = decrypt_backup_file(path, directory)
        pieces = _decode_backup(content) if path.stem.endswith(".zst") else [content]
        found[path].update(*map(find, pieces))
    for path, reason in result.not_checked.items():
        if reason == auditor.COMPRESSED and path.suffix == ".zst":
            found[path].update(*map(find, _decode_backup(path.read_bytes())))
        elif reason not in _HARMLESS and path not in encrypted:
            raise ClusterError(f"cannot search {path}: {reason}")
    _require_opened_values(result)
    return found


def _require_opened_values[T: Hashable](result: auditor.AuditResult[T]) -> None:
    """Check the control. A node always has live sealed rows, such as its count of records."""
    for database in {path.parent for path in result.files if path.name == "KEYS.0"}:
        files = [file for path, file in result.files.items() if path.parent == database]
        is_sealed = any(file.keyless_count for file in files)
        is_set_aside = database.name.startswith("damaged-")
        if is_sealed and not (is_set_aside or any(file.opened_count for file in files)):
            raise ClusterError(f"the control fails: no sealed value in {database} opens")


def _decode_backup(compressed: bytes) -> Iterator[bytes]:
    yield (lines := zstd.decompress(compressed))
    yield b"".join(map(base64.b64decode, _BASE64_FIELD.findall(lines)))
    yield bytes.fromhex(b"".join(_HEX_FIELD.findall(lines)).decode())
