"""The cryptography of secrets: their tickets, their handles, and the encryption of their content.

    ticket  := "stele_t_" base62(address, 128 random bits, MAC)
    handle  := "stele_h_" base62(address, MAC)
    address := version(1) id(16) expires_at_ms(6) home's state counter(4) home's name(1 to 32)

All keys are derived from the cluster secret, the cluster's id and the tenant. A rotation of the
credentials changes none of these.

Rules
-----
1. A ticket's MAC also covers the secret's *purpose*, which the ticket does not contain. Otherwise
   someone could store the text "ann" through one feature of an application, and present its ticket
   to the login.
2. The content's key is derived from the ticket's random bits, which are never stored. Each key
   encrypts one message, so the nonce is constant.
3. The random part of the id is a hash of the ticket's random bits. Whoever has the cluster secret
   can compute MACs, but still cannot build a ticket that would use up a stored secret.
4. The content is padded, so that its stored size does not confirm a guess such as "yes" or "no".
5. Each ticket and handle has exactly one spelling, so changing any character invalidates it. Only
   white space and invisible characters are ignored, because mail and chat programs insert them.
6. A random salt is encrypted with the content, and exists nowhere else. Once the record is erased,
   a hash of the ciphertext therefore confirms no guess, even for someone who has the ticket. Nodes
   rely on this when they store a secret's Merkle digest unsealed (``kvnode.replica.records``).
"""

import hmac
import re
import string
import struct
from collections.abc import Callable
from hashlib import blake2b
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kvnode.errors import CorruptRecord, StoreError
from kvnode.model.attributes import Home
from kvnode.native import core
from kvnode.topology.ids import (
    UUID7_RANDOM_BYTES,
    DocumentId,
    PartitionId,
    creation_time_ms,
    is_secret_id,
    secret_id,
)

TICKET_PREFIX: Final = "stele_t_"
HANDLE_PREFIX: Final = "stele_h_"
TICKET_RANDOM_BYTES: Final = 16
SALT_BYTES: Final = 16
_PADDING_BLOCK_BYTES: Final = 64
_TAG_BYTES: Final = 16
#: The most that encryption adds to the content.
ENCRYPTION_OVERHEAD_BYTES_MAX: Final = SALT_BYTES + _PADDING_BLOCK_BYTES + _TAG_BYTES

_VERSION: Final = 1
#: The version, the id, the expiry time in two parts, and the home's state counter.
_ADDRESS_HEAD: Final = struct.Struct(">B16sHII")
_MAC_BYTES: Final = 16
_CONTENT_KEY_BYTES: Final = 32
_ID_HASH: Final = blake2b(digest_size=UUID7_RANDOM_BYTES, person=b"stele-secret-id")
_NONCE: Final = bytes(12)
#: An id's bytes before its tail, which depends on the partition.
_ID_BYTES_BEFORE_TAIL: Final = 14
_REGION_NAME_PATTERN: Final = re.compile(rb"[a-z0-9][a-z0-9-]{0,31}")

_DIGITS: Final = string.digits + string.ascii_uppercase + string.ascii_lowercase
#: The limit is above the longest ticket, and keeps the cost of parsing low.
_BASE62_PATTERN: Final = re.compile(r"[1-9A-Za-z][0-9A-Za-z]{0,159}")
#: White space, soft hyphens, zero-width characters, direction marks and byte-order marks.
_INVISIBLE_PATTERN: Final = re.compile(r"[\s\xad\u200b-\u200f\u2060\ufeff]+")
_PASTED_LENGTH_MAX: Final = 1024
#: The number of digits if the home's name has one letter.
_DIGITS_MIN: Final = {TICKET_PREFIX: 80, HANDLE_PREFIX: 58}
_VALUE_OF_DIGIT: Final = bytes.maketrans(_DIGITS.encode(), bytes(range(len(_DIGITS))))
#: Converting two digits at a time halves the number of long divisions.
_DIGIT_PAIRS: Final = [first + second for first in _DIGITS for second in _DIGITS]


class InvalidTicket(StoreError):
    """A ticket or a handle was not issued by this cluster, for this tenant and this purpose."""

    code = "invalid-ticket"


class SecretAddress(NamedTuple):
    """What a handle has: enough to find a secret, but not to decrypt it."""

    #: As the tenant's clients see it, without the tenant's mask.
    document_id: DocumentId
    expires_at_ms: int
    home: Home


class Ticket(NamedTuple):
    """A valid ticket, with the purpose for which it was issued."""

    address: SecretAddress
    random: bytes
    purpose: str


