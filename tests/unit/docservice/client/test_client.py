"""The client's server selection, retries, deadlines and sessions.

The tests run in virtual time against scripted servers.
"""

import asyncio
import contextlib
import copy
import dataclasses
import json
import pickle
import threading
from functools import partial
from itertools import cycle
from random import Random
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from docservice.client import (
    AsyncClient,
    CreatedDocument,
    Document,
    How,
    NewDocument,
    NoAnswer,
    NotStele,
    Retrying,
    wire,
)
from docservice.client.errors import (
    PROBLEM_CLASSES,
    BodyTooLarge,
    CorruptRecord,
    Deleted,
    NotFound,
    Overloaded,
    ProblemError,
    ReadTimeout,
    SessionUnreachable,
    SteleError,
    TakeOutcomeUnknown,
    Unavailable,
    Untrusted,
    error_of,
)
from docservice.client.retrying import Budget, Endpoints
from docservice.client.session import (
    AT_ONCE_MAX,
    DOCUMENTS_MAX,
    HEADER_CHARS_MAX,
    RECENT_MAX,
    RECENT_S,
    TOKENS_MAX,
    Session,
)
from docservice.client.wire import Answer
from docservice.http.wire.problems import CATALOGUE
from tests.support.scripted_servers import (
    CALLS,
    DOCUMENT,
    ID,
    Servers,
    always,
    each_refused,
    ended,
    found,
    in_bulk,
    in_turn,
    is_bulk,
    once,
    operations_of,
    play,
    problem,
    silent,
)

A, B = "http://a", "http://b"


def refusing():
    return NoAnswer("refused", "not_applied")


# Retries.


@pytest.mark.parametrize("code", CATALOGUE)
def test_each_problem_code_maps_to_its_exception_and_retry_policy(code):
    kind = CATALOGUE[code]
    servers = Servers(a=always(problem(code)))
    with pytest.raises(PROBLEM_CLASSES[code]) as caught:
        play(servers, lambda client: client.get(ID))
    assert caught.value.problem.code == code
    mine = type("Mine", (ProblemError,), {}, code=code)
    assert (mine.code, mine.__doc__) == (code, f"{kind.title}. {kind.detail}")
    assert type("Mine", (ProblemError,), {"__doc__": "mine"}, code=code).__doc__ == "mine"
    # Only another server could do better for a secret whose home is down (test_secrets.py).
    repeats = (kind.retryable or kind.outcome == "unknown") and code != "home-unavailable"
    assert (len(servers.tries) > 1) == repeats


@pytest.mark.parametrize(
    "duplicate", [copy.copy, copy.deepcopy, lambda error: pickle.loads(pickle.dumps(error))]
)
def test_errors_can_be_pickled_and_copied(duplicate):
    lost = NoAnswer("late", "unknown")
    lost.__cause__ = OSError(threading.Lock())
    taken = TakeOutcomeUnknown(lost)
    taken.__cause__ = lost
    others = Untrusted("expired", "not_applied"), NotStele("a page"), lost, taken
    for error in (*map(error_of, CATALOGUE.values()), *others):
        error.retry_after_s = 2.0
        other = duplicate(error)
        assert (type(other), str(other), vars(other)) == (type(error), str(error), vars(error))
    assert (type(other.__cause__), other.__cause__.outcome) == (NoAnswer, "unknown")


class Keeping:
    """A server that, like the real one, creates one document per key. It may lose responses."""

    def __init__(self, *lost):
        self._lost = list(lost)
        self.made = []

    def __call__(self, request):
        body = msgspec.json.decode(request.body or b"")
        key = request.headers.get("Idempotency-Key", "").strip('"')
        for create in body.get("operations", [{**body, "idempotency_key": key}]):
            made = (create.get("idempotency_key"), create["content"])
            if made[0] is None or made not in self.made:
                self.made.append(made)
        if self._lost:
            return self._lost.pop(0)
        return bulk(request) if is_bulk(request) else found()


