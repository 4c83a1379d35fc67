"""Fuzzes the native core's classes against a dictionary as the model: python any_calls.py SEED."""

import os
import sys
from array import array
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random
from tempfile import TemporaryDirectory, TemporaryFile

import core
from crc32c import crc32c

NOT_BYTES = (None, 3, "text", bytearray(b"a"), [], b"a", b"")


def called(random, call):
    """Call a function with invalid arguments. Any Python exception is acceptable."""
    arguments = [random.choice(NOT_BYTES) for _ in range(random.randrange(12))]
    with suppress(TypeError, ValueError, RuntimeError, core.Error, AttributeError):
        call(*arguments)


def changed(random, data):
    """Return the data with some bytes changed, removed or duplicated."""
    changed = bytearray(data)
    for _ in range(random.randrange(4)):
        at, end = sorted(random.randrange(len(changed) + 1) for _ in range(2))
        changed[at:end] = random.choice([b"", random.randbytes(end - at), 2 * changed[at:end]])
    return bytes(changed)


def sealed(document_id, body):
    """Return a record with a valid checksum. Anybody can compute one, so it is no protection."""
    return crc32c(body, crc32c(document_id)).to_bytes(4, "big") + body


Create = namedtuple(
    "Create",
    "content created_at_ms expires_at_ms checksum fingerprint attributes generation",
    defaults=[0],
)
PreparedDocument = namedtuple(
    "PreparedDocument", "content attributes ttl_s key hashed_attributes expires_at_ms"
)
REQUEST = (
    b"POST /documents?key=a HTTP/1.1\r\nHost: a\r\nConnection: a, close\r\n"
    b"Accept: \xff 12345678\r\naccept:b\r\nContent-Length: 2\r\n\r\n{}"
)


def parse_anything(random):
    """Parse every prefix of a request, and mutations of it, at any offset."""
    parser = core.HeadParser(
        lambda *fields: fields, ("accept",), ("accept-once",), 30, 30, 5, ("stele",)
    )
    assert parser.parse(REQUEST, 0)[1:] == (0, 0)
    for size in range(len(REQUEST) - 2):
        assert parser.parse(REQUEST[:size], 0) is None
    for _ in range(2000):
        data = changed(random, REQUEST)
        found = parser.parse(data, random.choice([0, 0, 0, random.randrange(200), 2**64 - 1]))
        assert found is None or found[1] < len(data)
    with suppress(ValueError):
        names = tuple("a" * random.randrange(50) + str(number) for number in range(70))
        core.HeadParser(tuple, names, (), 1, 1, 1)
    called(random, parser.parse)
    called(random, core.HeadParser)
    for _ in range(2000):
        target = changed(random, b"/documents/0123abcd-0000-0000-0000-000000000000?r=1").decode(
            "latin-1"
        )
        found = core.split_document_target("all", "one", target)
        assert found is None or found[0] in ("all", "one")
    called(random, core.split_document_target)


def live_body(random, content):
    """Return a live record of either version, without its CRC."""
    version, attributes = random.choice([(b"\1", b""), (b"\2", b"\0\2{}")])
    return version + b"\1" + bytes(80) + attributes + content


