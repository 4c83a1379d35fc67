"""Fuzz tests: every parser returns a value or raises its own error, for any bytes.

The inputs are mutated valid samples, and noise. Checksums are recomputed, because they catch
corruption but not a buggy peer. The simulation's ``test_corrupt_rows`` covers database rows.
"""

import contextlib
import struct
import time
import tracemalloc
import zlib
from collections.abc import Callable, Sequence
from io import BytesIO
from random import Random
from typing import NamedTuple

import msgpack
import pytest
from crc32c import crc32c

from docservice.http.server.messages import RequestRefused
from docservice.http.wire.headers import parse_consistency
from docservice.sessions.session import (
    InvalidToken,
    Session,
    SessionTokenCodec,
    entry_for_deleted_document,
    entry_for_live_document,
)
from kvnode.config.clusterfile import read_cluster_file
from kvnode.errors import CannotStart, ConfigError, CorruptBlock, CorruptRecord, UnsupportedFormat
from kvnode.model.codec import decode, encode
from kvnode.model.record import Create, Record, Tombstone
from kvnode.rpc.batches import (
    CODEC_UNCOMPRESSED,
    CODEC_ZLIB,
    RECORDS_MAX,
    parse_record_pairs,
    unpack_batch,
)
from kvnode.rpc.frames import FRAME_BYTES_MAX, FrameDecoder, ProtocolError, encode_frame
from kvnode.rpc.handshake import PROTOCOL_VERSION, Handshake
from kvnode.storage.identity import (
    DatabaseIdentity,
    ReplacedDatabaseMarker,
    decode_identity,
    decode_replaced_database_marker,
)
from kvnode.storage.recovery.logcheck import find_invalid_batch, parse_manifest
from kvnode.topology.ids import format_document_id, parse_document_id
from kvnode.topology.layout import decode_layout
from tests.support.leveldb_logs import BATCHES, log_of
from tests.support.mutations import EDGES, changed
from tests.support.rings import rings_with

LONG_BYTES = 100_000
ID = bytes(range(16))
CREATE = Create(b"some text", 1_767_225_600_000, 1_767_225_700_000, b"c" * 32, b"f" * 16)
RECORDS = [Record(CREATE), Record(CREATE, Tombstone(2, 3)), Record(tombstone=Tombstone(2, 3))]
CLUSTER_ID = "0123456789abcdef" * 2
TOKENS = SessionTokenCodec(b"s" * 32)
RINGS = rings_with({"a": [("a1", "a2")], "b": [("b1",)]})
CLUSTER_FILE = f"""
cluster_id = "{CLUSTER_ID}"
[replication]
copies = 1
partitions = 64
read_quorum = "one"
[lifecycle]
tombstone_retention_s = 86400.0
[[node]]
id = "a1"
region = "a"
zone = "z1"
host = "127.0.0.1"
http_port = 8101
rpc_port = 9101
ops_port = 10101
""".encode()


class Parser(NamedTuple):
    parse: Callable[[bytes], object]
    #: The exceptions that it may raise.
    refusals: tuple[type[Exception], ...]
    #: Valid inputs.
    samples: Sequence[bytes]


def with_crc(body):
    return struct.pack(">I", crc32c(body, crc32c(ID))) + body


def frames_of(received):
    decoder = FrameDecoder(FRAME_BYTES_MAX)
    decoder.feed(received)
    frames = []
    while (frame := decoder.next_frame()) is not None:
        frames.append(frame)
    return frames


def frame_of(payload):
    return frames_of(struct.pack(">II", len(payload), crc32c(payload)) + payload)[0]


def handshaken(payload):
    side = Handshake(
        secret=b"s" * 32,
        cluster_id=CLUSTER_ID,
        name="a1",
        layouts=RINGS.layout_versions,
        dialer=False,
        nonce=bytes(16),
    )
    for message in frame_of(payload):
        side.receive_hello(message)
        with contextlib.suppress(ProtocolError):
            side.receive_proof(message)
    return side.claimed_name


def token_of(session):
    return TOKENS.write(session).encode()


def sessions():
    session = Session()
    tokens = [token_of(session)]
    for number in range(3):
        known = entry_for_live_document(
            CREATE, region=b"aa", now_ms=9, retention_ms=5, clock_skew_ms=5
        )
        session.add_entry(bytes([number]) * 16, known)
        session.add_entry(
            ID,
            entry_for_deleted_document(
                RECORDS[2], region=b"aa", now_ms=9, retention_ms=1, clock_skew_ms=5
            ),
        )
        tokens.append(token_of(session))
    return [*tokens, b",".join(tokens)]


def read_rows(rows):
    session = TOKENS.read(TOKENS.write(Session(rows)))
    session.merge(session)
    return session.get_document_entry(ID), TOKENS.write(session)


MANIFEST = [
    b"\x01\x1aleveldb.BytewiseComparator\x02\x05\x09\x00\x03\x07\x04\x02",
    b"\x02\x08\x09\x07\x03\x0a\x04\x05\x07\x00\x06\xda\x01\x02aa\x02bb\x06\x00\x04",
]
FRAMES = [encode_frame([[16, 1, 100, [ID, b"x"]], [0, 1, None, True]]), encode_frame([])]
HELLO = [
    2,
    PROTOCOL_VERSION,
    CLUSTER_ID,
    "a2",
    [list(one) for one in RINGS.layout_versions],
    bytes(16),
]