@pytest.mark.parametrize("keys", [(None, None), ("one", "other")])
@pytest.mark.parametrize("many", [False, True])
@pytest.mark.parametrize("lost", [silent, lambda: problem("write-timeout")])
def test_retrying_a_create_does_not_duplicate_the_document(lost, many, keys):
    server = Keeping(*[lost() for _ in range(2 if many else 4)])
    news = [NewDocument("text", key=key) for key in keys]

    async def creates(client):
        if many:
            results = await client.create_many(news)
            assert [type(one) for one in results] == [CreatedDocument] * 2
        else:
            for new in news:
                await client.create(new.content, key=new.key)

    play(Servers(a=server), creates, AsyncClient(A, deadline_s=60))
    assert [content for _, content in server.made] == ["text", "text"]
    assert len({key for key, _ in server.made}) == 2
    assert keys == (None, None) or tuple(key for key, _ in server.made) == keys


PAGE = {"content-type": "text/html"}
#: The server's responses, the client's options, the read's result, and the number of attempts.
ENDS = {
    "what a server refused, and not that the deadline cut the last try short": (
        [problem("unavailable"), silent()], {"deadline_s": 0.2}, Unavailable, 2,
    ),
    "the last refusal": (
        [problem("unavailable"), refusing()], {"retrying": Retrying(budget_max=1)}, NoAnswer, 2,
    ),
    "what is final": ([problem("unavailable"), problem("deleted")], {}, Deleted, 2),
    "the budget": (
        [problem("unavailable"), problem("read-timeout")],
        {"deadline_s": 60.0, "retrying": Retrying(budget_max=3)}, ReadTimeout, 4,
    ),
    "a page of something else": ([Answer(200, PAGE, b"<html>")], {}, NotStele, 1),
    "that nobody can be trusted": ([Untrusted("expired", "not_applied")], {}, Untrusted, 1),
    "nothing there": ([Answer(404, {}, b"")], {}, NotStele, 1),
    "the limit of a proxy": ([Answer(413, PAGE, b"<html>")], {}, BodyTooLarge, 1),
    "what a balancer says that has servers again": (
        [Answer(500, PAGE, b"no healthy upstream"), problem("deleted")], {}, Deleted, 2,
    ),
    "where a proxy leads": ([Answer(300, {"location": "https://a"}, b"")], {}, NotStele, 1),
}  # fmt: skip


@pytest.mark.parametrize("said", ENDS)
def test_failed_request_raises_the_most_informative_error_of_its_attempts(said):
    answers, options, error, tries = ENDS[said]
    servers = Servers(a=in_turn(*answers))
    with pytest.raises(error) as caught:
        play(servers, lambda client: client.get(ID), AsyncClient([A], **options))
    assert (type(caught.value), len(servers.tries)) == (error, tries)
    # The interrupted attempt may have been applied.
    assert caught.value.outcome == ("unknown" if "deadline" in said else "not_applied")
    assert ("redirects to https://a;" in str(caught.value)) == ("leads" in said)
    assert ("client_max_body_size in nginx" in str(caught.value)) == ("limit" in said)


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("first", [each_refused, always(silent)])
@pytest.mark.parametrize("last", ["unavailable", None])
def test_write_outcome_stays_unknown_after_later_transient_errors(call, first, last):
    later = partial(each_refused, code=last) if last else always(refusing)

    async def outcomes(client):
        return {one.outcome for one in await ended(client, call)}

    servers = Servers(a=once(first, later))
    assert play(servers, outcomes, AsyncClient(A, deadline_s=5.0)) == {"unknown"}


@pytest.mark.parametrize("call", CALLS)
def test_write_is_reported_as_not_applied_if_its_retry_is_permanently_rejected(call):
    """The server checked the same request and rejected it, so no earlier attempt took effect."""

    async def outcomes(client):
        return {one.outcome for one in await ended(client, call)}

    servers = Servers(a=once(each_refused, partial(each_refused, code="content-too-large")))
    assert play(servers, outcomes, AsyncClient(A, deadline_s=5.0)) == {"not_applied"}


