"""Retries and failover of the calls for secrets, in virtual time against scripted servers."""

import asyncio

import msgspec
import pytest

from docservice.client import AsyncClient, HomeUnavailable, InvalidTicket, NoAnswer, Retrying
from docservice.client.wire import Answer
from tests.support.scripted_servers import Servers, always, in_turn, play, problem, silent

A, B, C = "http://a", "http://b", "http://c"
TIMES = {"created_at": "2026-01-01T00:00:00.000Z", "expires_at": "2026-01-01T00:05:00.000Z"}
CREATED = Answer(201, {}, msgspec.json.encode({"ticket": "t", "handle": "h", "home": "b"} | TIMES))
TAKEN = Answer(200, {}, msgspec.json.encode({"content": "ann"} | TIMES))
HOME_DOWN = problem("home-unavailable", retry_after="1")
NO_MAJORITY = problem("unavailable", retry_after="1")


def in_order(*urls, **options):
    return AsyncClient({url[-1]: [url] for url in urls}, **options)


def create(client):
    return client.secrets.create("ann", purpose="login", ttl_seconds=300)


def take(client, ticket="valid"):
    return client.secrets.take(ticket, purpose="login")


def by_ticket(otherwise, **answers):
    return lambda request: answers.get(msgspec.json.decode(request.body).get("ticket"), otherwise)


def test_create_fails_over_to_another_region_after_an_unknown_outcome():
    servers = Servers(a=always(silent), b=always(CREATED))
    assert play(servers, create, in_order(A, B)).home == "b"


def test_take_finds_the_home_across_a_partition_and_avoids_no_server():
    servers = Servers(a=by_ticket(TAKEN, remote=HOME_DOWN), b=always(TAKEN))

    async def run(client):
        for _ in range(50):
            await take(client, "remote")
        await take(client)

    play(servers, run, in_order(A, B))
    assert servers.asked == [A, B] * 50 + [A]


@pytest.mark.parametrize("last", [HOME_DOWN, NO_MAJORITY, NoAnswer("refused", "not_applied")])
def test_dead_home_is_reported_after_one_attempt_at_each_server(last):
    servers = Servers(a=always(HOME_DOWN), b=always(HOME_DOWN), c=lambda _: last)

    async def run(client):
        with pytest.raises(HomeUnavailable) as raised:
            await take(client)
        return raised.value.outcome, asyncio.get_running_loop().time() - servers.tries[0][0]

    outcome, elapsed_s = play(servers, run, in_order(A, B, C))
    assert (outcome, servers.asked) == ("not_applied", [A, B, C])
    assert elapsed_s < 0.2


@pytest.mark.parametrize("first", [HOME_DOWN, NO_MAJORITY], ids=["elsewhere", "at home"])
def test_tickets_of_a_dead_home_leave_the_retry_budget_to_other_requests(first):
    servers = Servers(a=by_ticket(NO_MAJORITY, dead=first), b=by_ticket(CREATED, dead=HOME_DOWN))

    async def run(client):
        for _ in range(30):
            with pytest.raises(HomeUnavailable):
                await take(client, "dead")
        return await create(client)

    client = in_order(A, B, retrying=Retrying(budget_max=1, budget_share=0))
    assert play(servers, run, client).home == "b"


def test_logins_leave_a_region_without_a_majority_although_it_forwards_takes():
    servers = Servers(a=by_ticket(NO_MAJORITY, valid=TAKEN), b=always(CREATED))

    async def run(client):
        for _ in range(300):
            await create(client)
            await take(client)

    play(servers, run, in_order(A, B))
    assert servers.asked.count(A) < 320


def test_forged_tickets_do_not_vouch_for_a_failing_server():
    forged = problem("invalid-ticket")
    servers = Servers(a=by_ticket(NO_MAJORITY, forged=forged), b=by_ticket(TAKEN, forged=forged))

    async def run(client):
        for _ in range(100):
            await take(client)
            with pytest.raises(InvalidTicket):
                await take(client, "forged")

    play(servers, run, in_order(A, B))
    assert servers.asked.count(A) < 20


def test_withdrawal_keeps_its_unknown_outcome_when_the_home_goes_down():
    servers = Servers(a=in_turn(problem("write-timeout"), HOME_DOWN))
    with pytest.raises(HomeUnavailable) as raised:
        play(servers, lambda client: client.secrets.withdraw("handle"))
    assert raised.value.outcome == "unknown"
