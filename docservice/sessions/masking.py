"""Hides the checksum prefixes in a session token, which would reveal a short secret.

A token's row for a live document has three bytes of the content's SHA-256, which order rival
documents of the same millisecond. They would also identify a login code, so they leave a node only
in encrypted form. ``kvnode/native/session.cc`` does the same.

Rules
-----
1. The cluster's secret and the rest of the row select a permutation of the prefixes. An XOR would
   not do, because two rivals have the same rest, and one's token would then decrypt the other's.
2. A masked row is dated one millisecond later, unless it has the highest generation that a row can
   hold. That kept release 0.4 from comparing a masked prefix, and tokens in use still have it.
3. A masked row is marked by the top bit of its observation time. Clients may still hold
   unmasked rows. The other bits count from the year 2004, so they last until 2072.

Sources: Naor and Reingold, "On the construction of pseudorandom permutations", 1999 (the Feistel
network); Dietzfelbinger, "Universal hashing and k-wise independent random variables via integer
arithmetic without primes", 1996 (its round function).
"""

import hashlib
import hmac
from struct import Struct
from typing import Final

from kvnode.model.record import VersionSeenByClient

#: A row of ``docservice.sessions.session``: the id, whether it is deleted, the region, the
#: observation time, the cutoff, the generation, the creation time and the checksum prefix.
_ROW: Final = Struct(">16s?2sIQH6s3s")
_PREFIX_BYTES: Final = VersionSeenByClient.CHECKSUM_PREFIX_BYTES
_MASKED_BIT: Final = 1 << 31
_MASKED_EPOCH_S: Final = 1 << 30
_TIME_BYTES: Final = 6
_KEY_DERIVATION_LABEL: Final = b"stele session checksums"
_HALF_BITS: Final = 12
#: A multiplier and an addend for each of four rounds.
_ROUND_KEYS: Final = Struct(">II")


class ChecksumMask:
    """Masks and unmasks the encoded rows of a session, given the key that signs its tokens."""

    def __init__(self, token_key: bytes) -> None:
        key = hmac.digest(token_key, _KEY_DERIVATION_LABEL, "sha256")
        # All inputs have one length, so the inner hash of HMAC is enough, at half the cost.
        self._keyed_hash = hashlib.sha256(bytes(byte ^ 0x36 for byte in key.ljust(64, b"\0")))

    def mask(self, rows: bytes) -> bytes:
        """Return the rows as a client may see them."""
        return b"".join(map(self._mask_row, _split(rows)))

    def unmask(self, rows: bytes) -> bytes:
        """Return the plain form of a token's rows, of which release 0.4 may have written any."""
        return b"".join(map(self._unmask_row, _split(rows)))

    def _mask_row(self, row: bytes) -> bytes:
        *name, observed_s, cutoff_ms, generation, created, prefix = _ROW.unpack(row)
        if name[1]:
            return row
        observed_s = min(max(observed_s - _MASKED_EPOCH_S, 0), _MASKED_BIT - 1) | _MASKED_BIT
        created = _shifted(created, generation, 1)
        rest = _ROW.pack(*name, observed_s, cutoff_ms, generation, created, b"")[:-_PREFIX_BYTES]
        return rest + _feistel(prefix, self._round_keys(rest))

    def _unmask_row(self, row: bytes) -> bytes:
        *name, observed_s, cutoff_ms, generation, created, prefix = _ROW.unpack(row)
        if name[1] or not observed_s & _MASKED_BIT:
            return row
        observed_s += _MASKED_EPOCH_S - _MASKED_BIT
        prefix = _feistel(prefix, self._round_keys(row[:-_PREFIX_BYTES])[::-1])
        created = _shifted(created, generation, -1)
        return _ROW.pack(*name, observed_s, cutoff_ms, generation, created, prefix)

    def _round_keys(self, rest_of_row: bytes) -> list[tuple[int, int]]:
        keyed_hash = self._keyed_hash.copy()
        keyed_hash.update(rest_of_row)
        return list(_ROUND_KEYS.iter_unpack(keyed_hash.digest()))


def _split(rows: bytes) -> list[bytes]:
    return [rows[at : at + _ROW.size] for at in range(0, len(rows), _ROW.size)]


def _shifted(created: bytes, generation: int, by_ms: int) -> bytes:
    if generation == VersionSeenByClient.GENERATION_MAX:
        return created
    return ((int.from_bytes(created) + by_ms) % 256**_TIME_BYTES).to_bytes(_TIME_BYTES)


def _feistel(prefix: bytes, round_keys: list[tuple[int, int]]) -> bytes:
    """Permute three bytes. The same keys in reverse order undo it."""
    left, right = divmod(int.from_bytes(prefix), 1 << _HALF_BITS)
    for multiplier, addend in round_keys:
        left, right = right, left ^ (multiplier * right + addend) % 2**32 >> 32 - _HALF_BITS
    return (right << _HALF_BITS | left).to_bytes(_PREFIX_BYTES)