@given(
    st.sampled_from(sorted(CALLS)),
    st.floats(0.05, 30),
    st.lists(st.sampled_from("srceo"), min_size=1, max_size=3),
)
@settings(max_examples=60)
def test_request_never_outlives_its_deadline(call, deadline_s, how):
    turns = cycle([each_refused, always(silent)])
    says = {
        "s": always(silent),
        "r": always(refusing),
        "c": always(problem("overloaded", retry_after="1")),
        "e": each_refused,
        "o": lambda request: next(turns)(request),  # noqa: PLW0108 (another one each time)
    }
    servers = Servers(**{f"s{i}": says[one] for i, one in enumerate(how)})

    async def timed(client):
        assert {type(one) for one in await ended(client, call)} != set()
        return asyncio.get_running_loop().time()

    client = AsyncClient([*servers._say], deadline_s=deadline_s)
    assert play(servers, timed, client) <= deadline_s + 0.011


@pytest.mark.parametrize("many", [False, True])
@given(st.floats(0.05, 30), st.integers(0, 9), st.floats(0, 3))
@settings(max_examples=30)
def test_backoff_is_exponential(many, deadline_s, budget, wait_s_max):
    retrying = Retrying(budget_max=budget, backoff_s_max=wait_s_max)
    client = AsyncClient(A, deadline_s=deadline_s, retrying=retrying)
    client._random = SimpleNamespace(random=lambda: 1.0)
    servers = Servers(a=lambda request: each_refused(request, "unavailable"))

    async def call(client):
        with contextlib.suppress(SteleError):
            await (client.get_many([ID]) if many else client.get(ID))

    play(servers, call, client)

    times, left = [0.0], float(budget)
    while True:
        tried_s = times[-1] + 0.01
        wait_s = min(0.05 * 2 ** (len(times) - 1), wait_s_max)
        if tried_s + wait_s >= deadline_s or left < 1:
            break
        # Each request of a bulk call adds to the retry budget.
        left = min(left - 1 + 0.1 * many, budget)
        times.append(tried_s + wait_s)
    assert [at_s for at_s, *_ in servers.tries] == pytest.approx(times)
    assert client.retry_count == len(times) - 1


def test_requests_replenish_the_retry_budget():
    budget, spent = Budget(Retrying(budget_max=2, budget_share=0.5)), []
    for requests in (0, 0, 0, 1, 1, 9, 0, 0):
        for _ in range(requests):
            budget.earn()
        spent.append(budget.spend())
    assert spent == [True, True, False, False, True, True, True, False]


def test_retry_after_header_is_honoured():
    rests = problem("overloaded", retry_after="3")
    servers = Servers(a=in_turn(rests, found()))
    play(servers, lambda client: client.get(ID))
    (first_s, *_), (second_s, *_) = servers.tries
    assert second_s - first_s >= 3.0

    servers = Servers(a=always(rests), b=always(rests), c=always(found()))
    play(servers, lambda client: client.get(ID), seed=3)
    assert len(set(servers.asked)) == len(servers.asked)
    assert servers.tries[-1][0] < 1.0

    servers = Servers(a=always(rests))

    async def twice(client):
        for _ in range(2):
            with pytest.raises(Overloaded):
                await client.get(ID)

    play(servers, twice, AsyncClient([A], deadline_s=2.0))
    assert [at_s for at_s, *_ in servers.tries] == [0.0, 0.01], "it would rest for too long"
    servers = Servers(a=always(rests))
    play(servers, twice, AsyncClient([A], deadline_s=4.0, retrying=Retrying(budget_max=0)))
    assert [at_s for at_s, *_ in servers.tries] == pytest.approx([0.0, 3.01])


# Server selection.