class TicketCodec:
    """Issues and checks the tickets and handles of one tenant, and encrypts their content."""

    def __init__(self, secret: bytes, cluster_id: bytes, tenant: str) -> None:
        def keyed_hash(label: bytes, size: int) -> blake2b:
            key = hmac.digest(secret, label + cluster_id + tenant.encode(), "sha256")
            return blake2b(key=key, digest_size=size)

        self._ticket_hash = keyed_hash(b"stele secret ticket ", _MAC_BYTES)
        self._handle_hash = keyed_hash(b"stele secret handle ", _MAC_BYTES)
        self._content_hash = keyed_hash(b"stele secret content ", _CONTENT_KEY_BYTES)

    def format_ticket(self, ticket: Ticket) -> str:
        fields = _pack_address(ticket.address) + ticket.random
        return TICKET_PREFIX + _to_base62(fields + self._ticket_mac(fields, ticket.purpose))

    def format_handle(self, address: SecretAddress) -> str:
        fields = _pack_address(address)
        return HANDLE_PREFIX + _to_base62(fields + self._handle_mac(fields))

    def parse_ticket(self, text: str, purpose: str) -> Ticket:
        """Check a ticket, without any IO. Raises InvalidTicket."""
        raw = _decode(text, TICKET_PREFIX)
        fields, mac = raw[:-_MAC_BYTES], raw[-_MAC_BYTES:]
        if hmac.compare_digest(mac, self._ticket_mac(fields, purpose)):
            random = fields[-TICKET_RANDOM_BYTES:]
            address = _unpack_address(fields[:-TICKET_RANDOM_BYTES])
            if address is not None and _is_id_of(address.document_id, random):
                return Ticket(address, random, purpose)
        if (visible := _remove_invisible(text)) != text:
            return self.parse_ticket(visible, purpose)
        if text.startswith(HANDLE_PREFIX):
            raise InvalidTicket("this is a handle, which cannot open a secret; send the ticket")
        _check_form(text, TICKET_PREFIX, "ticket")
        raise InvalidTicket(
            "this cluster has not issued that ticket for this tenant and this purpose; send it "
            "unchanged, with the purpose of its create"
        )

    def parse_handle(self, text: str) -> SecretAddress:
        """Check a handle, without any IO. Raises InvalidTicket."""
        raw = _decode(text, HANDLE_PREFIX)
        fields, mac = raw[:-_MAC_BYTES], raw[-_MAC_BYTES:]
        if hmac.compare_digest(mac, self._handle_mac(fields)) and (
            address := _unpack_address(fields)
        ):
            return address
        if (visible := _remove_invisible(text)) != text:
            return self.parse_handle(visible)
        if text.startswith(TICKET_PREFIX):
            raise InvalidTicket("this is a ticket; send the handle that its create has returned")
        _check_form(text, HANDLE_PREFIX, "handle")
        raise InvalidTicket(
            "this cluster has not issued that handle for this tenant; send it unchanged"
        )

    def encrypt(self, ticket: Ticket, content: bytes, salt: bytes) -> bytes:
        """Return the ciphertext of a secret. It does not depend on the home in the ticket."""
        padding = b"\x80" + bytes(-(len(content) + 1) % _PADDING_BLOCK_BYTES)
        padded = b"".join((salt, content, padding))
        return _encrypt(self._key_of(ticket), padded, _associated_data(ticket))

    def decrypt(self, ticket: Ticket, ciphertext: bytes) -> bytes:
        """Return the content of a secret. Raises CorruptRecord."""
        padded = _decrypt(self._key_of(ticket), ciphertext, _associated_data(ticket))
        if padded is None:
            raise CorruptRecord(
                "the stored secret does not belong to its ticket, and has been erased: create it "
                "again, and find out who can write to the nodes' databases"
            )
        return padded.rstrip(b"\0")[SALT_BYTES:-1]

    def _key_of(self, ticket: Ticket) -> bytes:
        # The derived key authenticates the cluster and the tenant.
        return _digest(self._content_hash, ticket.random)

    def _ticket_mac(self, fields: bytes, purpose: str) -> bytes:
        # Both parts vary in length. Without the first length, bytes could move between them.
        signed = bytes([len(fields)]) + fields + purpose.encode()
        return _digest(self._ticket_hash, signed)

    def _handle_mac(self, fields: bytes) -> bytes:
        return _digest(self._handle_hash, fields)