def read_anything(random, database):
    """Fuzz reads with untrusted tokens, sessions and records that pass the first checks."""
    tokens, document_id = core.Tokens(b"key"), bytes.fromhex("0123abcd") + bytes(12)
    content = random.randbytes(random.randrange(99))
    responder = core.ReadResponder(b"key", b"ab", 1, 8, bytes, *[""] * 4)
    created = core.CreateResponder(b"key", "", "").respond
    path = b"/documents/0123abcd-0000-0000-0000-000000000000"
    rows = (document_id + bytes(26)) * random.choice([1, 2, 40])
    for _ in range(300):
        batch = database.write_batch()
        found = sealed(document_id, changed(random, live_body(random, content)))
        batch.put(b"r" + document_id[14:] + document_id[:14], found)
        batch.write()
        session, region = (changed(random, rows), changed(random, rows)), changed(random, b"ab")
        core.read_live(Create, region, 1, 8, database, bytes(16), 5, (document_id, *session))
        create = Create(
            changed(random, content), 0, random.getrandbits(49), bytes(32), b"", content
        )
        created("", document_id, create, "", *session)
        core.note_shown(region, 1, document_id, create, *session, 5)
        tokens.read(changed(random, tokens.write(*session).encode()).decode("latin-1"))
        name = random.choice(
            [document_id, changed(random, path).decode("utf-8", "surrogateescape")]
        )
        wanted = database, bytes(16), 5, name, random.choice([None, tokens.write(*session)])
        assert (responder.respond(*wanted, b"") is None) == (responder.prepare(*wanted) is None)
        responder.locate(bytes(16), name)
        responder.relay(random.choice([found, changed(random, found)]), *wanted[1:])
        responder.last_read()
        core.from_base62(core.to_base62(found))
        encrypted = core.encrypt_secret(bytes(32), content, b"")
        assert core.decrypt_secret(bytes(32), changed(random, encrypted), b"") in (content, None)
        with suppress(ValueError):
            core.document_json(
                bytes, document_id, create._replace(checksum=changed(random, bytes(32)))
            )
    for call in (
        responder.respond,
        responder.prepare,
        responder.locate,
        responder.relay,
        core.ReadResponder,
    ):
        called(random, call)
    for call in (core.id_of_key, core.CreateResponder, created):
        called(random, call)
    for call in (core.to_base62, core.from_base62, core.encrypt_secret, core.decrypt_secret):
        called(random, call)
    encoders = core.document_json, core.create_result_json
    for call in (
        tokens.read,
        tokens.write,
        core.Tokens,
        core.read_live,
        core.note_shown,
        *encoders,
    ):
        called(random, call)


def unseal_anything(random, database):
    """Fuzz the opening of values, as a corrupt database would return them."""
    with TemporaryFile() as file:
        keys, secret = os.dup(file.fileno()), random.randbytes(16)
    os.write(keys, secret)
    database.use_key_files(-1, keys)
    document_id = bytes(16)
    key, batch = b"r" + document_id, database.write_batch()
    for _ in range(100):
        record = sealed(document_id, live_body(random, random.randbytes(random.randrange(9000))))
        intact = core.seal(key, record, (bytes(12), secret))
        stored = random.choice([changed(random, intact), intact[: random.randrange(40)]])
        assert database.unseal(key, stored) == (record if stored == intact else None)
        batch.put(key, stored)
        batch.write()
        found = core.read_live(Create, b"ab", 1, 8, database, bytes(16), 5, (document_id, b"", b""))
        assert found is None or stored == intact
    called(random, database.use_node_keys)
    database.use_node_keys(bytes(32))
    database.use_key_files(-1, -1)
    os.close(keys)
    called(random, core.seal)
    called(random, core.reference_to)


