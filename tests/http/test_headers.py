"""Parsing of headers and query strings, and conditional requests (RFC 9110, section 13)."""

import hashlib
import string
from email.utils import formatdate

import pytest
from aiohttp import hdrs
from hypothesis import assume, example, given
from hypothesis import strategies as st

from docservice.http.server.messages import REPEATED_HEADER_SEPARATOR, RequestRefused
from docservice.http.wire import conditions
from docservice.http.wire import headers as parse
from kvnode.model.record import NEVER_EXPIRES_MS, Create, Record, merge
from kvnode.store import ReadOptions, ReadResult
from kvnode.topology.ids import parse_document_id
from tests.support.http import NOW_MS, one_loop
from tests.support.stores import MemoryStore

printable = st.text(st.characters(min_codepoint=0x20, max_codepoint=0x7E), max_size=300)
#: What a header can hold: any byte that the parser lets through, as it decodes it.
header_values = st.text(st.characters(codec="utf-8", exclude_characters="\0\r\n"), max_size=40).map(
    str.strip
)


def having(*pairs):
    """Headers as the parser delivers them."""
    names = dict.fromkeys(name.lower() for name, _ in pairs)
    return {
        name: REPEATED_HEADER_SEPARATOR.join(
            value for given, value in pairs if given.lower() == name
        )
        for name in names
    }


def attempt(parser, value):
    """Return the parser's result or its rejection. Any other exception fails the test."""
    try:
        return parser(value)
    except RequestRefused as refused:
        return refused


@given(printable, st.booleans())
def test_idempotency_key_may_be_bare_or_quoted(key, quoted):
    value = key.strip()
    assume(quoted or not value.startswith('"'))
    if quoted:
        escaped = key.replace("\\", "\\\\").replace('"', '\\"')
        value, expected = f'"{escaped}"', key
    else:
        expected = value
    found = attempt(parse.idempotency_key, having(("idempotency-key", value)))
    assert found == expected if 1 <= len(expected) <= 255 else isinstance(found, RequestRefused)


@pytest.mark.slow
@given(header_values)
def test_idempotency_key_is_printable_ascii_or_rejected(value):
    """An accepted key is valid input for deriving an id. An error does not repeat the key."""
    key = attempt(parse.idempotency_key, having(("Idempotency-Key", value)))
    if isinstance(key, RequestRefused):
        assert key.code == "invalid-header"
        assert len(value) < 9 or value not in key.detail
    else:
        assert 1 <= len(key.encode("ascii")) <= 255


@pytest.mark.parametrize(
    "accept",
    ["*/*", "application/json", "application/*", "text/html, */*;q=0.1", "APPLICATION/JSON",
     "application/json;q=0.001", "text/html;q=0, application/json ; charset=utf-8", " ", "",
     "application/xml;q=0.9,application/json;Q=1.000", "text/html, application/*;q=0.5, */*;q=0"],
)  # fmt: skip
def test_accept_header_that_allows_json_is_accepted(accept):
    """The most specific media range decides, and an empty header is ignored."""
    parse.require_json_accepted(having((hdrs.ACCEPT, accept)))


@pytest.mark.parametrize(
    "content_type",
    ["application/json", "Application/JSON", "application/json; charset=utf-8",
     'application/json;charset="UTF-8"', "application/json ; charset=utf-8 "],
)  # fmt: skip
def test_accepts_any_spelling_of_the_json_content_type(content_type):
    """Types and parameters are case-insensitive (RFC 9110, section 8.3.1)."""
    parse.require_json_body(having((hdrs.CONTENT_TYPE, content_type)))


@pytest.mark.slow
@given(header_values, header_values)
def test_arbitrary_header_values_never_crash_the_parsers(one, other):
    headers = having(
        (hdrs.ACCEPT, one), (hdrs.ACCEPT, other), (hdrs.CONTENT_TYPE, one),
        ("Stele-Timeout-Ms", one), ("Prefer", one), ("Prefer", other), ("traceparent", other),
    )  # fmt: skip
    attempt(parse.require_json_accepted, headers)
    attempt(parse.require_json_body, headers)
    attempt(parse.wants_content_in_response, headers)
    attempt(parse.trace_id, headers)
    attempt(parse.prefers_html, headers)
    timeout = attempt(lambda headers: parse.parse_timeout_ms(headers, 5000), headers)
    assert isinstance(timeout, RequestRefused) or timeout == min(max(int(one), 1), 5000)


