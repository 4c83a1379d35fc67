"""Write-once sequences get the same replies from Stele as from a real Valkey or Redis server.

docs/redis.md lists the deliberate differences, which the sequences avoid.
"""

import asyncio
import re
import subprocess
from itertools import count

import pytest
import uvloop
from hypothesis import example, given, settings
from hypothesis import strategies as st

from docservice.redis.arguments import to_idempotency_key
from scripts.stage.cluster import wait_until
from tests.redis.support import RedisWire, serving
from tests.support.tools import require

SERVERS = ("valkey-server", "redis-server")
pytestmark = pytest.mark.needs(*SERVERS)

KEYS = st.sampled_from(
    [b"a", b"b", b"c", b"", b"\xff\r\n", "é".encode(), b"k" * 256, to_idempotency_key(b"").encode()]
)
VALUES = st.sampled_from([b"", b"v", b"\r\n$1\r\n", b"\xff" * 2048]) | st.binary(max_size=20)
#: Valid TTLs are far apart, so that the time that a test takes does not matter.
SECONDS = st.sampled_from([b"100000", b"2000000"])
NOT_A_TTL = st.sampled_from([b"0", b"-1", b"", b"1.5", b"+5", b"05", b" 5", b"9" * 19, b"9" * 5000])
TTLS = st.one_of(SECONDS, SECONDS, SECONDS, NOT_A_TTL)
MS_TTLS = st.one_of(SECONDS.map(lambda seconds: seconds + b"000"), NOT_A_TTL)
SET_OPTIONS = st.lists(
    st.one_of(
        st.tuples(st.sampled_from([b"NX", b"nx"])),
        st.tuples(st.sampled_from([b"EX", b"ex"]), TTLS),
        st.tuples(st.just(b"PX"), MS_TTLS),
        st.tuples(st.sampled_from([b"EX", b"nonsense"])),
    ),
    max_size=3,
).map(lambda options: [word for option in options for word in option])
NAMES = st.sampled_from([b"", b"shop", b"two words", b"\xff"])


def shape(names, *arguments, more=None):
    name = st.sampled_from([*names.split(), *names.lower().split()])
    more = st.just(()) if more is None else more
    return st.tuples(name, *arguments, more).map(lambda parts: [*parts[:-1], *parts[-1]])


def words(*lines):
    return st.sampled_from(lines).map(bytes.split)


WRITES = st.one_of(
    shape(b"SET SETNX", KEYS, VALUES),
    shape(b"SET", KEYS, VALUES, more=SET_OPTIONS),
    shape(b"SETEX", KEYS, TTLS, VALUES),
    shape(b"PSETEX", KEYS, MS_TTLS, VALUES),
)
READS = st.one_of(
    shape(b"GET GETDEL STRLEN TTL PTTL", KEYS),
    shape(b"MGET EXISTS DEL UNLINK", more=st.lists(KEYS, min_size=1, max_size=4)),
)
OTHERS = st.one_of(
    shape(b"PING ECHO", more=st.lists(VALUES, max_size=2)),
    shape(b"GET GETDEL TTL PTTL STRLEN SETEX PSETEX MGET DEL EXISTS SET SETNX SELECT CLIENT AUTH"),
    shape(b"GET GETDEL TTL SET SETNX SETEX", KEYS, more=st.sampled_from([[], [b"x"] * 4])),
    shape(b"CLIENT", st.just(b"SETNAME"), NAMES),
    words(b"CLIENT GETNAME", b"client getname x", b"CLIENT SETNAME", b"EXEC", b"DISCARD"),
    words(b"SELECT 0", b"AUTH default x", b"AUTH a b c", b"INFO nonsense", b"INFO cluster"),
    words(b"HELLO", b"HELLO 2", b"HELLO 3", b"HELLO 4", b"HELLO x", b"HELLO 3 SETNAME n"),
)
SEQUENCES = st.lists(
    st.sampled_from([WRITES, WRITES, READS, READS, READS, OTHERS]).flatmap(lambda kind: kind),
    min_size=10,
    max_size=40,
)


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    """The path of the real server's socket."""
    directory = tmp_path_factory.mktemp("redis")
    path = directory / "s"
    arguments = [require(*SERVERS), "--port", "0", "--unixsocket", path, "--save", ""]
    with subprocess.Popen(arguments, cwd=directory, stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(path.exists)
            yield path
        finally:
            process.kill()


def comparable(words, reply):
    """Mask the time that has passed, and the server's name, version, modules and client id."""
    name = words[0].upper()
    if name in (b"TTL", b"PTTL") and re.fullmatch(rb":\d+\r\n", reply):
        return round(int(reply[1:]) / (1000 if name == b"TTL" else 1_000_000)), "ks"
    if name == b"HELLO":
        return re.sub(rb"(?s)(server|version)\r\n\$\d+\r\n\S+|id\r\n:\d+|modules.*", b"", reply)
    return reply


def has_nx_option(options):
    """Whether NX is an option of a SET. In ``EX NX EX 5`` it is a TTL, which the next replaces."""
    remaining = map(bytes.upper, options)
    for option in remaining:
        if option == b"NX":
            return True
        if option in (b"EX", b"PX"):
            next(remaining, None)
    return False


async def write_once_part(real, sequence):
    """Run the commands that overwrite nothing on the real server. Yields each with its reply."""
    first = {}
    for words in sequence:
        name = words[0].upper()
        is_write = name.startswith((b"SET", b"PSET")) and len(words) > 2
        if is_write and words[1] in first:
            is_exclusive = name == b"SETNX" or has_nx_option(words[3:])
            exists = await real.call("EXISTS", words[1]) == b":1\r\n"
            if not exists:
                continue
            if not is_exclusive:
                words = first[words[1]]  # noqa: PLW2901 (a repetition is no overwrite)
        reply = await real.call(*words)
        if is_write and reply in (b"+OK\r\n", b":1\r\n"):
            first.setdefault(words[1], words)
        yield words, reply


async def compare(reference, protocol, sequence, is_pipelined):
    real = RedisWire(*await asyncio.open_unix_connection(reference))
    async with real, serving() as served, await served.connect() as ours:
        await real.call("FLUSHALL")
        steps = [step async for step in write_once_part(real, [[b"HELLO", protocol], *sequence])]
        commands = [words for words, _ in steps]
        if is_pipelined:
            replies = await ours.pipeline(commands)
        else:
            replies = [await ours.call(*words) for words in commands]
    for at, (words, expected), reply in zip(count(), steps, replies):
        assert comparable(words, reply) == comparable(words, expected), (at, words)


@pytest.mark.parametrize("protocol", [b"2", b"3"], ids=["RESP2", "RESP3"])
@given(sequence=SEQUENCES, is_pipelined=st.booleans())
@example(sequence=[b"SET a v".split(), b"SET a w EX NX EX 100000".split()], is_pipelined=False)
def test_replies_match_a_real_redis_server(reference, protocol, sequence, is_pipelined):
    uvloop.run(compare(reference, protocol, sequence, is_pipelined))


@pytest.mark.long
@settings(max_examples=1500)
@given(protocol=st.sampled_from([b"2", b"3"]), sequence=SEQUENCES, is_pipelined=st.booleans())
def test_replies_match_a_real_redis_server_on_many_command_sequences(
    reference, protocol, sequence, is_pipelined
):
    uvloop.run(compare(reference, protocol, sequence, is_pipelined))
