"""Requests as bytes: valid ones to vary, and those that the server cannot read."""

ID = "01890a5d-ac96-774b-bcce-b302099a8057"
TARGET = f"/documents/{ID}"
BODY = b'{"content":"MARKER"}'
HOST = b"Host: stele\r\n"
POST = b"POST /documents HTTP/1.1\r\n" + HOST + b"Content-Type: application/json\r\n"


def get(target=TARGET, more=""):
    return f"GET {target} HTTP/1.1\r\nHost: stele\r\n{more}\r\n".encode("latin-1")


def chunked(*chunks, coding="chunked"):
    return POST + f"Transfer-Encoding: {coding}\r\n\r\n".encode() + b"".join(chunks)


#: Unparsable requests, by status. The connection closes after the response.
UNREADABLE = {
    400: [
        f"GET {TARGET} HTTP/1.1\r\nX: MARKER\r\n\r\n".encode(),
        get(more="Host: MARKER\r\n"),
        POST + b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n",
        POST + b"Content-Length: 20\r\n" * 2 + b"\r\n" + BODY,
        *[
            POST + b"Content-Length: %b\r\n\r\n" % length + BODY
            for length in (b"+20", b"-1", b"0x14", b"20, 20", b"", b"18446744073709551615")
        ],
        *[
            chunked(b"0\r\n\r\n", coding=coding)
            for coding in ("xchunked", "chunked, chunked", "gzip")
        ],
        chunked(b"0\r\n\r\n").replace(b"1.1", b"1.0"),
        *[chunked(chunk) for chunk in (b"MARKER\r\n", b"-1\r\n", b"2\r\n{}}\r\n0\r\n\r\n")],
        chunked(b"2;MARKER\nb\r\n{}\r\n0\r\n\r\n"),
        get(more="A: b\r\n MARKER\r\n"),
        get(more="MARKER : b\r\n"),
        get(more="A: \0MARKER\r\n"),
        f"GET {TARGET} HTTP/1.1\nHost: MARKER\n\n".encode(),
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        bytes.fromhex("1603010200010001fc0303") + bytes(64),
        b"nonsense\r\n\r\n",
        *[get(target) for target in ("/\xff", "*", "MARKER", "http://", "http://[MARKER/")],
    ],
    414: [get("/" + "MARKER" * 1700)],
    417: [get(more="Expect: MARKER\r\n")],
    431: [
        get(more=f"A: {'MARKER' * 3000}\r\n"),
        get(more=f"{'MARKER' * 3000}: a\r\n"),
        get(more="".join(f"A{n}: MARKER\r\n" for n in range(64))),
    ],
    501: [
        chunked(b"0\r\n\r\n", coding="gzip, chunked"),
        *[
            start + b" HTTP/1.1\r\n" + HOST + b"\r\n"
            for start in (b"MARKER /", b"get /", b"GETMARKER /", b"CONNECT MARKER:443")
        ],
    ],
    505: [get().replace(b"1.1", version) for version in (b"9.9", b"2.0", b"0.9", b"1.2")],
}


def head_of_size(size):
    """Return a valid GET of exactly ``size`` bytes, in which no single line is too long."""
    lines = f"A: {'a' * 9000}\r\n" * ((size - 100) // 9005)
    return get(more=f"{lines}B: {'b' * (size - len(get(more=lines)) - 5)}\r\n")