@pytest.mark.parametrize(
    ("prefer", "wanted"),
    [
        (["return=representation"], True),
        (["respond-async, return=representation; x=1, wait=5"], True),
        (["wait=5", 'Return="representation"'], True),
        (["return=minimal"], False),
        (["return=minimal, return=representation"], False),
        (["returns=representation", "return"], False),
        ([], False),
    ],
)
def test_first_return_value_wins_if_the_prefer_header_has_several(prefer, wanted):
    """RFC 7240, section 2."""
    headers = having(*[("Prefer", value) for value in prefer])
    assert parse.wants_content_in_response(headers) == wanted


TRACE, SPAN = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"


@pytest.mark.parametrize(
    ("traceparent", "valid"),
    [
        (f"00-{TRACE}-{SPAN}-01", True),
        (f"cc-{TRACE}-{SPAN}-00-what-the-future-will-be-like", True),
        (f"ff-{TRACE}-{SPAN}-01", False),
        (f"00-{'0' * 32}-{SPAN}-01", False),
        (f"00-{TRACE}-{'0' * 16}-01", False),
        (f"00-{TRACE.upper()}-{SPAN}-01", False),
        (f"00-{TRACE}-{SPAN}", False),
        (f"00-{TRACE}-{SPAN}-01x", False),
        (f"00-{TRACE}-{SPAN}-01-more", False),
        (f"cc-{TRACE}-{SPAN}-01x", False),
        (f"00-{TRACE}-{SPAN}-03", True),
        (f" 00-{TRACE}-{SPAN}-01", False),
    ],
)
def test_invalid_traceparent_is_ignored(traceparent, valid):
    """W3C Trace Context requires ignoring an invalid header and starting a new trace."""
    assert parse.trace_id(having(("traceparent", traceparent))) == (TRACE if valid else None)


PARAMETERS = {
    "consistency": ["one", "two", "quorum", "all", "local_quorum", "each_quorum"],
    "r": ["one", "quorum", "all", "0", "1", "3", "9"],
    "w": ["one", "quorum", "all", "0", "1", "3", "9"],
    "sloppy": ["true", "false"],
}


@given(
    st.text(string.ascii_letters + string.digits + "=&%;+_.", max_size=40)
    | st.lists(
        st.sampled_from([f"{name}={value}" for name in PARAMETERS for value in PARAMETERS[name]])
    ).map("&".join)
)
def test_consistency_query_is_rejected_unless_every_parameter_is_understood(query):
    """Every accepted query can be reconstructed from the parsed options."""
    meaning = attempt(parse.parse_consistency, query)
    if isinstance(meaning, RequestRefused):
        assert meaning.code == "invalid-query"
        return
    meaning = {name: value for name, value in meaning._asdict().items() if value is not None}
    written = [f"{name}={str(value).lower()}" for name, value in meaning.items()]
    assert sorted(query.split("&")) == (sorted(written) or [""])
    assert "consistency" not in meaning or not {"r", "w"} & meaning.keys()


CHECKSUM = hashlib.sha256(b"hello")
ETAG = f'"{CHECKSUM.hexdigest()}"'
HELLO = Create(b"hello", NOW_MS, NEVER_EXPIRES_MS, CHECKSUM.digest(), bytes(16))
UNKNOWN = "/documents/01890a5d-ac96-774b-bcce-b302099a8057"
THEN = "Thu, 01 Jan 2026 00:00:00 GMT"
BEFORE = "Wed, 31 Dec 2025 23:59:59 GMT"

#: Malformed lists of entity tags.
MALFORMED = [ETAG.strip('"'), "", f"{ETAG} x", f"*, {ETAG}", '"open']

#: etagc of RFC 9110: no quote, no space.
tags = st.text(st.characters(min_codepoint=0x21, max_codepoint=0x7E, exclude_characters='"'))


async def create(served):
    created = await served.call("POST", "/documents", b'{"content":"hello"}')
    return created.headers["location"]


