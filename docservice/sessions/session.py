"""Session tokens, which provide read-your-writes and monotonic reads.

A client has *seen* a document's state if a response reported that the document is live or deleted.
A session token lists those states, so that no node later returns an older one.
``docservice.sessions.judge`` compares them with the replicas' records.

The client sends the token of its last response with its next request, to any node.

Rules
-----
1. A token lists the ENTRIES_MAX documents that the client has most recently read or written, each
   as live or as deleted. A "not found" response adds no entry, because the document may still
   arrive.
2. Once a client has seen a document, later reads return that document or "deleted". Once it has
   seen the deletion, no read returns the document again.
3. After a deleted document is purged, its idempotency key may create a new document with the same
   id. The entry for a deletion therefore has a cutoff time, ``id_reuse_cutoff_ms``. A document that
   was created after the cutoff is new: reads return it, and it replaces the deletion in the token.
   The cutoff is at least ``clock_skew_ms`` after the delete, because clock skew can make the old
   document appear to have been created after it was deleted.
   Before the cutoff, only a later generation of the key is new (``kvnode.model.record``).
4. An end user may hold a token, so it reveals nothing about content
   (``docservice.sessions.masking``). The rest is authenticated but not encrypted. It contains the
   ids that the client knows, never the ids under which a tenant's documents are stored.
5. An entry is dropped if the cluster has lost its state (``docservice.sessions.loss``).
6. A client may use one session for several tenants, because their document ids differ.
7. An expiry is listed as a deletion. A key's first document leaves no tombstone when it expires, so
   a rival can outlast it. Such an entry has a mark in place of its checksum prefix, which older
   nodes ignore and pass on.

A token is the base64 encoding of MAGIC, one fixed-size row per entry (newest first), and an HMAC
tag. The total size is always a multiple of three, so the base64 text needs no padding. A row can be
found without unpacking the others.

Source: Terry et al., "Session guarantees for weakly consistent replicated data", PDIS 1994; the tag
is HMAC-SHA256 (RFC 2104), truncated.
"""

import hashlib
import hmac
from binascii import a2b_base64, b2a_base64
from struct import Struct
from typing import Final, Self

import msgspec

from docservice.sessions.masking import ChecksumMask
from kvnode import native
from kvnode.model.record import NEVER_EXPIRES_MS, Create, Record, VersionSeenByClient
from kvnode.topology.ids import DOCUMENT_ID_BYTES, is_derived_from_key

#: The maximum number of documents that a session token lists.
ENTRIES_MAX: Final = 32
#: The limit on tokens in one request, which may combine those of several clients.
TOKENS_PER_REQUEST_MAX: Final = 32
#: The first bytes of every session token, which identify its format.
MAGIC: Final = b"\x5e\x01"
#: The length of the truncated HMAC at the end of a token.
HMAC_TAG_BYTES: Final = 16
_KEY_DERIVATION_LABEL: Final = b"stele session token"
_SHA256_BLOCK_BYTES: Final = 64
_UINT32_SECONDS_MAX: Final = 2**32 - 1
#: The binary layout of one entry in a token: the document id, then the fields of ``SessionEntry``.
#: The generation is in the upper bits of the creation time.
_ENTRY_STRUCT: Final = Struct(">16s?2sIQQ3s")
_CREATION_TIME_LIMIT_MS: Final = 1 << 48
_ENCODED_ENTRIES_BYTES_MAX: Final = ENTRIES_MAX * _ENTRY_STRUCT.size
#: How many bytes of older entries can be kept when a new entry is added.
_OLDER_ENTRIES_BYTES_MAX: Final = _ENCODED_ENTRIES_BYTES_MAX - _ENTRY_STRUCT.size
#: The checksum prefix of a deletion's entry if generation 0 has expired without a tombstone.
_BARE_EXPIRY_MARK: Final = b"\0\0\1"


class InvalidToken(Exception):
    """The session token is from another cluster, or was modified."""


