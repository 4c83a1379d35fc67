"""The format of a page of the key files. DO NOT CHANGE: these bytes are on disk.

    page       := slot(16)*254 file_id(8) number(4) generation(8) destroyed_before(8) crc(4)
    generation := count(5) key_id(3)                    in a wrapped page

A free slot is all zeros. Each change has a higher *generation* than the previous one.

The CRC covers the stored bytes, so a wrong node key never looks like corruption. A wrapped page has
its CRC inverted. Release 0.5 writes to the key files before it checks the database's format, and
leaves only those pages alone that it considers invalid.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from crc32c import crc32c

from kvnode.storage.sealing.node_keys import KEY_ID_BITS, NOT_WRAPPED, NodeKey
from kvnode.storage.sealing.values import KEY_BYTES

PAGE_BYTES: Final = 4096
KEYS_PER_PAGE: Final = 254
SLOTS: Final = struct.Struct(f"{KEY_BYTES}s" * KEYS_PER_PAGE)
_TRAILER: Final = struct.Struct(">8sIQQ")
_CRC_BYTES: Final = 4
_ALL_CRC_BITS: Final = 0xFFFFFFFF
_KEY_ID_MASK: Final = (1 << KEY_ID_BITS) - 1


class PageFile(Protocol):
    """One copy of the keys. Every method raises OSError."""

    def read(self, offset: int, size: int) -> bytes: ...
    def write(self, offset: int, page: bytes) -> None: ...
    def sync(self) -> None: ...
    def size(self) -> int: ...
    def truncate(self, size: int) -> None: ...
    def drop_cache(self) -> None: ...


class Trailer(NamedTuple):
    """What a valid page says about itself."""

    file_id: bytes
    number: int
    generation: int
    destroyed_before: int
    #: The id of the node key that wraps the slots.
    key_id: int


class StoredPage(NamedTuple):
    """What the files have at one position."""

    #: The valid copies, the latest one first.
    trailers: list[Trailer]
    has_read_error: bool


def next_generation(last: int, key: NodeKey) -> int:
    return last + 1 if key is NOT_WRAPPED else (last | _KEY_ID_MASK) + 1 + key.id


def encode_page(keys: Sequence[bytes], trailer: Trailer, key: NodeKey) -> bytes:
    body = key.wrap(b"".join(keys)) + _TRAILER.pack(*trailer[:-1])
    return body + (crc32c(body) ^ (0 if key is NOT_WRAPPED else _ALL_CRC_BITS)).to_bytes(_CRC_BYTES)


def decode_trailer(page: bytes) -> Trailer | None:
    """Return the trailer of a page, or None if the page is invalid."""
    difference = crc32c(page[:-_CRC_BYTES]) ^ int.from_bytes(page[-_CRC_BYTES:])
    if len(page) != PAGE_BYTES or difference not in (0, _ALL_CRC_BITS):
        return None
    file_id, number, generation, destroyed_before = _TRAILER.unpack_from(page, SLOTS.size)
    key_id = generation & _KEY_ID_MASK if difference else NOT_WRAPPED.id
    return Trailer(file_id, number, generation, destroyed_before, key_id)


def try_read(file: PageFile, offset: int, size: int) -> bytes | None:
    """Return None for any error: which one a failing disk reports depends on its file system."""
    try:
        return file.read(offset, size)
    except OSError:
        return None


def scan_pages(files: Sequence[PageFile]) -> Iterator[StoredPage]:
    """Read key files that no ``KeyFile`` has loaded. Raises OSError."""
    for number in range(max((file.size() for file in files), default=0) // PAGE_BYTES):
        copies = dict.fromkeys(try_read(file, number * PAGE_BYTES, PAGE_BYTES) for file in files)
        valid = [trailer for page in copies if page and (trailer := decode_trailer(page))]
        valid.sort(key=lambda trailer: -trailer.generation)
        yield StoredPage(valid, None in copies)


def needed_key_ids(files: Sequence[PageFile]) -> set[int]:
    """Return the node keys that the latest valid copies name. Raises OSError."""
    return {page.trailers[0].key_id for page in scan_pages(files) if page.trailers}