def test_the_preferred_region_is_used_while_it_responds():
    client = AsyncClient({"x": [A], "y": [B]}, region="y")
    here = [*[found()] * 9, refusing(), refusing(), found()]
    servers = Servers(a=always(found()), b=in_turn(*here))

    async def reads(client):
        for _ in range(12):
            await client.get(ID)
        await asyncio.sleep(5)
        await client.get(ID)
        await asyncio.sleep(5)
        await client.get(ID)
        return servers.asked

    assert play(servers, reads, client) == [B] * 9 + [B, A, A, A, B, A, B]
    told = {(url, headers["Stele-Region"]) for _, url, _, headers in servers.tries}
    assert told == {(A, "x"), (B, "y")}, "a balancer would send it back"


def test_client_tries_the_next_region_if_a_server_cannot_reach_the_data_of_its_session():
    near = {f"n{number}": always(problem("session-unreachable")) for number in range(3)}
    servers = Servers(**near, far=in_turn(problem("unavailable"), found()))
    client = AsyncClient({"n": [f"http://{name}" for name in near], "f": ["http://far"]})

    async def read(client):
        with client.session("the token"):
            await client.get(ID)

    play(servers, read, client)
    assert ["far" in url for url in servers.asked] == [False, True, False, True]
    assert {headers["Stele-Session"] for *_, headers in servers.tries} == {"the token"}


def test_client_waits_for_a_busy_server_rather_than_retrying_a_dead_one():
    """Otherwise many requests would use up their retries on the dead server and fail."""
    rests = problem("session-unreachable", retry_after="1")
    servers = Servers(a=always(refusing), b=in_turn(rests, *[found()] * 99))

    async def many(client):
        for _ in range(50):
            await client.get(ID)

    play(servers, many, AsyncClient([A, B], retrying=Retrying(budget_max=5.0)))
    assert servers.asked.count(A) <= 3


def test_one_untrusted_server_does_not_end_the_retries_at_the_other():
    untrusted = always(lambda: Untrusted("expired", "not_applied"))
    servers = Servers(a=untrusted, b=in_turn(silent(), found()))
    play(servers, lambda client: client.get(ID), AsyncClient({"near": [A], "far": [B]}))
    assert servers.asked == [A, B, A, B]


def test_server_is_not_blamed_for_an_attempt_that_the_deadline_has_cut_short():
    late = problem("unavailable", retry_after="9.9")
    servers = Servers(
        a=in_turn(late, silent(), found()), b=always(problem("unavailable", retry_after="60"))
    )

    async def twice(client):
        with pytest.raises(SteleError):
            await client.get(ID)
        await client.get(ID)

    play(servers, twice, AsyncClient({"near": [A], "far": [B]}))
    assert servers.asked == [A, B, A, A]


def test_client_tries_servers_in_the_same_region_before_it_fails_over_to_another_region():
    """Servers in the same region are tried first, whatever the error was."""
    servers = Servers(a=always(problem("unavailable")), b=always(found()), c=always(found()))
    client = AsyncClient({"n": [A, B], "f": ["http://c"]})
    play(servers, lambda client: client.get(ID), client, seed=1)
    assert "http://c" not in servers.asked


class Seen:
    def __init__(self, distance):
        self.distance = distance
        self.failures = self.tries = 0
        self.suspect_until_s = self.retry_after_until_s = self.latency_s = 0.0

    def rank(self, now_s):
        rests = self.retry_after_until_s > now_s
        return self.suspect_until_s > now_s, rests, self.tries, self.distance


_events = st.tuples(
    st.sampled_from(["answers", "fails", "rests", "was tried"]),
    st.integers(0, 3),
    st.sampled_from([0.1, 0.5, 2.0]),
)


