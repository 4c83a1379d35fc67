"""Generates random HTTP requests that are valid but unusual, for tests of parsers."""

METHODS = [b"GET", b"POST", b"DELETE", b"HEAD", b"PUT", b"PATCH", b"OPTIONS"]
TARGETS = [b"/", b"/documents?key=a%20b&r=2", b"/documents/" + b"a" * 36, b"//a#b?c#d", b'/"<{|^']
FIELDS = [
    *(b"Accept: */*", b"accept:text/html", b"ACCEPT: \t a \t", b"Accept:", b"Prefer:  "),
    *(
        b"Stele-Session: AAAA",
        b"Stele-Session: ",
        b"Idempotency-Key: \xc3\xa9\xff",
        b"Origin: a\tb",
    ),
    *(b"Connection: close", b"Connection: Keep-Alive", b"connection: a , CLOSE,", b"Connection:"),
    *(b"Connection: close d", b"Connection: closed", b"Connection: ,keep-alive ,b"),
    *(b"Proxy-Connection: close", b"Connection: upgrade\r\nUpgrade: h2c", b"Upgrade: websocket"),
    *(b"User-Agent: a", b"Content-Type: application/json", b"X-!#$%&'*+.^_`|~: \x80"),
    *(b"Connectio: close", b"Connections: close", b"Content-Lengths: x", b"Cookie: " + b"c" * 70),
]
ODD_FIELDS = [
    *(b"STELE-Subjects: a", b"X-Stele-TTL: 1", b"Stel: a", b"Stele-%b: a" % (b"a" * 50)),
    *(b"Transfer-Encoding: chunked", b"Transfer-Encoding: gzip", b"Expect: 100-continue"),
    *(b"Content-Length: 0", b"Content-Length: +1", b"Content-Length: 1 1", b"Content-Length:"),
    *(b"Content-Length: 2 ", b"Content-Length: 2\t", b"Content-Length: " + b"9" * 19, b"Host: b"),
    *(b" folded", b"Name : a", b": a", b"No colon", b"A: \x00", b"A: \x7f", b"A: b\nC: d"),
    *(b"Connection: close\t", b"Connection:\tclose", b"A: 12345678\x1f", b"A: \xff\xff\x7f12345"),
]


def valid_request(random, more=()):
    body = random.choice([b"", b"{}", b"GET / HTTP/1.1\r\n\r\n"])
    fields = [b"Host: a", *random.sample(FIELDS, random.randrange(5)), *more]
    if body or random.random() < 0.2:
        fields.append(b"content-length: %s%d" % (random.choice([b"", b"00"]), len(body)))
    random.shuffle(fields)
    line = b"%b %b HTTP/1.%d" % (
        random.choice(METHODS),
        random.choice(TARGETS),
        random.random() < 0.8,
    )
    return b"\r\n".join([line, *fields, b"", body])
