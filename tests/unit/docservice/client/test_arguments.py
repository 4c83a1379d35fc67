"""Client arguments: text is sent unchanged, and invalid arguments fail immediately."""

import asyncio
import datetime as dt
import math
import uuid
from enum import Enum, IntEnum, StrEnum
from fractions import Fraction
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from docservice.client import AsyncClient, Client, How, NewDocument, Retrying, SteleError
from docservice.client.arguments import TTL_SECONDS_MAX, without_password
from docservice.client.errors import (
    ContentTooLarge,
    InvalidDocument,
    InvalidHeader,
    InvalidId,
    InvalidQuery,
)
from docservice.client.wire import Answer

URL = "http://127.0.0.1:8101"
ID = "01890a5d-ac96-774b-bcce-b302099a8057"
DOCUMENT = {
    "id": ID, "content": "", "created_at": "2026-01-01T00:00:00Z", "delete_at": None,
    "checksum": "",
}  # fmt: skip


class Unreached:
    def __init__(self):
        self.sent = []

    async def send(self, url, request, headers, _):
        self.sent.append(request)
        self.headers = headers
        if not request.target.startswith("/documents/_bulk"):
            return Answer(200, {}, msgspec.json.encode(DOCUMENT))
        results = [{**DOCUMENT, "status": 201}] * len(operations_of(request))
        return Answer(200, {}, msgspec.json.encode({"results": results}))

    async def close(self):
        """There is nothing to close."""

    def run(self, call, **options):
        async def run():
            client = AsyncClient(URL, **options)
            client._create_transport = lambda: self
            return await call(client)

        return asyncio.run(run())


def operations_of(request):
    return msgspec.json.decode(request.body)["operations"]


@pytest.fixture
def transport():
    return Unreached()


class Colour(Enum):
    RED = "red"


@pytest.mark.parametrize("value", [dt.date(2026, 1, 1), Colour.RED, 5, None, ["hello"]])
@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("content", lambda client, value: client.create(value)),
        ("content", lambda client, value: client.create_many(["a", value])),
        ("content", lambda client, value: client.create_many(iter([value]))),
        ("document_id", lambda client, value: client.get(value)),
        ("document_id", lambda client, value: client.delete_many([ID, value])),
        ("key", lambda client, value: client.create("text", key=value or 7)),
        ("if_match", lambda client, value: client.delete(ID, if_match=value or 7)),
    ],
)
def test_non_string_arguments_raise_type_error(transport, name, call, value):
    """Otherwise the JSON encoder would convert them, and store a date as a string."""
    with pytest.raises(TypeError, match=f"{name} must be str( or bytes)?, not "):
        transport.run(lambda client: call(client, value))
    assert transport.sent == []


class Markup(str):
    """A str subclass, like those that mark text as safe for HTML."""

    __slots__ = ()

    def __str__(self):
        return "something else"


class Level(StrEnum):
    QUORUM = "quorum"


class OlderLevel(str, Enum):  # noqa: UP042 the other way is above
    """An old-style string enum, whose str() is not its value."""

    QUORUM = "quorum"


class Minute(IntEnum):
    IN_SECONDS = 60


@pytest.mark.parametrize("word", [Level.QUORUM, OlderLevel.QUORUM, Markup("quorum")])
@pytest.mark.parametrize("number", [Minute.IN_SECONDS, 60.0, Fraction(60)])
def test_subclasses_of_str_and_int_are_accepted(transport, word, number):
    transport.run(lambda one: one.create(word, key=word, how=How(word), ttl_seconds=number))  # type: ignore[arg-type]
    transport.run(lambda one: one.create_many([word], concurrency=number))
    single, many = transport.sent
    assert single.headers["Idempotency-Key"] == '"quorum"'
    assert single.target == "/documents?consistency=quorum"
    assert single.body == b'{"content":"quorum","ttl_seconds":60}'
    assert operations_of(many)[0]["content"] == "quorum"
    client = AsyncClient({word: URL}, region=word, connections_max=number, deadline_s=number)
    assert client._endpoints._all_endpoints[0].region == "quorum"


def test_client_accepts_uuid_objects_and_upper_case_ids(transport):
    for call in (
        lambda client: client.get(uuid.UUID(ID)),
        lambda client: client.get(ID.upper()),
        lambda client: client.delete_many([uuid.UUID(ID)]),
    ):
        transport.run(call)
    assert [one.document_ids for one in transport.sent] == [(ID,)] * 3


def test_create_many_accepts_any_iterable_of_documents(transport):
    transport.run(lambda client: client.create_many(dict.fromkeys(["b", "a", "b"])))
    assert [one["content"] for one in operations_of(transport.sent[-1])] == ["b", "a"]


