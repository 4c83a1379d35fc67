"""The attributes of a document: the metadata that is stored with its content.

A record holds the attributes as one MessagePack map, which replication and the native core never
interpret. The HTTP API, the clients, ``stele export`` and ``stele load`` all treat ``Attributes``
as one JSON object. To add an attribute, you therefore only need to add a field to that class.

Rules
-----
1. Equal attributes must have equal bytes, because a record's fingerprint hashes them. So fields are
   encoded in declaration order, and default values are omitted. Empty attributes are encoded as an
   empty byte string. Add new fields at the end.
2. Decoding ignores unknown fields, so this release can serve documents written by a later one.
3. The client's attributes precede the internal fields. So if the first field is the key or the
   tenant, the document has no attributes for clients, and a read decodes nothing.
"""

from typing import Annotated, Final, get_type_hints

import msgspec
from msgspec import Meta

from kvnode.errors import CorruptRecord

_HTTP_TOKEN_PATTERN: Final = r"[!#$%&'*+.^_`|~0-9A-Za-z-]+"  # noqa: S105 (the grammar of RFC 9110)
MediaType = Annotated[
    str,
    Meta(
        pattern=rf"^{_HTTP_TOKEN_PATTERN}/{_HTTP_TOKEN_PATTERN}( *;[ -~]*)?$(?!\n)",
        max_length=255,
        description="Returned as Content-Type by GET /objects/KEY.",
        examples=["image/png"],
    ),
]
RegionName = Annotated[
    str,
    Meta(
        pattern=r"^[a-z0-9][a-z0-9-]{0,31}$(?!\n)",
        description="The region whose majority alone decides a take of the document.",
        examples=["a"],
    ),
]


class Attributes(
    msgspec.Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True
):
    """The metadata of a document that clients set and read, such as its media type."""

    media_type: MediaType | None = None
    home: RegionName | None = None