@given(st.lists(_events, max_size=30), st.integers(0, 99))
@example([("rests", number, 2.0) for number in range(4)], 0)
def test_server_selection_matches_the_reference_model(events, seed):
    endpoints = Endpoints({"far": [A, B], "near": ["http://c", "http://d"]}, "near", Random(seed))
    known = {one: Seen(distance=int(one.region == "far")) for one in endpoints._all_endpoints}
    now_s, tried = 100.0, []
    for event, number, value in events:
        endpoint = endpoints._all_endpoints[number]
        seen = known[endpoint]
        if event == "answers":
            endpoints.record_response(endpoint, value)
            seen.failures, seen.suspect_until_s = 0, 0.0
            seen.latency_s += (value - seen.latency_s) * (0.2 if seen.latency_s else 1)
        elif event == "fails":
            endpoints.failed(endpoint, now_s)
            seen.suspect_until_s = now_s + min(0.5 * 2**seen.failures, 30)
            seen.failures += 1
        elif event == "rests":
            endpoints.rests(endpoint, now_s + value)
            seen.retry_after_until_s = max(seen.retry_after_until_s, now_s + value)
        else:
            tried.append(endpoint)
            seen.tries += 1
        assert endpoint.suspect_until_s == seen.suspect_until_s
        now_s += value / 8
        chosen, wait_s = endpoints.choose(now_s, tried)
        best = min(one.rank(now_s) for one in known.values())
        good = [one for one, seen in known.items() if seen.rank(now_s) == best]
        if best[1]:
            until_s = min(known[one].retry_after_until_s for one in good)
            assert (known[chosen].retry_after_until_s, wait_s) == (until_s, until_s - now_s)
        else:
            assert wait_s == 0.0
        assert chosen in good
        if len(good) == 2 and not best[1]:
            fastest = min(known[one].latency_s for one in good)
            assert known[chosen].latency_s == pytest.approx(fastest)


def test_requests_are_spread_over_all_servers_except_the_slowest():
    """Otherwise all clients would send to the fastest server at the same time."""
    endpoints = Endpoints({"": [A, B, "http://c"]}, None, Random(1))
    for latency_s, endpoint in enumerate(endpoints._all_endpoints, 1):
        endpoints.record_response(endpoint, latency_s)
    assert {endpoints.choose(0.0)[0].url for _ in range(50)} == {A, B}


# Sessions and forwarded headers.


def test_consistency_and_trace_context_are_sent():
    trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
    client = AsyncClient([A], traceparent=lambda: trace, how=How("quorum", sloppy=False))
    servers = Servers(a=in_turn(problem("unavailable"), found()))
    play(servers, lambda client: client.get(ID), client)
    assert [headers["traceparent"] for *_, headers in servers.tries] == [trace, trace]
    assert servers.tries[0][2].target == f"/documents/{ID}?consistency=quorum&sloppy=false"


def test_session_sends_the_newest_token_that_it_has_for_the_document():
    """The token comes from the last response that showed the document or its deletion."""
    servers = Servers(
        a=in_turn(
            found(stele_session="one"), found(stele_session="two"),
            problem("deleted", stele_session="three"),
            problem("corrupt-record", stele_session="shows nothing"),
            found(stele_session="four"),
        )
    )  # fmt: skip

    async def calls(client):
        with client.session() as session:
            await client.create("text")
            await client.get(ID)
            with pytest.raises(Deleted):
                await client.get(ID)
            with pytest.raises(CorruptRecord):
                await client.get(ID)
            await client.get(ID)
            for _ in range(2):
                await client.get(key="k")
            assert session.token == "four"
        await client.get(ID)

    play(servers, calls)
    sent = [headers.get("Stele-Session") for *_, headers in servers.tries]
    assert sent == [None, "one", "two", "three", "three", None, "four", None]


def test_concurrent_requests_do_not_overwrite_session_tokens():
    """A read that finishes after a delete must not undo it. Only the newest tokens are kept."""
    session = Session()
    session.record_token([ID], "created", sent_tokens="")
    session.record_token([ID], "deleted", sent_tokens="created")
    session.record_token([ID], "read", sent_tokens="created")
    assert session.header([ID]) == "deleted,read"
    session.record_token([ID], "all", sent_tokens="deleted,read")
    for number in range(AT_ONCE_MAX + 3):
        session.record_token([ID], f"t{number}", sent_tokens="all")
        tokens = session.header([ID]).split(",")
        assert tokens == [f"t{one}" for one in range(number + 1)][-AT_ONCE_MAX:]