def test_client_generates_an_idempotency_key_if_the_given_one_is_empty(transport):
    """Without a key, a retry could create a second document."""
    transport.run(lambda client: client.create("a", key=""))
    assert len(transport.sent[-1].headers["Idempotency-Key"]) > 2
    transport.run(lambda client: client.create_many([NewDocument("a", key="")]))
    assert operations_of(transport.sent[-1])[0]["idempotency_key"]
    assert NewDocument("a", key="") == NewDocument("a")
    client = AsyncClient(URL)
    client._create_transport = lambda: transport
    for _ in range(2):
        assert asyncio.run(client.get(ID)).id == ID, "a loop that is closed holds it no more"


def test_malformed_session_token_and_traceparent_are_dropped(transport):
    """Both may come from an end user, and must not fail the request."""
    client = AsyncClient(URL)
    with client.session("one,\n two\n") as session:
        assert session.token == "one,two"
    for token in ("caf\xe9", "a\nb", "a\x00", "\ud800", "x" * 7000, None):
        with client.session(token) as session:
            assert not session.token
    transport.run(lambda client: client.create("a"), traceparent=lambda: "caf\xe9")
    assert len(transport.sent) == 1
    assert "traceparent" not in transport.headers


@pytest.mark.parametrize(
    ("call", "error", "said"),
    [
        (lambda c: c.create("a\ud800"), UnicodeEncodeError, "position 1: surrogates not allowed"),
        (lambda c: c.create_many("text"), TypeError, "use create() for one value"),
        (lambda c: c.create_many({"content": "a"}), TypeError, "use create() for one value"),
        (lambda c: c.delete_many(keys={"key": "a"}), TypeError, "use delete() for one value"),
        (lambda c: c.create("a", key=b"k"), TypeError, "not bytes; write key.decode()"),
        (lambda c: c.create("a", media_type=5), TypeError, "media_type must be str"),
        (lambda c: c.create("a", attributes=[]), TypeError, "attributes must be a mapping"),
        (lambda c: c.create("a", attributes={"n": float("nan")}), TypeError, "is nan, which JSON"),
        (lambda c: c.delete_many([], erase="no"), TypeError, "erase must be bool"),
        (lambda c: c.create({"a": 1}), TypeError, "not dict; write json.dumps(content)"),
        (lambda c: c.create(Colour.RED), TypeError, "write content.value"),
        (lambda c: c.create("a", key=17), TypeError, "not int; write str(key)"),
        (lambda c: c.get(SimpleNamespace(id=ID)), TypeError, "write document_id.id"),
        (
            lambda c: c.create("a", ttl_seconds=dt.timedelta(1)),
            TypeError,
            "write int(ttl_seconds.total_seconds())",
        ),
        (lambda c: c.create_many(5), TypeError, "documents must be a list or another"),
        (lambda c: c.get_many(ID), TypeError, "use get() for one value"),
        (lambda c: c.get_many(keys="k"), TypeError, "use get() for one value"),
        (lambda c: c.delete_many(None), TypeError, "not None"),
        (lambda c: c.get(ID, key="k"), TypeError, "both 'document_id' and 'key' are given"),
        (lambda c: c.create("a", ttl_seconds=1.5), TypeError, "must be int, not float"),
        (lambda c: c.create("a", ttl_seconds="5"), TypeError, "must be int, not str"),
        (lambda c: c.create("a", ttl_seconds=True), TypeError, "must be int, not bool"),
        (lambda c: c.create("a", ttl_seconds=0), InvalidDocument, "from 1 to 3,162,240,000"),
        (lambda c: c.create("a", ttl_seconds=10**20), InvalidDocument, "from 1 to 3,162,240,000"),
        (lambda c: c.create("a", key="\xe9" * 128), InvalidHeader, "the key has 256 bytes"),
        (lambda c: c.create("a", key="k" * 256), InvalidHeader, "1 to 255 bytes in UTF-8"),
        (lambda c: c.get(key=""), InvalidQuery, "1 to 255 bytes in UTF-8"),
        (lambda c: c.get(ID, how="quorum"), TypeError, "how must be How"),
        (lambda c: c.get_many([ID], concurrency=0), ValueError, "concurrency is 0"),
        (lambda c: c.get_many([ID], progress=5), TypeError, "progress must be a function"),
        (lambda c: c.delete(ID, if_match="abc"), ValueError, "neither '*' nor a checksum"),
        (lambda c: c.delete(ID, if_match=""), ValueError, "neither '*' nor a checksum"),
    ],
)
def test_invalid_argument_is_rejected_before_sending(transport, call, error, said):
    with pytest.raises(error) as caught:
        transport.run(call)
    assert said in str(caught.value)
    assert transport.sent == []


@pytest.mark.parametrize("wrong", [5, None, "a\ud800"])
def test_list_of_documents_is_validated_before_any_is_sent(transport, wrong):
    many = [*["a"] * 500, wrong]
    for documents, sent in ((many, 0), (iter(many), 2)):
        with pytest.raises((TypeError, UnicodeEncodeError), match="document 501"):
            transport.run(lambda client, given=documents: client.create_many(given))
        assert len(transport.sent) == sent


