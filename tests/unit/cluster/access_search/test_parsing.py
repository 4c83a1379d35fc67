"""A line of the access log is found in any wrapping, or is reported as corrupt."""

import json

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cluster.access_search.parsing import parse_lines
from kvnode.access_log import Access, Actor, Trail
from kvnode.views.access_log import AccessLine
from tests.support.access_logs import MemoryLog
from tests.unit.cluster.access_search.formats import WRAPPERS, changed


def written(token="crm"):
    memory, access = MemoryLog(), Access(bytes(16), (bytes(16),))
    memory.log.write(Actor("http", "::1", token), Trail("read", "", [access]), "ok")
    return memory.text.decode().strip()


def parse(*texts):
    return [*parse_lines("\n".join(texts).encode().split(b"\n"))]


@pytest.mark.parametrize("form", WRAPPERS)
def test_lines_are_found_in_the_output_of_collectors(form):
    text = written('a"\n{"event":"access",')
    [found] = parse(WRAPPERS[form](text), "", "[1]", "other {output")
    assert found.fields == msgspec.json.decode(text, type=AccessLine)
    assert found.fields == msgspec.json.decode(found.text, type=AccessLine)


@pytest.mark.parametrize("form", ["plain", "syslog", "journal", "docker", "nested"])
def test_a_line_is_kept_as_written_and_cannot_be_forged_in_another_event(form):
    text = written()
    quoting = json.dumps({"event": "request.unauthorized", "name": text})
    assert [line.text for line in parse(*map(WRAPPERS[form], (text, quoting)))] == [text.encode()]


def test_a_torn_line_is_reported_and_does_not_hide_the_next_one():
    text = written()
    for length in range(len('{"event":"access'), len(text)):
        assert parse(text[:length] + text) == [None, *parse(text)]


@pytest.mark.parametrize(
    "convert",
    [
        lambda text: json.dumps(json.loads(text), indent=2),
        lambda text: " ".join(f"{name}={value}" for name, value in json.loads(text).items()),
        lambda text: ",".join(map(str, json.loads(text).values())),
        lambda text: changed(text).replace('"subjects"', '"subjects.0"'),
        lambda text: changed(text, timestamp="yesterday"),
        lambda text: '{"a":' * 100_000 + text,
        "\0".join,
    ],
)
def test_a_line_in_an_unknown_format_is_reported(convert):
    assert {*parse(convert(written()))} == {None}


@given(st.binary())
@example(b'{"MESSAGE":[1e999,-1,"\\ud800"],"event":"access","timestamp":1e999}')
def test_no_prefix_hides_a_line(prefix):
    text = written()
    assert parse(text)[0] in parse_lines([prefix + text.encode()])
