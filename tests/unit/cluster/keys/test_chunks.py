"""The reader of damaged age files agrees with pyrage, and returns nothing that is not authentic."""

from io import BytesIO
from random import Random

import pytest

from cluster.keys.chunks import decrypt_chunks
from cluster.keys.encryption import CHUNK_BYTES, TAG_BYTES, encrypt
from cluster.keys.key_file import parse_keys
from tests.support.backups import new_keys

KEYS = new_keys()
STEP = CHUNK_BYTES + TAG_BYTES


def encrypted(size, keys=KEYS):
    """Return the plaintext's chunks, and the file."""
    plaintext, file = Random(size).randbytes(size), BytesIO()
    encrypt(BytesIO(plaintext), file, keys)
    starts = range(0, size or 1, CHUNK_BYTES)
    return [plaintext[start : start + CHUNK_BYTES] for start in starts], file.getvalue()


def chunks_of(file, size=None, keys=KEYS):
    return [*decrypt_chunks(lambda at, count: file[at : at + count], size or len(file), keys)]


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 200_000])
def test_intact_file_is_read_completely(size):
    chunks, file = encrypted(size)
    assert chunks_of(file) == chunks


def test_each_recipient_can_read_and_nobody_else():
    others = [new_keys() for _ in range(3)]
    text = KEYS.text + "".join(f"\n# recipient: {keys.recipients[0]}" for keys in others)
    chunks, file = encrypted(10, parse_keys(text, "a test's key"))
    for keys in (KEYS, *others, new_keys(new_keys(), KEYS)):
        assert chunks_of(file, keys=keys) == chunks
    assert chunks_of(file, keys=new_keys()) == [None]


def test_flip_anywhere_in_a_small_file_never_changes_the_plaintext():
    chunks, file = encrypted(10)
    readable_count = 0
    for position in range(len(file)):
        flipped = bytearray(file)
        flipped[position] ^= 1 << position % 8
        found = chunks_of(bytes(flipped))
        assert found in (chunks, [None])
        readable_count += found == chunks
    # The first line and the MAC are not needed.
    assert readable_count >= len("age-encryption.org/v1") + 43


def test_chunks_after_a_fault_are_read_but_only_in_their_own_place():
    (first, second, _, last), file = encrypted(4 * CHUNK_BYTES)
    start = len(file) - 2 * STEP
    moved = file[:start] + file[start - STEP : start] + file[start + STEP :]
    assert chunks_of(moved) == [first, second, None, last]
    assert chunks_of(file[:start], len(file)) == [first, second, None, None]
    assert chunks_of(file[:start]) == [first, None]