def test_session_tokens_that_exceed_the_header_limit_are_sent_over_several_requests():
    """Otherwise they would never be sent: a response replaces only the tokens of its request."""
    session = Session()
    for number in range(8):
        session.record_token([ID], f"{number}" * 1800, sent_tokens="")
    for left in ("567", "234t", "01t"):
        sent = session.header([ID])
        assert [token[0] for token in sent.split(",")] == list(left)
        session.record_token([ID], "t", sent_tokens=sent)
    assert session.header([ID]) == "t"


def fit(session, ids):
    header = session.empty_header()
    return all(header.add(session.known(one)) for one in ids)


@given(st.lists(st.tuples(st.integers(0, 50), st.integers(1, 1900)), max_size=80))
@example([(number, 1) for number in range(TOKENS_MAX)])
@example([(0, 1095), (0, 1900)])
def test_the_session_header_stays_within_its_limits(notes):
    session = Session("a, b")
    for number, (document, length) in enumerate(notes):
        session.record_token([f"{document}"], f"{number:04}".rjust(length, "x"), sent_tokens="")
    ids = [f"{number}" for number in range(51)]
    for header in (session.header(ids), session.token):
        assert len(header.split(",")) <= TOKENS_MAX
        assert len(header) <= HEADER_CHARS_MAX
    if notes:
        assert session.known(f"{notes[-1][0]}")[-1] in session.token.split(",")
    if fit(session, ids):
        known = {document for document, _ in notes}
        assert len(session.header(ids).split(",")) >= len(known)


@pytest.mark.parametrize("over", [0, 1])
def test_session_tokens_may_fill_the_header_exactly_to_its_limit(over):
    session = Session()
    session.record_token(["one"], "x" * 2999, sent_tokens="")
    session.record_token(["other"], "y" * (HEADER_CHARS_MAX - 3000 - 1 + over), sent_tokens="")
    assert fit(session, ["one", "other"]) == (over == 0)
    assert len(session.header(["one", "other"]).split(",")) == 2 - over
    session, ids = Session(), [f"{number}" for number in range(TOKENS_MAX + over)]
    for one in ids:
        session.record_token([one], one, sent_tokens="")
    assert fit(session, ids) == (over == 0)


def test_a_result_without_an_id_keeps_what_the_session_knows_of_its_key():
    """A bulk read of a deleted key reports no id, so the client has only the placeholder."""
    session = Session()
    session.record_ids({"name": "id"})
    session.record_token(["id"], "token", sent_tokens="")
    session.record_ids({"name": "key name"})
    session.record_existence({"key name": False}, 0.0)
    assert session.header(["key name"]) == "token"
    assert all(session.is_older(name, 1.0, exists=True) for name in ("id", "key name"))


def test_a_session_evicts_the_oldest_documents():
    """One document's key may equal another document's id."""
    session = Session()
    for number in range(DOCUMENTS_MAX + 1):
        session.record_token([f"{number}"], f"t{number}", sent_tokens="")
    session.record_ids({f"{number}": "" for number in range(RECENT_MAX + 1)} | {"1": "other"})
    session.record_existence({f"{number}": True for number in range(RECENT_MAX + 1)}, 0.0)
    assert len(session._ids_by_key) == len(session._existence_cache) == RECENT_MAX
    assert [session.header([one]) for one in ("0", "1", "other")] == ["", "t1", ""]
    known = [session.is_older("1", at_s, exists=False) for at_s in (RECENT_S - 1, RECENT_S)]
    assert known == [True, False]
    session.record_token(["1"], "newer", sent_tokens="")
    session.forget("t1,t2")
    assert [session.header([one]) for one in ("1", "2", "3")] == ["", "", "t3"]


