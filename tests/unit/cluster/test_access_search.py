"""Finding lines of the access log, and the gaps between them."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.access_search import Numbering, Selection, parse_lines
from kvnode.access_log import Actor, Trail
from kvnode.views.access_log import AccessLine
from tests.support.access_logs import MemoryLog


def line(number=1, operation="read", document="", subjects=None, tenant="", token="till"):
    fields = {"document": document, "subjects": subjects, "tenant": tenant, "token": token}
    return AccessLine(f"at {number}", "a1", "key-run", number, operation, "ok", "http", **fields)


@given(st.lists(st.integers(1, 20)))
def test_gaps_are_exactly_the_missing_numbers_in_any_order(numbers):
    numbering = Numbering()
    for number in numbers:
        numbering.add(line(number))
    gaps = list(numbering.gaps())
    missing = [number for gap in gaps for number in range(gap.first, gap.last + 1)]
    assert missing == sorted({*range(1, max(numbers, default=0))} - {*numbers})
    for gap in gaps:
        assert gap.after == (f"at {gap.first - 1}" if gap.first > 1 else "")
        assert gap.before == f"at {gap.last + 1}"


@pytest.mark.parametrize(
    "wrap",
    [
        str,
        "Jan 01 09:00:00 host sh[12]: {}".format,
        "[pod/stele-0/node] 2027-01-01T09:00:00Z {}\r".format,
        lambda text: json.dumps({"_PID": "12", "MESSAGE": text}),
        lambda text: json.dumps({"log": f"{text}\n", "stream": "stdout"}),
        "    \0\0{}".format,
    ],
)
def test_lines_are_found_in_the_output_of_collectors(wrap):
    memory = MemoryLog()
    memory.log.write(Actor("http", "::1", 'a"\n{"event":"access",'), Trail("read"), "ok")
    text = memory.text.decode().strip()
    quoting = json.dumps({"event": "request.unauthorized", "name": text})
    [found] = parse_lines(wrap(raw).encode() for raw in (text, quoting, "", "[1]"))
    assert (found.fields.token, found.text) == ('a"\n{"event":"access",', text.encode())


def test_a_torn_line_is_reported_and_does_not_hide_the_next_one():
    memory = MemoryLog()
    memory.log.mark("start")
    torn, intact = parse_lines([memory.text[:40] + memory.text])
    assert (torn.fields, intact.fields.operation) == (None, "start")


HISTORY = {
    "Ann's is deleted": line(2, "delete", "key"),
    "Ann's is read": line(1, "read", "key", ("ann", "cy")),
    "the key is reused for Bob": line(3, "read", "key", ("bob",)),
    "the key is reused for nobody": line(4, "read", "key", ()),
    "another is deleted": line(5, "delete", "other", token="job"),
    "Ann is erased": line(6, "erase-subject", "", ("ann",)),
    "Dee is erased": line(7, "erase-subject", "", ("dee",)),
    "the tenant is erased": line(8, "erase-tenant", tenant="shop"),
}


@pytest.mark.parametrize(
    ("selection", "numbers"),
    [
        (Selection("", subject="ann"), [1, 2, 6]),
        (Selection("shop", subject="nobody"), [8]),
        (Selection("", document="key"), [1, 2, 3, 4, 6]),
        (Selection("", document="key", by="job"), []),
        (Selection(by="job"), [5]),
        (Selection("shop"), [8]),
    ],
)
def test_selection_follows_the_links_between_documents_and_subjects(selection, numbers):
    for found in HISTORY.values():
        selection.link(found)
    assert sorted(found.number for found in filter(selection.includes, HISTORY.values())) == numbers