DELETES = [
    # Headers, and the status for a document that exists, was deleted, or never existed.
    ({}, 204, 204, 204),
    ({"If_Match": ETAG}, 204, 204, 412),
    ({"If_Match": f'"other", {ETAG}'}, 204, 204, 412),
    ({"If_Match": "*"}, 204, 204, 412),
    ({"If_Match": '"other"'}, 412, 412, 412),
    ({"If_Match": f"W/{ETAG}"}, 412, 412, 412),
    ({"If_None_Match": ETAG}, 412, 204, 204),
    ({"If_None_Match": f"W/{ETAG}"}, 412, 204, 204),
    ({"If_None_Match": "*"}, 412, 204, 204),
    ({"If_None_Match": '"other"'}, 204, 204, 204),
    ({"If_Match": ETAG, "If_None_Match": '"other"'}, 204, 204, 412),
    ({"If_Match": ETAG, "If_None_Match": ETAG}, 412, 412, 412),
    ({"If_Unmodified_Since": THEN}, 204, 204, 204),
    ({"If_Unmodified_Since": BEFORE}, 412, 204, 204),
    ({"If_Unmodified_Since": "Wednesday, 31-Dec-25 23:59:59 GMT"}, 412, 204, 204),
    ({"If_Unmodified_Since": "Wed Dec 31 23:59:59 2025"}, 412, 204, 204),
    ({"If_Unmodified_Since": BEFORE, "If_Match": ETAG}, 204, 204, 412),
    ({"If_Unmodified_Since": "2025-12-31T23:59:59Z"}, 204, 204, 204),
    ({"If_Unmodified_Since": "Wed, 99 Dec 2025 23:59:59 GMT"}, 204, 204, 204),
    ({"If_Modified_Since": THEN}, 204, 204, 204),
]


@one_loop
async def test_conditional_delete_succeeds_only_if_its_preconditions_hold(served):
    """A rejected delete writes nothing. A successful one may be repeated."""
    for headers, there, gone, unknown in DELETES:
        target = await create(served)
        deleted = await served.call("DELETE", target, **headers)
        assert deleted.status == there, headers
        assert (await served.call("GET", target)).status == (410 if there == 204 else 200)
        if there == 412:
            assert deleted.problem.outcome == "not_applied"
        await served.call("DELETE", target)
        assert (await served.call("DELETE", target, **headers)).status == gone, headers
        served.store.records.clear()
        writes = len(served.store.writes)
        assert (await served.call("DELETE", UNKNOWN, **headers)).status == unknown, headers
        assert len(served.store.writes) - writes == (unknown == 204)


@one_loop
@pytest.mark.parametrize("name", ["If_Match", "If_None_Match"])
async def test_malformed_precondition_deletes_nothing(served, name):
    """An example is an ETag without quotes. Ignoring it would make the delete unconditional."""
    target = await create(served)
    for value in MALFORMED:
        refused = await served.call("DELETE", target, **{name: value})
        assert refused.problem.code == "invalid-header"
        assert "in quotation marks" in refused.problem.detail
        assert (await served.call("GET", target, **{name: value})).status == 200


@pytest.mark.parametrize("level", ["one", "all"])
async def test_preconditions_are_checked_by_a_strict_quorum_read(served, level):
    """A higher requested level is honoured. A delete without a precondition reads nothing."""
    target = await create(served)
    asked = []
    read = served.store.read

    async def noted(document_id, options, deadline_s):
        asked.append(options)
        return await read(document_id, options, deadline_s)

    served.store.read = noted
    await served.call("DELETE", f"{target}?consistency={level}&sloppy=true", If_Match='"other"')
    quorum, level = (3, "all") if level == "all" else (2, "quorum")
    assert asked == [ReadOptions(quorum, sloppy=False, level=level)]
    await served.call("DELETE", target)
    assert len(asked) == 1


class Differing(MemoryStore):
    """Three replicas, of which the one that is queried first has a different record."""

    first = None

    async def read(self, document_id, options, deadline_s):
        fetched, required = await super().read(document_id, options, deadline_s), options.quorum
        if required > 1 and self.first is not None and fetched.record is not None:
            return ReadResult(merge(self.first, fetched.record), required, required, 3)
        return ReadResult(self.first, required, required, 3)


async def test_conditional_delete_fails_if_only_a_stale_replica_matches_the_etag(served):
    """The stale replica holds the later of two bodies under a key. The others know that it lost."""
    target = await create(served)
    document_id = parse_document_id(target.rpartition("/")[2])
    later = hashlib.sha256(b"later")
    store = Differing()
    store.records = served.store.records
    store.first = Record(Create(b"later", NOW_MS + 5, NEVER_EXPIRES_MS, later.digest(), bytes(16)))
    served.store.read = store.read
    assert (await served.call("GET", target)).headers["etag"] == f'"{later.hexdigest()}"'
    refused = await served.call("DELETE", target, If_Match=f'"{later.hexdigest()}"')
    assert refused.problem.code == "precondition-failed"
    assert served.store.records[document_id].tombstone is None
    assert (await served.call("DELETE", target, If_Match=ETAG)).status == 204