PARSERS = {
    "record": Parser(
        lambda body: decode(ID, with_crc(body)),
        (CorruptRecord, UnsupportedFormat),
        [encode(ID, record)[4:] for record in RECORDS],
    ),
    "record as it is": Parser(
        lambda encoded: decode(ID, encoded),
        (CorruptRecord,),
        [encode(ID, record) for record in RECORDS],
    ),
    "frames": Parser(frames_of, (ProtocolError,), [2 * frame for frame in FRAMES]),
    "frame": Parser(frame_of, (ProtocolError,), [frame[8:] for frame in FRAMES]),
    "handshake": Parser(handshaken, (ProtocolError,), [encode_frame([HELLO])[8:]]),
    "batch": Parser(
        lambda batch: parse_record_pairs(unpack_batch(CODEC_UNCOMPRESSED, batch), RECORDS_MAX),
        (ValueError, TypeError),
        [msgpack.packb([ID, b"record", ID, b"other"])],
    ),
    "packed batch": Parser(
        lambda batch: parse_record_pairs(unpack_batch(CODEC_ZLIB, batch), RECORDS_MAX),
        (ValueError, TypeError),
        [zlib.compress(msgpack.packb([ID, b"record" * 50, ID, b"other"]), 1)],
    ),
    "token": Parser(lambda text: TOKENS.read(text.decode("latin-1")), (InvalidToken,), sessions()),
    "rows of a token": Parser(
        read_rows,
        (InvalidToken,),
        [TOKENS.read(one.decode()).encoded_entries for one in sessions()[:4]],
    ),
    "identity": Parser(
        decode_identity, (CannotStart,), [DatabaseIdentity(CLUSTER_ID, "a1", 64).encode()]
    ),
    "replaced": Parser(
        decode_replaced_database_marker,
        (CorruptBlock,),
        [ReplacedDatabaseMarker(1, "why", "where").encode()],
    ),
    "layout": Parser(
        lambda encoded: decode_layout(encoded).ring(),
        (ValueError,),
        [layout.encoded for layout in RINGS.layouts.values()],
    ),
    "log": Parser(lambda log: find_invalid_batch(BytesIO(log)), (), [log_of(BATCHES)]),
    "list of tables": Parser(parse_manifest, (ValueError, LookupError), [log_of(MANIFEST)]),
    "change of the tables": Parser(
        lambda change: parse_manifest(log_of([change])), (ValueError, LookupError), MANIFEST
    ),
    "id": Parser(
        lambda text: parse_document_id(text.decode("latin-1")),
        (),
        [format_document_id(ID).encode()],
    ),
    "query": Parser(
        lambda text: parse_consistency(text.decode("latin-1")),
        (RequestRefused,),
        [b"consistency=quorum&sloppy=true", b"r=2&w=all", b"w=1"],
    ),
}


def met(parser, given):
    try:
        parser.parse(given)
    except parser.refusals:
        return "refused"
    except Exception as error:
        error.add_note(f"given {given[:500]!r}")
        raise
    return "value"


@pytest.mark.parametrize("name", PARSERS)
def test_arbitrary_bytes_are_parsed_or_rejected_cleanly(name):
    """Any other exception would crash a connection's task, a node's startup or a command."""
    parser, chance = PARSERS[name], Random(name)
    assert {met(parser, sample) for sample in parser.samples} == {"value"}
    for _ in range(1000):
        met(parser, changed(parser.samples, chance))


@pytest.mark.slow
@pytest.mark.parametrize("name", PARSERS)
def test_long_inputs_take_bounded_time_and_memory(name):
    """A short input that would need gigabytes or hours to parse must be rejected."""
    parser, chance = PARSERS[name], Random(name)
    for _ in range(3):
        parts = [changed(parser.samples, chance) for _ in range(50)]
        parts += [chance.choice([b"", bytes([chance.choice(EDGES)]) * LONG_BYTES])]
        chance.shuffle(parts)
        long = (b"".join(parts) * 100)[:LONG_BYTES]
        began_s = time.process_time()
        met(parser, long)
        # This takes tens of milliseconds, but minutes if the cost is quadratic.
        assert time.process_time() - began_s < 3
        tracemalloc.start()
        met(parser, long)
        _, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert peak_bytes < 100 * len(long)


@pytest.mark.slow
def test_arbitrary_cluster_file_is_parsed_or_rejected_cleanly(tmp_path):
    file, chance = tmp_path / "cluster.toml", Random(1)
    lines = CLUSTER_FILE.splitlines(keepends=True)
    deep = [b"a = " + 5000 * b"[", b"a = " + 5000 * b"{a=", b"a" + 5000 * b".a" + b" = 1"]
    for number in range(500):
        given = changed([CLUSTER_FILE, b"".join(chance.sample(lines, len(lines)))], chance)
        file.write_bytes(deep[number] if number < len(deep) else given)
        with contextlib.suppress(ConfigError):
            read_cluster_file(file)
