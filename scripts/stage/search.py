"""Searches every file below a directory for a document's content, as a forensic tool would.

A search of the raw bytes proves nothing: Snappy may compress the blocks of a table, a log cuts
values at its block boundaries, and backups are compressed with zstd and have fields in Base64 and
hexadecimal. So files are also decoded, without LevelDB, which would hide old values. The layouts
are in LevelDB's doc/table_format.md and doc/log_format.md, and in Snappy's format_description.txt.
"""

import base64
import hashlib
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

from cluster.zstd import zstd

_TABLE_MAGIC: Final = (0xDB4775248B80FB57).to_bytes(8, "little")
_FOOTER_BYTES: Final = 48
_LOG_BLOCK_BYTES: Final = 32_768
_LOG_HEADER_BYTES: Final = 7
_SNAPPY: Final = 1
#: A literal's tag from this value on gives the size of its length instead of the length.
_LONG_LITERAL: Final = 60
_VARINT_CONTINUES: Final = 0x80
_BASE64_FIELD: Final = re.compile(rb'"attributes": ?"([^"]+)"')
_HEX_FIELD: Final = re.compile(rb'"(?:fingerprint|checksum)": ?"([0-9a-f]+)"')
T = TypeVar("T")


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


def search(directory: Path, traces: Mapping[str, bytes]) -> list[tuple[Path, str]]:
    """Return (file, name of the trace) for each trace in each file below a directory."""

    def find(path: Path) -> list[tuple[Path, str]]:
        forms = list(raw_and_decoded(path))
        return [(path, name) for name, trace in traces.items() if any(trace in f for f in forms)]

    return find_in_files(directory, find)


def find_in_database(directory: Path, pattern: bytes) -> set[bytes]:
    """Return the matches of a regular expression in a node's files.

    Erasure does not cover corrupt databases that the node has moved aside, so those are skipped.
    """

    def find(path: Path) -> list[bytes]:
        if path.parent.name.startswith("damaged-"):
            return []
        return [match for form in raw_and_decoded(path) for match in re.findall(pattern, form)]

    return set(find_in_files(directory, find))


def find_in_files(directory: Path, find: Callable[[Path], list[T]]) -> list[T]:
    """Return what a function finds in each file below a directory."""
    tables: dict[Path, list[T]] = {}

    def find_once(path: Path) -> list[T]:
        # A complete table never changes, and reading all of them again could take minutes.
        if path in tables:
            return tables[path]
        is_complete_table = _is_complete_table(path)
        found = find(path)
        if is_complete_table:
            tables[path] = found
        return found

    while True:
        # A running LevelDB may move a value to a new file, and remove one that was listed.
        with suppress(FileNotFoundError):
            files = sorted(path for path in directory.rglob("*") if path.is_file())
            return [found for path in files for found in find_once(path)]


def _is_complete_table(path: Path) -> bool:
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - len(_TABLE_MAGIC)))
        return file.read() == _TABLE_MAGIC


def raw_and_decoded(path: Path) -> Iterator[bytes]:
    """Yield the bytes of a file, and then each form that decoding them gives."""
    raw = path.read_bytes()
    yield raw
    if path.suffix == ".zst":
        yield (lines := zstd.decompress(raw))
        yield b"".join(map(base64.b64decode, _BASE64_FIELD.findall(lines)))
        yield bytes.fromhex(b"".join(_HEX_FIELD.findall(lines)).decode())
    elif raw.endswith(_TABLE_MAGIC):
        yield b"".join(_compressed_blocks(raw))
    elif path.suffix == ".log" or path.name.startswith("MANIFEST-"):
        yield b"".join(_log_fragments(raw))


def _log_fragments(log: bytes) -> Iterator[bytes]:
    for block_at in range(0, len(log), _LOG_BLOCK_BYTES):
        offset, end = block_at, min(len(log), block_at + _LOG_BLOCK_BYTES)
        # Type 0 is preallocated space.
        while offset + _LOG_HEADER_BYTES <= end and log[offset + 6]:
            length = int.from_bytes(log[offset + 4 : offset + 6], "little")
            offset += _LOG_HEADER_BYTES + length
            yield log[offset - length : offset]


def _compressed_blocks(table: bytes) -> Iterator[bytes]:
    footer = table[-_FOOTER_BYTES:]
    (_, _, index_at, index_bytes), _ = _varints(footer, 0, 4)
    index = table[index_at : index_at + index_bytes]
    if table[index_at + index_bytes] == _SNAPPY:
        index = _snappy_decompress(index)
    restarts = int.from_bytes(index[-4:], "little")
    offset = 0
    while offset < len(index) - 4 * (restarts + 1):
        (_, key_bytes, value_bytes), offset = _varints(index, offset, 3)
        (block_at, block_bytes), _ = _varints(index, offset + key_bytes, 2)
        offset += key_bytes + value_bytes
        if table[block_at + block_bytes] == _SNAPPY:
            yield _snappy_decompress(table[block_at : block_at + block_bytes])


def _snappy_decompress(packed: bytes) -> bytes:
    (size,), offset = _varints(packed, 0, 1)
    plain = bytearray()
    while offset < len(packed):
        kind, upper = packed[offset] & 3, packed[offset] >> 2
        extra = (max(0, upper - _LONG_LITERAL + 1), 1, 2, 4)[kind]
        number = int.from_bytes(packed[offset + 1 : offset + 1 + extra], "little")
        offset += 1 + extra
        if kind == 0:
            length = (number if extra else upper) + 1
            plain += packed[offset : offset + length]
            offset += length
            continue
        length, distance = (
            (upper + 1, number) if kind > 1 else (4 + upper % 8, upper >> 3 << 8 | number)
        )
        # A copy may overlap with its own output.
        plain += (plain[-distance:][:length] * (length // distance + 1))[:length]
    assert len(plain) == size, "the block is not Snappy"
    return bytes(plain)


def _varints(data: bytes, offset: int, count: int) -> tuple[list[int], int]:
    """Decode ``count`` varints at an offset, and return them with the offset after them."""
    numbers = []
    for _ in range(count):
        number = shift = 0
        while data[offset] & _VARINT_CONTINUES:
            number |= (data[offset] ^ _VARINT_CONTINUES) << shift
            offset, shift = offset + 1, shift + 7
        numbers.append(number | data[offset] << shift)
        offset += 1
    return numbers, offset