class Recovery(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What a recovered document knows of its original (``kvnode.model.recovery``)."""

    #: The original's date. After several recoveries, that of the first original.
    first_created_at_ms: int
    #: The first generation of this id that had the content.
    first_generation: int = 0
    #: The dates of the generation that this one replaces. Both are 0 in a copy with a new id.
    predecessor_created_at_ms: int = 0
    deleted_at_ms: int = 0


class StoredAttributes(Attributes, frozen=True, forbid_unknown_fields=False):
    """A document's metadata as stored: the client's attributes plus internal fields."""

    #: Whether the content is not valid UTF-8.
    binary: bool = False
    #: The document's key. Before cluster format 6, it was not stored for a plain document
    #: (``docservice.creation``).
    key: str | None = None
    #: Set only by a create-only write, to random bytes or its tag. They make two such writes differ
    #: even if their content is equal, so that only one of them succeeds.
    nonce: bytes = b""
    #: The document's tenant, which is "" for the default tenant. None if it was not recorded:
    #: before cluster format 6, or in a cluster that is not secure and so has no tenants.
    tenant: str | None = None
    #: The hashes of the document's subjects, sorted (``kvnode.model.subjects``).
    subjects: tuple[bytes, ...] = ()
    #: The home's state counter when the document was created (``kvnode.coordinator.homes``). The
    #: coordinator adds it, so it is not part of the fingerprint.
    home_state: int = 0
    #: The tag of the put that created the document, if it had a nonce (``kvnode.model.repeats``).
    put_tag: bytes = b""
    #: The traces that the document has inherited from its key's earlier generations.
    traces: bytes = b""
    #: What a secret is for (``docservice.operations.secrets``). Other documents have no purpose.
    purpose: str = ""
    #: Set by ``stele recover``. It is not part of the fingerprint.
    recovered: Recovery | None = None

    def belongs_to(self, tenant: str, subject_hash: bytes) -> bool:
        """Return whether the document has this tenant and this subject."""
        return subject_hash in self.subjects and (self.tenant or "") == tenant

    @property
    def client_attributes(self) -> Attributes:
        """The attributes that clients see."""
        return Attributes(*msgspec.structs.astuple(self)[: len(Attributes.__struct_fields__)])


class Home(msgspec.Struct, frozen=True, gc=False):
    """A document's home region, and that region's state counter when the document was created."""

    region: str
    state: int


#: The fields of ``Attributes`` without their constraints. Text is safe in JSON, and matching a
#: pattern would add a tenth to the cost of a read.
_UncheckedAttributes: Final = msgspec.defstruct(
    "_UncheckedAttributes",
    [
        (field.name, get_type_hints(Attributes)[field.name], field.default)
        for field in msgspec.structs.fields(Attributes)
    ],
    omit_defaults=True,
    gc=False,
)

NO_ATTRIBUTES: Final = Attributes()
_EMPTY_STORED_ATTRIBUTES: Final = StoredAttributes()
#: The names ``key`` and ``tenant`` in MessagePack (rule 3).
_KEY_OR_TENANT_FIELD: Final = (b"\xa3key", b"\xa6tenant")
#: The name ``subjects`` in MessagePack. The native core searches for it too (records.cc).
_SUBJECTS_FIELD: Final = b"\xa8subjects"
_HOME_FIELD: Final = b"\xa4home"
_PUT_TAG_FIELD: Final = b"\xa7put_tag"
_TRACES_FIELD: Final = b"\xa6traces"
_RECOVERED_FIELD: Final = b"\xa9recovered"
_decode_stored_attributes: Final = msgspec.msgpack.Decoder(StoredAttributes).decode
_decode_client_part: Final = msgspec.msgpack.Decoder(_UncheckedAttributes).decode
_encode_json: Final = msgspec.json.Encoder().encode


def encode_attributes(attributes: StoredAttributes) -> bytes:
    """Encode a document's attributes as the bytes that are stored in its record."""
    return b"" if attributes == _EMPTY_STORED_ATTRIBUTES else msgspec.msgpack.encode(attributes)


def decode_attributes(encoded: bytes) -> StoredAttributes:
    """Decode the attributes that are stored in a document's record. Raises CorruptRecord."""
    if not encoded:
        return _EMPTY_STORED_ATTRIBUTES
    try:
        return _decode_stored_attributes(encoded)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise _corrupt_attributes_error(error) from error


def subjects_in(encoded: bytes) -> tuple[bytes, ...]:
    """Return the subjects' hashes in a record's attributes. Invalid attributes have none."""
    if _SUBJECTS_FIELD not in encoded:
        return ()
    try:
        return decode_attributes(encoded).subjects
    except CorruptRecord:
        return ()


def may_name_home(encoded: bytes) -> bool:
    """Return False if encoded attributes, or an encoded record, certainly have no home."""
    return _HOME_FIELD in encoded


def home_in(encoded: bytes) -> Home | None:
    """Return the home in a record's attributes. Invalid attributes have none."""
    if _HOME_FIELD not in encoded:
        return None
    try:
        stored = decode_attributes(encoded)
    except CorruptRecord:
        return None
    return None if stored.home is None else Home(stored.home, stored.home_state)


def with_home_state(encoded: bytes, state: int) -> bytes:
    """Set ``home_state`` in valid attributes, and keep any fields of a later release."""
    fields = msgspec.msgpack.decode(encoded) | {"home_state": state}
    if not state:
        del fields["home_state"]
    return msgspec.msgpack.encode(fields)


def may_be_recovered(encoded: bytes) -> bool:
    """Return False if encoded attributes, or an encoded record, certainly lack ``recovered``."""
    return _RECOVERED_FIELD in encoded


def recovery_in(encoded: bytes) -> Recovery | None:
    """Return ``recovered`` of a record's attributes. Invalid attributes have none."""
    if _RECOVERED_FIELD not in encoded:
        return None
    try:
        return decode_attributes(encoded).recovered
    except CorruptRecord:
        return None


def requests_in(encoded: bytes) -> tuple[bytes, bytes]:
    """Return ``put_tag`` and ``traces`` of a record's attributes. Invalid attributes have none."""
    if _PUT_TAG_FIELD not in encoded and _TRACES_FIELD not in encoded:
        return b"", b""
    try:
        attributes = decode_attributes(encoded)
    except CorruptRecord:
        return b"", b""
    return attributes.put_tag, attributes.traces


def with_traces(encoded: bytes, traces: bytes) -> bytes:
    """Add ``traces`` to a new document's attributes, and keep any fields of a later release."""
    fields = msgspec.msgpack.decode(encoded) if encoded else {}
    return msgspec.msgpack.encode({**fields, "traces": traces})


def client_attributes_json(encoded: bytes) -> bytes:
    """Convert a record's attributes, which must not be empty, to the JSON that clients see.

    The native core calls this function while it formats a document. Raises CorruptRecord.
    """
    if encoded.startswith(_KEY_OR_TENANT_FIELD, 1):
        return b"{}"
    try:
        return _encode_json(_decode_client_part(encoded))
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise _corrupt_attributes_error(error) from error


def _corrupt_attributes_error(cause: Exception) -> CorruptRecord:
    return CorruptRecord(f"the record's attributes are invalid: {cause}")