def create_anything(random):
    """Fuzz creates with untrusted input."""
    body = b'{"content": "a\\n\\u00e9\\ud83d\\ude00/\xc3\xa9"}'
    deleted = 0
    leaves, id_filter = array("Q", bytes(8 << 16)), core.IdFilter(0)
    for _ in range(300):
        sent = changed(random, body)
        assert core.strings_in(sent) <= sent.count(b'"')
        text = sent.decode("latin-1") * random.choice([1, 1, 100])
        attributes, ttl_s = sent * random.choice([0, 1, 200]), random.choice([0, 2**63])
        wanted = [
            PreparedDocument(
                text.encode(), attributes, ttl_s, random.choice([None, text]), attributes, ttl_s
            )
        ] * 2
        with suppress(ValueError):  # the attributes are too long, or the random bytes are too few
            core.new_documents(Create, wanted, 5, sent[:25], 1, 8, bytes(16), text, bytes(16))
        record = changed(random, bytes(4) + live_body(random, sent))
        deletion = changed(random, b"\0\0\0\0\1\2" + bytes(76) + sent[:4])
        known_id = b"a" * 16
        stored = {known_id: sealed(known_id, changed(random, live_body(random, sent)))}
        others = (known_id, deletion), (bytes(16), b"")
        pairs = [(random.randbytes(16), changed(random, record)), *others]
        # Whatever is called may change the list.
        terms = 256, lambda partition, pairs=pairs: pairs.clear() or partition, -1, id_filter, True
        assert not core.are_first_documents(pairs)
        assert not core.is_small_and_valid(*pairs[0])
        merged = core.merge_plain(pairs, *terms, stored.get, 9, 0, int)
        deleted += len(merged[3])
        rows = [random.randbytes(random.randrange(16, 129)) for _ in range(3)]
        assert core.add_leaves(rows, leaves, array("Q", bytes(64)), {})
    assert deleted
    functions = core.merge_plain, core.new_documents, core.add_leaves, core.IdFilter
    for call in (*functions, core.strings_in, core.are_first_documents, core.is_small_and_valid):
        called(random, call)


def main(seed):
    """Open, write, read and close at random, and keep using objects that are no longer valid."""
    random, model, kept = Random(seed), {}, []
    with TemporaryDirectory() as directory:
        # Some calls make a database where none should be.
        os.chdir(directory)
        core.DB(directory, create_if_missing=True).close()
        written = os.eventfd(0)
        writer = core.Writer(written)
        for _ in range(20):
            database = core.DB(directory, write_buffer_size=1 << 16, lru_cache_size=1 << 16)
            for _ in range(40):
                keys = [b"%d" % random.randrange(500) for _ in range(random.randrange(20))]
                changes = {
                    key: random.randbytes(random.randrange(1000)) if random.random() < 0.8 else None
                    for key in keys
                }
                model |= changes
                batch = database.write_batch(sync=False)
                if random.random() < 0.5:
                    for key, value in changes.items():
                        batch.delete(key) if value is None else batch.put(key, value)
                    batch.write()
                else:
                    writer.write(database, changes, False)
                    with suppress(RuntimeError, TypeError):
                        writer.write(database, {"text": b""}, False)
                    os.eventfd_read(written)
                    assert writer.result() is None
                key = b"%d" % random.randrange(500)
                assert database.get(key, verify_checksums=True) == model.get(key)
                kept += [batch, database.raw_iterator(), database.write_batch()]
            found = database.raw_iterator(verify_checksums=True)
            found.seek(b"")
            pairs = {}
            while found.valid():
                pairs.__setitem__(*found.item())
                found.next()
            found.close()
            # Calls with any arguments may have put other keys.
            assert {key: value for key, value in pairs.items() if key.isdigit()} == {
                key: value for key, value in model.items() if value is not None
            }
            database.compact_range(start=b"", stop=b"5")
            assert database.approximate_size(b"", b"9") >= 0
            parse_anything(random)
            read_anything(random, database)
            unseal_anything(random, database)
            create_anything(random)
            for one in (database, *kept[-6:]):
                calls = [name for name in dir(one) if not name.startswith("_")]
                for name in random.sample(calls, len(calls)):
                    if callable(getattr(one, name)):
                        called(random, getattr(one, name))
            called(random, core.DB)
            called(random, writer.write)
            random.shuffle(kept)
            for one in kept:
                with suppress(RuntimeError):
                    (one.close if hasattr(one, "close") else one.write)()
            kept.clear()
            database.close()
            assert database.closed
            called(random, database.get)
        writer.write(core.DB(directory), {b"%d" % one: bytes(1 << 20) for one in range(9)}, True)
        with ThreadPoolExecutor() as several:
            list(several.map(lambda _: writer.close(), range(3)))
        assert os.eventfd_read(written) == 1


if __name__ == "__main__":
    main(int(sys.argv[1]))