async def test_conditional_delete_can_be_repeated_within_a_session(served):
    """The first response may have been lost on its way to the program."""
    target = await create(served)
    deleted = await served.call("DELETE", target, If_Match=ETAG)
    token = deleted.headers["stele-session"]
    again = await served.call("DELETE", target, If_Match=ETAG, Stele_Session=token)
    assert (deleted.status, again.status) == (204, 204)


@one_loop
async def test_read_preconditions_are_evaluated_in_rfc_order(served):
    """RFC 9110, section 13.2.2. Invalid preconditions are ignored."""
    served.clock.now_ms = NOW_MS + 999  # dates have whole seconds
    target = await create(served)
    has = (ETAG, f"W/{ETAG}", f'"other", {ETAG}', f'W/"other" ,, {ETAG} ,', "*")
    has_not = ('"other"', ETAG.strip('"'), f"{ETAG} garbage", f'"unclosed, {ETAG}', "")
    for headers, status in [
        *[({"If_None_Match": value}, 304) for value in has],
        *[({"If_None_Match": value}, 200) for value in has_not],
        ({"If_Match": ETAG}, 200),
        ({"If_Match": "*"}, 200),
        ({"If_Match": f"W/{ETAG}"}, 412),
        ({"If_Match": ETAG, "If_None_Match": ETAG}, 304),
        ({"If_Match": '"other"', "If_None_Match": ETAG}, 412),
        ({"If_Unmodified_Since": THEN}, 200),
        ({"If_Unmodified_Since": BEFORE}, 412),
        ({"If_Unmodified_Since": BEFORE, "If_Match": ETAG}, 200),
        ({"If_Modified_Since": THEN}, 304),
        ({"If_Modified_Since": BEFORE}, 200),
        ({"If_Modified_Since": "yesterday"}, 200),
        ({"If_Modified_Since": THEN, "If_None_Match": '"other"'}, 200),
    ]:
        for method in ("GET", "HEAD"):
            read = await served.call(method, target, **headers)
            assert read.status == status, headers
            assert ("content-length" in read.headers) == (status != 304)
            if status < 400:
                told = read.headers["etag"], read.headers["cache-control"]
                assert told == (ETAG, "no-store")
            assert (await served.call(method, UNKNOWN, **headers)).status == 404


@pytest.mark.slow
@given(st.lists(st.tuples(st.booleans(), tags), min_size=1), tags)
def test_etag_list_matches_if_it_contains_the_documents_etag(listed, tag):
    """``tag`` stands for the document's own ETag."""
    own = {tag: HELLO.checksum.hex()}
    items = [f'{"W/" if weak else ""}"{own.get(opaque, opaque)}"' for weak, opaque in listed]
    expected = tag in [opaque for _, opaque in listed]
    one_line = having((hdrs.IF_NONE_MATCH, " , ".join(items)))
    lines = having(*[(hdrs.IF_NONE_MATCH, item) for item in items])
    assert conditions.is_not_modified(one_line, HELLO) == expected
    assert conditions.is_not_modified(lines, HELLO) == expected


@pytest.mark.slow
@given(header_values)
@example('"')
@example('W/"a" "b"')
def test_arbitrary_precondition_header_never_crashes_the_parser(value):
    assert not conditions.is_not_modified(having((hdrs.IF_NONE_MATCH, value)), HELLO) or (
        value == "*"
    )
    try:
        condition = conditions.parse_delete_condition(having((hdrs.IF_MATCH, value)))
    except RequestRefused:
        return
    assert condition is not None
    assert condition(HELLO) == (value == "*")


@given(st.integers(0, 2**32))
def test_if_unmodified_since_parses_any_http_date(wall_s):
    headers = having((hdrs.IF_UNMODIFIED_SINCE, formatdate(wall_s, usegmt=True)))
    condition = conditions.parse_delete_condition(headers)
    assert condition is not None
    assert condition(HELLO) == (wall_s * 1000 >= NOW_MS)