def test_out_of_range_values_raise_the_same_error_as_on_the_server(transport):
    """In a bulk call only the invalid items fail. An invalid id must never change the URL path."""
    for document_id in ("..", "_bulk", "", f"{ID}/..", f"{ID}\n", "x" * 99, "%2e%2e"):
        with pytest.raises(InvalidId):
            transport.run(lambda client, one=document_id: client.delete(one))
    with pytest.raises(ContentTooLarge) as caught:
        transport.run(lambda client: client.create("\u20ac" * 333_334))
    assert (caught.value.outcome, caught.value.retryable) == ("not_applied", False)
    assert transport.sent == []
    longest = NewDocument("x" * 1_000_000, ttl_seconds=TTL_SECONDS_MAX, key="k" * 255)
    odd = [NewDocument("a", ttl_seconds=0), NewDocument("a", key="k" * 256), "x" * 1_000_001]
    results = transport.run(
        lambda client: client.create_many([*odd, longest, NewDocument("", ttl_seconds=1)])
    )
    assert [isinstance(one, SteleError) for one in results] == [True, True, True, False, False]


@pytest.mark.slow
@given(st.text(st.characters(exclude_categories=["Cs"]), max_size=200))
def test_text_is_sent_unchanged(content):
    """NUL, line endings and combining accents are not trimmed, converted or normalised."""
    transport = Unreached()
    transport.run(lambda client: client.create(content))
    transport.run(lambda client: client.create_many([content]))
    single, many = transport.sent
    assert msgspec.json.decode(single.body)["content"] == content
    assert operations_of(many)[0]["content"] == content


@pytest.mark.parametrize(
    ("endpoints", "options", "error", "said"),
    [
        *[
            (given, {}, ValueError, "is not a valid URL such as http://127.0.0.1:8101")
            for given in (
                *("127.0.0.1:8080", "ftp://a", "http://", "http://a:0", "http://a:99999"),
                *("http://a?x=1", "http://a#b", "http://a b", "http://a\nb", "http://[a"),
            )
        ],
        ([URL, None], {}, TypeError, "an endpoint must be str, not None"),
        (b"http://a", {}, TypeError, "endpoints must be URLs"),
        (8080, {}, TypeError, "endpoints must be URLs"),
        ({"a": []}, {}, ValueError, "no endpoint is given"),
        ({5: [URL]}, {}, TypeError, "a region's name must be str, not int"),
        (URL, {"deadline_s": 0}, ValueError, "deadline_s is 0, but must be above 0"),
        (URL, {"deadline_s": math.nan}, ValueError, "deadline_s is nan"),
        (URL, {"deadline_s": True}, TypeError, "deadline_s must be a number, not bool"),
        (URL, {"deadline_s": "5"}, TypeError, "deadline_s must be a number, not str"),
        (URL, {"deadline": 5}, TypeError, "unknown argument 'deadline'; valid arguments: token"),
        (URL, {"connections_max": -1}, ValueError, "connections_max is -1"),
        (URL, {"retrying": 3}, TypeError, "retrying must be Retrying, not int"),
        (URL, {"session": 1}, TypeError, "session must be bool, not int"),
        (URL, {"region": "b"}, ValueError, "there is no region 'b'"),
        (["http://me:secret@a", URL], {"token": "t"}, ValueError, "contains a user name"),
    ],
)
def test_invalid_client_options_are_rejected(endpoints, options, error, said):
    """Otherwise the client would fail only at its first request, after all retries."""
    for kind in (AsyncClient, Client):
        with pytest.raises(error) as caught:
            kind(endpoints, **options)
        assert said in str(caught.value)


@pytest.mark.parametrize("url", ["http://me:secret@a/gateway", "http://me:sec@ret@a/gateway"])
def test_url_passwords_are_redacted(url):
    """A gateway may require a password and a path prefix in the URL, and errors end up in logs."""
    AsyncClient(url, connections_max=0)
    assert without_password(url) == "http://a/gateway"
    with pytest.raises(ValueError, match="is not a valid URL") as caught:
        AsyncClient(f"{url}?x")
    assert "sec" not in str(caught.value)


@pytest.mark.parametrize(
    "endpoints",
    [f" {URL}/\n", f"{URL}/documents/", (URL,), {"a": URL}, {"a": [URL], "b": []}, iter([URL])],
)
def test_endpoint_spellings_are_normalised(endpoints):
    assert [one.url for one in AsyncClient(endpoints)._endpoints._all_endpoints] == [URL]


@pytest.mark.parametrize(
    ("make", "error", "said"),
    [
        (lambda: How("qurum"), ValueError, "'qurum', but must be one of: one, two, quorum"),
        (lambda: How(5), TypeError, "consistency must be str, not int"),
        (lambda: How(sloppy="no"), TypeError, "sloppy must be bool, not str"),
        (lambda: Retrying(try_timeout_s=0), ValueError, "try_timeout_s is 0"),
        (lambda: Retrying(backoff_s_min=-1), ValueError, "is -1, but must be 0 or more"),
    ],
)
def test_consistency_and_retry_options_validate_their_fields(make, error, said):
    with pytest.raises(error) as caught:
        make()
    assert said in str(caught.value)