def _digest(empty: blake2b, message: bytes) -> bytes:
    """Hash a message with a copy of ``empty``, which is quicker than creating a hash object."""
    hashed = empty.copy()
    hashed.update(message)
    return hashed.digest()


def new_secret_id(
    now_ms: int, ticket_random: bytes, partition: int = 0, partitions: int = 1
) -> DocumentId:
    """Return the id of a new secret in a partition, given its ticket's random bits (rule 3)."""
    return secret_id(now_ms, _digest(_ID_HASH, ticket_random), PartitionId(partition), partitions)


def _remove_invisible(text: str) -> str:
    return _INVISIBLE_PATTERN.sub("", text) if len(text) <= _PASTED_LENGTH_MAX else text


def _check_form(text: str, prefix: str, name: str) -> None:
    """Raise InvalidTicket if too much or too little of a ticket or a handle was copied."""
    before, found, digits = text.partition(prefix)
    if not found:
        raise InvalidTicket(f"the {name} does not start with {prefix}; copy all of it, unchanged")
    if before or (digits and not (digits.isascii() and digits.isalnum())):
        raise InvalidTicket(
            f"the {name} has extra characters, such as quotes, punctuation or part of a link; "
            f"send only {prefix} and the letters and digits after it"
        )
    if len(digits) < _DIGITS_MIN[prefix]:
        raise InvalidTicket(
            f"the {name} is too short; copy all of it, including any part on the next line"
        )


def _is_id_of(document_id: bytes, ticket_random: bytes) -> bool:
    expected = new_secret_id(creation_time_ms(document_id), ticket_random)
    return expected[:_ID_BYTES_BEFORE_TAIL] == document_id[:_ID_BYTES_BEFORE_TAIL]


def _associated_data(ticket: Ticket) -> bytes:
    address = ticket.address
    return address.document_id + address.expires_at_ms.to_bytes(8) + ticket.purpose.encode()


def _pack_address(address: SecretAddress) -> bytes:
    document_id, expires_at_ms, home = address
    head = _ADDRESS_HEAD.pack(_VERSION, document_id, *divmod(expires_at_ms, 1 << 32), home.state)
    return head + home.region.encode()


def _unpack_address(fields: bytes) -> SecretAddress | None:
    region = fields[_ADDRESS_HEAD.size :]
    if not _REGION_NAME_PATTERN.fullmatch(region):
        return None
    version, document_id, high_ms, low_ms, state = _ADDRESS_HEAD.unpack_from(fields)
    if version != _VERSION or not is_secret_id(document_id):
        return None
    return SecretAddress(document_id, high_ms << 32 | low_ms, Home(region.decode(), state))


def _decode(text: str, prefix: str) -> bytes:
    """Decode the text after a prefix. Returns b"" unless ``_to_base62`` can return that text."""
    digits = text[len(prefix) :]
    is_valid = text.startswith(prefix) and _BASE62_PATTERN.fullmatch(digits)
    return _from_base62(digits) if is_valid else b""


def _to_base62_in_python(raw: bytes) -> str:
    """Encode bytes whose first is not zero."""
    number, pairs = int.from_bytes(raw), []
    while number:
        number, pair = divmod(number, len(_DIGIT_PAIRS))
        pairs.append(_DIGIT_PAIRS[pair])
    return "".join(reversed(pairs)).lstrip("0")


def _from_base62_in_python(digits: str) -> bytes:
    number, base = 0, len(_DIGITS)
    for digit in digits.encode().translate(_VALUE_OF_DIGIT):
        number = number * base + digit
    return number.to_bytes((number.bit_length() + 7) // 8)


def _encrypt_in_python(key: bytes, plaintext: bytes, associated: bytes) -> bytes:
    return AESGCM(key).encrypt(_NONCE, plaintext, associated)


def _decrypt_in_python(key: bytes, ciphertext: bytes, associated: bytes) -> bytes | None:
    try:
        return AESGCM(key).decrypt(_NONCE, ciphertext, associated)
    except InvalidTag:
        return None


_to_base62: Final[Callable[[bytes], str]] = _to_base62_in_python if core is None else core.to_base62
_from_base62: Final[Callable[[str], bytes]] = (
    _from_base62_in_python if core is None else core.from_base62
)
_encrypt: Final[Callable[[bytes, bytes, bytes], bytes]] = (
    _encrypt_in_python if core is None else core.encrypt_secret
)
_decrypt: Final[Callable[[bytes, bytes, bytes], bytes | None]] = (
    _decrypt_in_python if core is None else core.decrypt_secret
)
