"""Digests and content codings, on every route that has a body."""

import hashlib
from base64 import b64encode

import pytest

from tests.support.http import one_loop, request

pytestmark = [
    one_loop,
    pytest.mark.parametrize(
        ("method", "target", "body"),
        [
            ("PUT", "/objects/k", b"x"),
            ("POST", "/documents", b'{"content": "x"}'),
            ("POST", "/documents/_bulk", b'{"operations": [{"op": "create", "content": "x"}]}'),
        ],
        ids=["put", "create", "bulk"],
    ),
]


def digest_headers(body):
    sha256, sha512, sha1, md5 = (
        b64encode(hashlib.new(name, body).digest()).decode()
        for name in ("sha256", "sha512", "sha1", "md5")
    )
    values = [
        *(f"sha-256=:{sha256}:", f"sha-512=:{sha512}:", f"sha=:{sha1}:", f"md5=:{md5}:"),
        f"crc32c=:AAAAAA==:, SHA-256=:{sha256.rstrip('=')}:;note=1",
    ]
    return [
        *({name: value} for name in ("Content_Digest", "Repr_Digest") for value in values),
        *(
            {"Digest": value}
            for value in (f"SHA-256={sha256}", f"UNIXsum=30637, md5={md5}", values[1])
        ),
        {"Digest": f"sha256:{hashlib.sha256(body).hexdigest()}"},
        {"Content_MD5": md5},
        {"Content_MD5": hashlib.new("md5", body).hexdigest()},
    ]


def chunked(method, target, body, **headers):
    headers |= {"Content_Type": "application/json", "Transfer_Encoding": "chunked"}
    return request(method, target, **headers) + b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)


@pytest.mark.parametrize("encode", [request, chunked])
async def test_body_is_stored_only_if_it_matches_every_digest(served, method, target, body, encode):
    right, wrong = digest_headers(body), digest_headers(body + b" ")
    for headers in (*wrong, right[0] | wrong[-1], right[0] | {"content_digest": "md5=::"}):
        response = await served.ask(encode(method, target, body, **headers))
        assert response.problem.code == "digest-mismatch", headers
    assert served.store.records == {}
    for headers in (*right, {"Content_Digest": "future=:AAAA:"}):
        assert (await served.ask(encode(method, target, body, **headers))).status < 300, headers
    assert served.store.records


async def test_malformed_digest_is_rejected(served, method, target, body):
    values = ("sha-256", "sha-256=AAAA", "sha-256=:A:", "sha-256=:\xff:", "=:AAAA:")
    for name in ("Content_Digest", "Repr_Digest", "Content_MD5"):
        for value in values:
            response = await served.call(method, target, body, **{name: value})
            assert response.problem.code == "invalid-header", (name, value)
    for value in ("sha-256", "sha-256=", "sha-256=\xff", "AAAAAA=="):
        response = await served.call(method, target, body, Digest=value)
        assert response.problem.code == "invalid-header", value
    assert served.store.records == {}


async def test_identity_is_the_only_content_coding(served, method, target, body):
    for coding in ("identity", "Identity, identity", ""):
        assert (await served.call(method, target, body, Content_Encoding=coding)).status < 300
    repeated = {"Content_Encoding": "identity", "content_encoding": "gzip"}
    assert "'gzip'" in (await served.call(method, target, body, **repeated)).problem.detail