# Bulk calls.


def bulk(request):
    results = []
    for operation in operations_of(request):
        if operation["op"] == "create":
            results.append({**DOCUMENT, "status": 201, "checksum": operation["content"]})
        elif operation["op"] == "get":
            results.append({"status": 200, "document": {**DOCUMENT, "id": operation["id"]}})
        else:
            results.append({"status": 204})
    body = msgspec.json.encode({"errors": False, "results": results})
    return Answer(200, {"stele-session": f"token {len(results)}"}, body)


@given(st.lists(st.text("ab", max_size=3), max_size=900), st.integers(1, 5))
@example(["a"] * 200, 1)
@example(["a"] * 601, 2)
def test_bulk_results_keep_the_order_of_the_input(texts, at_once):
    told = []
    servers = Servers(a=bulk)
    news = (NewDocument(text) for text in texts)
    results = play(
        servers, lambda client: client.create_many(news, progress=told.append, concurrency=at_once)
    )
    assert [one.checksum for one in results if not isinstance(one, SteleError)] == texts
    assert sum(told) == len(texts)
    assert len(servers.tries) == -(-len(texts) // 200)


@pytest.mark.parametrize("replayed", [False, True])
def test_result_says_whether_a_create_was_an_idempotent_replay(replayed):
    result = {**DOCUMENT, "status": 201, "replayed": replayed}
    many = in_bulk([result])
    one = found(idempotency_replayed="true") if replayed else found()

    async def calls(client):
        return [await client.create("text"), *await client.create_many(["text"])]

    servers = Servers(a=lambda request: many if is_bulk(request) else one)
    assert [one.replayed for one in play(servers, calls)] == [replayed] * 2


def test_only_transient_bulk_failures_are_retried():
    """Retries use the same keys, and each result keeps the position of its request."""
    refused = {1: "deleted", 2: "write-timeout"}

    def server(request):
        answer = msgspec.json.decode(bulk(request).body)
        for index, code in refused.items():
            refusal = msgspec.json.decode(problem(code).body)
            answer["results"][index] = {"status": 500, "problem": refusal}
        refused.clear()
        return Answer(200, {}, msgspec.json.encode(answer))

    servers = Servers(a=server)
    results = play(servers, lambda client: client.create_many(["w", "x", "y", "z"]))
    first, second = (
        [(one["content"], one["idempotency_key"]) for one in operations_of(request)]
        for _, _, request, _ in servers.tries
    )
    assert [content for content, _ in first] == ["w", "x", "y", "z"]
    assert second == [first[2]]
    assert isinstance(results[1], Deleted)
    assert [getattr(one, "checksum", None) for one in results] == ["w", None, "y", "z"]


def test_bulk_requests_in_an_explicit_session_use_smaller_batches():
    """This lets a session read back hundreds of documents that it created in bulk."""
    servers = Servers(a=bulk)

    async def calls(client):
        with client.session():
            await client.create_many(["text"] * 70)
            await client.get_many([ID] * 3)
            assert client.retry_count == 0

    play(servers, calls)
    assert sorted(len(operations_of(one)) for _, _, one, _ in servers.tries) == [3, 6, 32, 32]
    assert servers.tries[-1][3]["Stele-Session"].startswith("token ")


def test_bulk_request_is_split_into_batches_whose_session_tokens_fit_in_the_header():
    session, ids = Session(), [f"{ID[:-1]}{number}" for number in range(10)]
    for one in ids:
        session.record_token([one], one * 50, sent_tokens="")
    operations = ({"op": "get", "id": one} for one in ids)
    batches = [[one["id"] for one in batch] for batch in wire.batched(operations, session, 9)]
    assert [len(batch) for batch in batches] == [3, 3, 3, 1]
    assert all(fit(session, batch) for batch in batches)


def test_a_bulk_response_with_missing_results_is_rejected():
    servers = Servers(a=always(in_bulk([{"status": 204}])))
    results = play(servers, lambda client: client.delete_many([ID] * 2))
    assert [type(one) for one in results] == [NotStele] * 2


def test_an_exception_of_the_progress_function_reaches_the_caller():
    def stop(_):
        raise KeyError("mine")

    with pytest.raises(KeyError, match="mine"):
        play(Servers(a=bulk), lambda client: client.get_many([ID], progress=stop))


# Results and errors that the caller sees.


def test_endpoint_backoff_does_not_overflow():
    """The exponential backoff must be capped before it is computed."""
    endpoints = Endpoints({"": [A]}, None, Random(0))
    for _ in range(3000):
        endpoints.failed(endpoints._all_endpoints[0], 0.0)
    assert endpoints._all_endpoints[0].suspect_until_s == 30.0


def test_a_failed_server_is_logged_once(caplog):
    caplog.set_level("DEBUG", "stele")

    async def reads(client):
        for _ in range(2):
            await client.get(ID)

    servers = Servers(a=always(refusing), b=in_turn(refusing(), found()))
    play(servers, lambda client: client.get(ID))
    said = [(line.levelname, line.getMessage()) for line in caplog.records]
    assert [level for level, _ in said].count("WARNING") == 2
    assert [level for level, _ in said].count("DEBUG") == len(servers.tries) - 1
    assert ("WARNING", "avoiding a server until it responds again: refused") in said
    caplog.clear()
    play(Servers(a=in_turn(refusing(), found(), refusing(), found())), reads)
    assert [line.levelname for line in caplog.records].count("WARNING") == 2, "it had answered"


def test_document_can_be_serialised_to_json():
    """Documents are dataclasses, which web frameworks know how to serialise."""
    document = msgspec.json.decode(msgspec.json.encode(DOCUMENT), type=Document)
    assert dataclasses.asdict(document) == msgspec.structs.asdict(document)
    assert json.loads(json.dumps([document], default=msgspec.to_builtins)) == [
        {name: DOCUMENT[name] for name in msgspec.structs.asdict(document)}
        | {"created_at": "2026-01-01T00:00:00Z"}
    ]
    assert dataclasses.replace(document, content="other").content == "other"


def test_session_rejects_stale_responses_even_after_a_large_bulk_request():
    """A lagging region has received neither the creates nor the deletes."""
    stale = [{"status": 404, "problem": msgspec.json.decode(problem("not-found").body)}]
    held = msgspec.to_builtins(DOCUMENT)

    def lagging(request):
        operations = operations_of(request)
        if not operations:
            return problem("not-found") if not deleted else found()
        if operations[0]["op"] == "create":
            made = [
                held | {"status": 201, "id": f"{ID[:-3]}{n:03}"} for n in range(len(operations))
            ]
            return in_bulk(made)
        if operations[0]["op"] == "delete":
            return bulk(request)
        results = stale * len(operations)
        if deleted:
            results = [{"status": 200, "document": held | {"id": one["id"]}} for one in operations]
        return in_bulk(results)

    deleted = False

    async def calls(client):
        nonlocal deleted
        made = await client.create_many([NewDocument("a", key=f"k{n}") for n in range(200)])
        ids = [one.id for one in made[:100]]
        assert {type(one) for one in await client.get_many(ids)} == {SessionUnreachable}
        assert {type(one) for one in await client.get_many(keys=["k0"])} == {SessionUnreachable}
        with pytest.raises(SessionUnreachable):
            await client.get(ids[0])
        assert isinstance((await client.get_many([f"{ID[:-3]}fff"]))[0], NotFound)
        await client.delete_many([*ids, *(one.id for one in made[100:])])
        deleted = True
        for _ in range(2):
            assert {type(one) for one in await client.get_many(ids)} == {Deleted}
        await asyncio.sleep(RECENT_S)
        assert {type(one) for one in await client.get_many(ids)} == {Document}

    play(Servers(a=lagging), calls, AsyncClient(A, deadline_s=1.0))
