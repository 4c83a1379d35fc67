"""The attributes of a document: the metadata that is stored with its content.

A record holds them as one MessagePack map, which replication and the native core never interpret.
The API, the clients, export and load pass ``Attributes`` on as one JSON object, so adding an
attribute only takes a new field in that class.

Rules
-----
1. The encoding is canonical, because the fingerprint covers it: fields are in class order, defaults
   are omitted, and empty attributes are encoded as zero bytes. Add new fields at the end.
2. Decoding ignores unknown fields, so this release can serve documents written by a later one.
"""

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from kvnode.errors import CorruptRecord

_TOKEN: Final = r"[!#$%&'*+.^_`|~0-9A-Za-z-]+"  # noqa: S105 (the grammar of RFC 9110)
MediaType = Annotated[
    str,
    Meta(
        pattern=rf"^{_TOKEN}/{_TOKEN}( *;[ -~]*)?$(?!\n)",
        max_length=255,
        description="Returned as Content-Type by GET /objects/KEY.",
        examples=["image/png"],
    ),
]


class Attributes(
    msgspec.Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True
):
    """The attributes that clients set and read."""

    media_type: MediaType | None = None


class StoredAttributes(Attributes, frozen=True, forbid_unknown_fields=False):
    """The attributes in a record: the client's, plus those that the service adds."""

    #: Whether the content is not valid UTF-8.
    binary: bool = False
    #: The document's key, for export. Only documents that need record version 2 anyway have it.
    key: str | None = None
    #: Random bytes that distinguish two creates with the same content, so that only one succeeds.
    nonce: bytes = b""

    @classmethod
    def of(
        cls, given: Attributes, *, binary: bool, key: str | None, nonce: bytes
    ) -> "StoredAttributes":
        """Combine a client's attributes with those of the service."""
        return cls(**msgspec.structs.asdict(given), binary=binary, key=key, nonce=nonce)

    @property
    def public(self) -> Attributes:
        """The attributes that clients see."""
        return Attributes(*msgspec.structs.astuple(self)[: len(Attributes.__struct_fields__)])


NO_ATTRIBUTES: Final = Attributes()
_NONE_STORED: Final = StoredAttributes()
_decode: Final = msgspec.msgpack.Decoder(StoredAttributes).decode


def encode_attributes(attributes: StoredAttributes) -> bytes:
    """Encode attributes for ``Create.attributes``."""
    return b"" if attributes == _NONE_STORED else msgspec.msgpack.encode(attributes)


def decode_attributes(encoded: bytes) -> StoredAttributes:
    """Decode ``Create.attributes``. Raises CorruptRecord."""
    if not encoded:
        return _NONE_STORED
    try:
        return _decode(encoded)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        msg = f"the record's attributes are invalid: {error}"
        raise CorruptRecord(msg) from error
