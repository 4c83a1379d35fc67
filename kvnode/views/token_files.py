"""The cluster's record of the token files that a host renews (``cluster.hosts.renewed_tokens``)."""

from typing import Final

import msgspec

TOKEN_FILE_KEY_PREFIX: Final = b"k"
#: The name of a file that the timer renews: not hidden, and without a directory.
TOKEN_FILE_NAME_PATTERN: Final = r"[^./\x00][^/\x00]*"  # noqa: S105 (a pattern)
TOKEN_FILE_NAME_BYTES_MAX: Final = 255


class FiledToken(msgspec.Struct, frozen=True):
    """What the token in a file grants. The token itself is never stored."""

    name: str
    tenant: str
    scopes: list[str] = msgspec.field(name="allow")
    issued_at_s: int
    expires_at_s: int


def encode_token_file(file_name: str, token: FiledToken, at_ms: int) -> tuple[bytes, bytes]:
    """Return a file's entry in the access registry (``kvnode.state.registry``)."""
    at_s, ms = divmod(at_ms, 1000)
    row = at_s.to_bytes(8) + ms.to_bytes(2) + msgspec.json.encode(token)
    return TOKEN_FILE_KEY_PREFIX + file_name.encode(errors="surrogateescape"), row


def decode_filed_token(text: str) -> FiledToken:
    """Raises ValueError."""
    try:
        return msgspec.json.decode(text, type=FiledToken)
    except msgspec.DecodeError as error:
        raise ValueError(f"invalid record of a token's file: {error}") from None
