"""Fuzzes the parser against a simple one that sees all input at once."""

import re
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from docservice.redis.parser import (
    ARGUMENTS_MAX,
    INLINE_COMMAND_BYTES_MAX,
    CommandTooLarge,
    Parser,
    ProtocolError,
    parse_single_argument_command,
)
from tests.redis.support import command

LIMIT = 24
PIECES = [
    *(b"*", b"$", b"\r\n", b"\r", b"\n", b" ", b"-", b"0", b"1", b"2", b"30", b"999999999", b"'"),
    *(b"*1\r\n", b"*2\r\n", b"*0\r\n", b"$0\r\n", b"$3\r\n", b"GET", b"\xff", b" HTTP/1.1\r\n"),
]


def parsed(chunks, bytes_max=LIMIT, is_eager=lambda: True):
    """Return the commands and errors. Unless ``is_eager()``, a chunk is only fed."""
    parser, results = Parser(bytes_max), []
    for at, chunk in enumerate(chunks, 1):
        parser.feed(chunk)
        while at == len(chunks) or is_eager():
            try:
                arguments = parser.next()
            except CommandTooLarge:
                arguments = "too large"
            except ProtocolError:
                return [*results, "malformed"]
            if arguments is None:
                assert (
                    parser.memory_bytes
                    <= 2 * bytes_max + INLINE_COMMAND_BYTES_MAX + 64 * ARGUMENTS_MAX
                )
                break
            results.append(arguments)
    return results


class Incomplete(Exception):
    pass


def header(data, kind):
    if match := re.match(rb"\%b(0|[1-9]\d{0,8})\r\n" % kind, data):
        return int(match[1]), data[match.end() :]
    raise Incomplete if re.fullmatch(rb"(\%b\d{0,9}\r?)?" % kind, data) else ValueError


def first_command(data):
    if not data.startswith(b"*"):
        line, end, rest = data.partition(b"\n")
        if not end:
            raise Incomplete
        if re.search(rb"['\"]| HTTP/[\d.]+\s*\Z", line):
            raise ValueError
        return line.split(), rest
    count, data = header(data, b"*")
    arguments, is_large = [], count > ARGUMENTS_MAX
    for _ in range(count):
        length, data = header(data, b"$")
        if len(data) < length + 2:
            raise Incomplete
        arguments.append(data[:length])
        is_large = is_large or sum(map(len, arguments)) > LIMIT
        if data[length : length + 2] != b"\r\n" and not is_large:
            raise ValueError
        data = data[length + 2 :]
    return "too large" if is_large else arguments, data


def expected(data):
    results = []
    try:
        while True:
            result, data = first_command(data)
            results.append(result)
    except Incomplete:
        return results
    except ValueError:
        return [*results, "malformed"]


def split(data, random):
    cuts = sorted(random.sample(range(len(data) + 1), random.randint(0, min(len(data), 12))))
    return [data[a:b] for a, b in zip([0, *cuts], [*cuts, len(data)], strict=True)]


def fuzz(seeds):
    kinds = set()
    for seed in seeds:
        random = Random(seed)
        commands = [
            [b"".join(random.choices(PIECES, k=random.randint(0, 4))) for _ in range(count)]
            for count in random.choices(range(5), k=4)
        ]
        data = bytearray(b"".join(command(*words) for words in commands))
        for _ in range(random.randint(0, 3)):
            at = random.randint(0, len(data))
            data[at : at + random.randint(0, 4)] = random.choice([b"", *PIECES])
        want = expected(bytes(data))
        chunks = split(bytes(data), random)
        assert parsed(chunks, is_eager=lambda r=random: r.random() < 0.7) == want, seed
        kinds |= {result if isinstance(result, str) else "valid" for result in want}
    assert kinds == {"valid", "too large", "malformed"}


@pytest.mark.slow
def test_parsing_is_independent_of_chunking_for_mutated_inputs():
    fuzz(range(3000))


def test_single_argument_fast_path_agrees_with_the_general_parser():
    random, accepted = Random(1), 0
    for _ in range(5000):
        data = bytearray(command(b"GET", b"".join(random.choices(PIECES, k=2))))
        at = random.randint(0, len(data))
        data[at : at + random.randint(0, 1)] = random.choice([b"", *PIECES])
        if pair := parse_single_argument_command(bytes(data)):
            accepted += 1
            assert parsed([bytes(data) + command(b"PING")], 512) == [pair, [b"PING"]]
    assert accepted > 100


@pytest.mark.long
def test_parsing_is_independent_of_chunking_for_many_mutated_inputs():
    fuzz(range(3000, 60_000))


@given(st.lists(st.lists(st.binary(max_size=40), max_size=5), max_size=5))
def test_parser_returns_the_original_commands_if_they_arrive_one_byte_at_a_time(commands):
    data = b"".join(command(*words) for words in commands)
    assert parsed([bytes([byte]) for byte in data], 200) == commands


def test_parser_accepts_commands_up_to_the_size_limit_and_continues_after_a_larger_one():
    fits, over = [b"a" * 20, b"b" * 4], [b"a" * 20, b"b" * 5]
    many = [b""] * ARGUMENTS_MAX
    data = command(*fits) + command(*over) + command(*many) + command(*many, b"") + b"PING\r\n"
    assert parsed([data]) == [fits, "too large", many, "too large", [b"PING"]]
    assert parsed([b"a " * (ARGUMENTS_MAX + 1) + b"\nPING\n"]) == ["too large", [b"PING"]]
    line = b"a" * (INLINE_COMMAND_BYTES_MAX - 1)
    assert parsed([line, b"\n", line, b"a"]) == [[line], "malformed"]


@pytest.mark.parametrize("start", [b"*1\r\n$999999999\r\n", b"*999999999\r\n$999999999\r\n"])
def test_an_oversized_command_is_not_buffered(start):
    parser = Parser(LIMIT)
    for chunk in [start, *[bytes(65536)] * 20]:
        parser.feed(chunk)
        assert parser.next() is None
        assert 0 < parser.memory_bytes < 200


def test_a_large_value_is_not_copied_for_each_chunk():
    parser, data = Parser(100_000), command(b"v" * 100_000)
    parser.feed(data[:100])
    assert parser.next() is None
    kept = parser._input_being_parsed
    for at in range(100, 100_000, 100):
        parser.feed(data[at : at + 100])
        assert parser.next() is None
        assert len(parser._input_being_parsed) == len(kept)
    parser.feed(data[100_000:])
    assert parser.next() == [b"v" * 100_000]
    assert parser.memory_bytes == 0
