"""Verifies a request's body against the digests in its headers.

Rules
-----
1. Every digest with a known algorithm must match. Other algorithms are ignored, as the RFC allows.
2. Repr-Digest and Digest cover the same bytes as Content-Digest, because a request body is never
   partial or encoded.
3. A malformed header is rejected. Otherwise its sender would believe that the body was verified.

Sources: RFC 9530 (Content-Digest, Repr-Digest), RFC 8941 section 3.2 (their syntax), RFC 1864
(Content-MD5), RFC 3230 (Digest).
"""

import hashlib
import re
from binascii import a2b_base64
from collections.abc import Iterator
from typing import Final

from docservice.http.server.messages import Headers, RequestRefused
from docservice.http.wire.headers import (
    CONTENT_DIGEST,
    CONTENT_MD5,
    DIGEST,
    REPR_DIGEST,
    joined_header_values,
)

#: The names of the headers that carry a digest of the body.
DIGEST_HEADERS: Final = frozenset({CONTENT_DIGEST, REPR_DIGEST, CONTENT_MD5, DIGEST})

_HASHLIB_NAME_BY_ALGORITHM: Final = {
    "sha-256": "sha256",
    "sha-512": "sha512",
    "sha": "sha1",
    "md5": "md5",
}
#: Matches ``ALGORITHM=:BASE64:``, with any parameters.
_DIGEST_PATTERN: Final = re.compile(r"([A-Za-z*][\w.*-]*)=:([^:]*):(?:;.*)?", re.ASCII)
#: Some clients send Content-MD5 or Digest as ``md5sum`` or ``sha256sum`` prints it. No digest has
#: one of these lengths in base64.
_HEX_PATTERN: Final = re.compile("|".join(f"[0-9A-Fa-f]{{{size}}}" for size in (32, 40, 64, 128)))
#: Matches an item of Digest, ``ALGORITHM=VALUE``. Clients also borrow Content-Digest's colons, or
#: write ``sha256:VALUE`` as container registries do.
_LEGACY_DIGEST_PATTERN: Final = re.compile(r"([\w-]+)[=:]:?([^:=][^:]*):?", re.ASCII)
_ALGORITHM_BY_HASHLIB_NAME: Final = {
    name: algorithm for algorithm, name in _HASHLIB_NAME_BY_ALGORITHM.items()
}


def verify_digests(headers: Headers, body: bytes) -> None:
    """Raise RequestRefused if a digest header is malformed, or does not match the body."""
    if DIGEST_HEADERS.isdisjoint(headers):
        return
    actual: dict[str, bytes] = {}
    for header, algorithm, expected in _parse_digests(headers):
        if algorithm not in actual:
            name = _HASHLIB_NAME_BY_ALGORITHM[algorithm]
            actual[algorithm] = hashlib.new(name, body, usedforsecurity=False).digest()
        if actual[algorithm] != expected:
            raise RequestRefused(
                "digest-mismatch",
                f"The body does not match the {algorithm} digest in {header}; compute the digest "
                "over the exact bytes of the body, and send the request again",
            )


def _parse_digests(headers: Headers) -> Iterator[tuple[str, str, bytes]]:
    """Yield the header's name, the algorithm and the value of each digest that can be verified."""
    for name in (CONTENT_DIGEST, REPR_DIGEST):
        header = name.title()
        for item in _list_items(headers, name):
            match = _DIGEST_PATTERN.fullmatch(item)
            if match is None or (digest := _decode_base64(match[2])) is None:
                detail = f"{header} is malformed; write it as sha-256=:BASE64:"
                raise RequestRefused("invalid-header", detail)
            if (algorithm := match[1].lower()) in _HASHLIB_NAME_BY_ALGORITHM:
                yield header, algorithm, digest
    for item in _list_items(headers, CONTENT_MD5):
        digest = _decode_hex_or_base64(item)
        if digest is None:
            detail = "Content-MD5 is malformed; send the body's MD5 digest in base64"
            raise RequestRefused("invalid-header", detail)
        yield "Content-MD5", "md5", digest
    yield from _parse_legacy_digests(headers)


def _parse_legacy_digests(headers: Headers) -> Iterator[tuple[str, str, bytes]]:
    for item in _list_items(headers, DIGEST):
        if match := _LEGACY_DIGEST_PATTERN.fullmatch(item):
            name = match[1].lower()
            algorithm = _ALGORITHM_BY_HASHLIB_NAME.get(name.replace("-", ""), name)
            if algorithm not in _HASHLIB_NAME_BY_ALGORITHM:
                continue
            if digest := _decode_hex_or_base64(match[2]):
                yield "Digest", algorithm, digest
                continue
        raise RequestRefused("invalid-header", "Digest is malformed; write it as sha-256=BASE64")


def _decode_hex_or_base64(text: str) -> bytes | None:
    return bytes.fromhex(text) if _HEX_PATTERN.fullmatch(text) else _decode_base64(text)


def _list_items(headers: Headers, name: str) -> Iterator[str]:
    return filter(None, (item.strip() for item in joined_header_values(headers, name).split(",")))


def _decode_base64(text: str) -> bytes | None:
    """Decode base64 with or without padding. Returns None if it is invalid."""
    try:
        return a2b_base64(text + "=" * (-len(text) % 4), strict_mode=True)
    except ValueError:
        return None