class SessionEntry(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Whether one document was live or deleted when the client last read or wrote it."""

    deleted: bool
    #: The region in which the client saw the document, hashed by
    #: ``kvnode.model.record.region_name_hash``.
    region: bytes
    #: When the client saw the document, in seconds since 1970.
    observed_at_s: int
    #: For a live document, the earliest time at which it can be purged. For a deleted document, a
    #: cutoff: a document with the same id counts as a new one only if it was created after this
    #: time.
    id_reuse_cutoff_ms: int
    #: The creation time and checksum prefix distinguish live documents that have the same id.
    created_at_ms: int = 0
    checksum_prefix: bytes = bytes(VersionSeenByClient.CHECKSUM_PREFIX_BYTES)
    #: At most ``VersionSeenByClient.GENERATION_MAX``.
    generation: int = 0

    @property
    def position(self) -> tuple[int, int]:
        """Orders the generations of a key."""
        return position_of(self.generation, self.created_at_ms)

    @property
    def observed_before_ms(self) -> int:
        """The end of the second in which the client saw the document."""
        return 1000 * (self.observed_at_s + 1)

    @property
    def seen_version(self) -> VersionSeenByClient | None:
        """The version of the document that the client has seen, or None if it saw a deletion."""
        if self.deleted:
            return None
        return VersionSeenByClient(
            self.created_at_ms, self.checksum_prefix, self.region, self.generation
        )

    @property
    def is_bare_expiry(self) -> bool:
        """Whether the document has expired at the cutoff, and has left no tombstone (rule 7)."""
        return self.deleted and self.checksum_prefix == _BARE_EXPIRY_MARK

    def ended_before(self, created_at_ms: int) -> bool:
        """Return whether a document of this time has started the key's generations again."""
        return created_at_ms > max(self.id_reuse_cutoff_ms, self.created_at_ms)


def position_of(generation: int, created_at_ms: int) -> tuple[int, int]:
    """Return the sort key of a generation, as far as a session token can hold it."""
    highest = VersionSeenByClient.GENERATION_MAX
    return (generation, 0) if generation < highest else (highest, created_at_ms)


def entry_for_live_document(
    create: Create, *, region: bytes, now_ms: int, retention_ms: int, clock_skew_ms: int
) -> SessionEntry:
    """Build the session entry for a live document that the client has read or created."""
    until_ms = create.created_at_ms + max(retention_ms, clock_skew_ms)
    if create.expires_at_ms != NEVER_EXPIRES_MS and not create.generation:
        until_ms = min(until_ms, create.expires_at_ms)
    head = create.checksum[: VersionSeenByClient.CHECKSUM_PREFIX_BYTES]
    generation = min(create.generation, VersionSeenByClient.GENERATION_MAX)
    return SessionEntry(
        False, region, _to_uint32_seconds(now_ms), until_ms, create.created_at_ms, head, generation
    )


def entry_for_deleted_document(
    record: Record | None, *, region: bytes, now_ms: int, retention_ms: int, clock_skew_ms: int
) -> SessionEntry:
    """Build the session entry for a document that the client deleted or found deleted.

    ``record`` is the document's tombstone or expired record, or None if neither is available.
    """
    observed_at_s = _to_uint32_seconds(now_ms)
    if record is None:
        return SessionEntry(True, region, observed_at_s, now_ms + clock_skew_ms)
    tombstone, document = record.tombstone, record.document
    generation = document.generation
    if tombstone is not None and not (tombstone.expires_at_ms and record.has_expired(now_ms)):
        until_ms = max(tombstone.purge_at_ms, tombstone.deleted_at_ms + clock_skew_ms)
    else:
        until_ms = max(record.expires_at_ms, record.created_at_ms)
        until_ms += retention_ms if generation else 0
    if not generation and tombstone is None and record.has_expired(now_ms):
        return SessionEntry(True, region, observed_at_s, until_ms, 0, _BARE_EXPIRY_MARK)
    if not (generation or (tombstone is document)):
        return SessionEntry(True, region, observed_at_s, until_ms)
    return SessionEntry(
        True,
        region,
        observed_at_s,
        until_ms,
        document.created_at_ms,
        generation=generation and min(generation, VersionSeenByClient.GENERATION_MAX),
    )


def merge_entries(a: SessionEntry, b: SessionEntry) -> SessionEntry:
    """Merge two session entries for the same document. The result is independent of their order."""
    for entry, other in ((a, b), (b, a)):
        if other.ended_before(entry.created_at_ms):
            # The key was reused after the other document was purged; see rule 3.
            return entry
    if a.position != b.position:
        return a if a.position > b.position else b
    if a.deleted != b.deleted:
        return a if a.deleted else b
    if a.deleted:
        return min(
            a,
            b,
            key=lambda entry: (
                -entry.id_reuse_cutoff_ms,
                entry.is_bare_expiry,
                *_newest_first_sort_key(entry),
                entry.created_at_ms,
            ),
        )
    return min(
        a,
        b,
        key=lambda entry: (
            entry.created_at_ms,
            entry.checksum_prefix,
            *_newest_first_sort_key(entry),
        ),
    )


def _merge_entries_of_id(document_id: bytes, a: SessionEntry, b: SessionEntry) -> SessionEntry:
    """Merge two entries. Only a key's id is reused, however late a wrong clock dated a document."""
    if a.deleted != b.deleted and not is_derived_from_key(document_id):
        return a if a.deleted else b
    return merge_entries(a, b)


class Session(msgspec.Struct, gc=False, eq=False):
    """The document states that a client has observed, for read-your-writes consistency.

    Each entry records whether one document was live or deleted. Entries come from the client's
    session token, and from the results of the current request. All entries from the token stay in
    effect until the request ends, however many are added.
    """

    #: The encoded entries from the client's token, newest first.
    encoded_client_entries: bytes = b""
    #: The encoded entries that the current request has added, newest first. The native core calls
    #: them "noted".
    encoded_new_entries: bytes = b""

    def get_document_entry(self, document_id: bytes) -> SessionEntry | None:
        """Return the session's entry for a document, or None if it has none."""
        for rows in (self.encoded_new_entries, self.encoded_client_entries):
            if rows and (at := _find_entry_offset(rows, document_id)) >= 0:
                return _unpack_entry(rows, at)
        return None

    def add_entry(self, document_id: bytes, entry: SessionEntry) -> None:
        """Record whether a document is live or deleted, for the session token of the response."""
        has_entries = self.encoded_new_entries or self.encoded_client_entries
        if has_entries and (before := self.get_document_entry(document_id)) is not None:
            entry = _merge_entries_of_id(document_id, before, entry)
        row, rest = _pack_entry(document_id, entry), self.encoded_new_entries
        self.encoded_new_entries = (
            row + _without_entry(rest, document_id)[:_OLDER_ENTRIES_BYTES_MAX] if rest else row
        )

    def drop_entry(self, document_id: bytes) -> None:
        """Remove a document's entry, from this request and from the response's token."""
        self.encoded_client_entries = _without_entry(self.encoded_client_entries, document_id)
        self.encoded_new_entries = _without_entry(self.encoded_new_entries, document_id)

    def merge(self, other: Self) -> None:
        """Merge the entries of another token from the same request into this session."""
        entries: dict[bytes, SessionEntry] = {}
        # Times are in seconds. Within one, only its place in a token shows how recent an entry is.
        places: dict[bytes, int] = {}
        for rows in (self.encoded_client_entries, other.encoded_client_entries):
            for at in range(0, len(rows), _ENTRY_STRUCT.size):
                document_id, entry = rows[at : at + DOCUMENT_ID_BYTES], _unpack_entry(rows, at)
                before = entries.get(document_id)
                if before is not None:
                    entry = _merge_entries_of_id(document_id, before, entry)
                entries[document_id] = entry
                places[document_id] = max(at, places.get(document_id, at))
        newest = sorted(
            entries.items(), key=lambda item: (-item[1].observed_at_s, places[item[0]], item[0])
        )
        self.encoded_client_entries = b"".join(_pack_entry(*item) for item in newest)

    @property
    def encoded_entries(self) -> bytes:
        """The encoded entries for the response's session token, newest first, up to ENTRIES_MAX."""
        rows, added_rows = self.encoded_client_entries, self.encoded_new_entries
        for at in range(0, len(added_rows), _ENTRY_STRUCT.size):
            rows = _without_entry(rows, added_rows[at : at + DOCUMENT_ID_BYTES])
        return (added_rows + rows)[:_ENCODED_ENTRIES_BYTES_MAX]


class SessionTokenCodec:
    """Encodes and decodes session tokens, with a key derived from the cluster's secret."""

    def __init__(self, secret: bytes) -> None:
        #: The HMAC key that authenticates session tokens.
        self.key = key = hmac.digest(secret, _KEY_DERIVATION_LABEL, "sha256")
        # This is HMAC with the key hashed in advance. Copying an hmac object takes a third longer.
        block = key.ljust(_SHA256_BLOCK_BYTES, b"\0")
        self._hmac_inner = hashlib.sha256(bytes(byte ^ 0x36 for byte in block))
        self._hmac_outer = hashlib.sha256(bytes(byte ^ 0x5C for byte in block))
        self._mask = ChecksumMask(key)
        self._native_codec = native.core.Tokens(key) if native.core is not None else None

    def write(self, session: Session) -> str:
        """Encode a session as a token."""
        if self._native_codec is not None:
            token: str = self._native_codec.write(
                session.encoded_new_entries, session.encoded_client_entries
            )
            return token
        body = MAGIC + self._mask.mask(session.encoded_entries)
        return b2a_base64(body + self._hmac_tag(body), newline=False).decode()

    def read(self, tokens: str) -> Session:
        """Decode one token, or merge several separated by commas. Raises InvalidToken."""
        if "," not in tokens:
            return self._decode_token(tokens)
        parts = tokens.split(",")
        if len(parts) > TOKENS_PER_REQUEST_MAX:
            raise InvalidToken
        session = Session()
        for part in parts:
            session.merge(self._decode_token(part.strip()))
        return session

    def _decode_token(self, token: str) -> Session:
        if (
            self._native_codec
            and token.isascii()
            and (rows := self._native_codec.read(token)) is not None
        ):
            return Session(rows)
        try:
            raw = a2b_base64(token, strict_mode=True)
        except ValueError as error:
            raise InvalidToken from error
        body, tag = raw[:-HMAC_TAG_BYTES], raw[-HMAC_TAG_BYTES:]
        if not hmac.compare_digest(tag, self._hmac_tag(body)):
            raise InvalidToken
        if not body.startswith(MAGIC) or (len(body) - len(MAGIC)) % _ENTRY_STRUCT.size:
            raise InvalidToken
        return Session(self._mask.unmask(body[len(MAGIC) :]))

    def _hmac_tag(self, body: bytes) -> bytes:
        inner = self._hmac_inner.copy()
        inner.update(body)
        outer = self._hmac_outer.copy()
        outer.update(inner.digest())
        return outer.digest()[:HMAC_TAG_BYTES]


def _newest_first_sort_key(entry: SessionEntry) -> tuple[int, int, bytes]:
    return -entry.observed_at_s, entry.id_reuse_cutoff_ms, entry.region


def _find_entry_offset(rows: bytes, document_id: bytes) -> int:
    """Return the byte offset of a document's entry in the encoded ``rows``, or -1 if absent."""
    at = rows.find(document_id)
    while at > 0 and at % _ENTRY_STRUCT.size:
        at = rows.find(document_id, at + 1)
    return at


def _without_entry(rows: bytes, document_id: bytes) -> bytes:
    at = _find_entry_offset(rows, document_id)
    return rows[:at] + rows[at + _ENTRY_STRUCT.size :] if at >= 0 else rows


def _pack_entry(document_id: bytes, entry: SessionEntry) -> bytes:
    return _ENTRY_STRUCT.pack(
        document_id,
        entry.deleted,
        entry.region,
        entry.observed_at_s,
        entry.id_reuse_cutoff_ms,
        entry.generation * _CREATION_TIME_LIMIT_MS + entry.created_at_ms % _CREATION_TIME_LIMIT_MS,
        entry.checksum_prefix,
    )


def _unpack_entry(rows: bytes, at: int) -> SessionEntry:
    _, deleted, region, observed_at_s, cutoff_ms, both, head = _ENTRY_STRUCT.unpack_from(rows, at)
    generation, created_at_ms = divmod(both, _CREATION_TIME_LIMIT_MS)
    return SessionEntry(deleted, region, observed_at_s, cutoff_ms, created_at_ms, head, generation)


def _to_uint32_seconds(now_ms: int) -> int:
    return min(max(now_ms // 1000, 0), _UINT32_SECONDS_MAX)
