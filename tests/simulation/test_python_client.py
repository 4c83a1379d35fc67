"""The Python client keeps its guarantees while the cluster and the network fail."""

import asyncio
from functools import partial

import pytest

from docservice.client import How, NewDocument, Retrying, SteleError, errors, secret_wire
from docservice.outcomes import DocumentDeleted, DocumentNotFound
from kvnode.errors import IdempotencyKeyDeleted, IdempotencyKeyReused, StoreError
from kvnode.topology.ids import format_document_id
from tests.simulation.clients import id_of_key
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.conditions import Conditions
from tests.simulation.loop import TEST
from tests.simulation.programs import Programs
from tests.simulation.run import simulated
from tests.simulation.strikes import say
from tests.simulation.support.client_calls import CALLS, CREATES
from tests.simulation.support.region_loss import heard

_DEADLINE_S = 3.0
#: The part of the deadline after which nothing answers any more.
_SILENT_AFTER = 0.8
_RETRIES_MIN = 3
_BEFORE = 10
_LOST_S = 0.7
_A, _B = ("a1", "a2", "a3"), ("b1", "b2", "b3")
_OVER_HTTP = Conditions(programs=True)


@pytest.mark.parametrize("create", CREATES.values(), ids=CREATES)
@simulated(seeds=2, conditions=_OVER_HTTP)
async def test_retried_create_with_lost_responses_stores_one_document(cluster, create):
    """The client can't know that the create was applied, and retries it."""
    network = cluster.loop.network
    async with _client(cluster, try_timeout_s=0.5) as client:
        # Requests reach a node over the connections that this opens.
        for number in range(_BEFORE):
            await create(client, f"before {number}")
        for name in cluster.nodes:
            network.cut(name, TEST)
            cluster.loop.call_later(_LOST_S, network.heal, name, TEST)
        created = await create(client, "content")
        assert client.retry_count
    assert [format_document_id(one) for one in cluster.watch.ids_of[b"content"]] == [created.id]


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
@simulated(conditions=_OVER_HTTP)
async def test_retries_stop_at_the_call_deadline(cluster, call):
    """At first every try is rejected at once. Then the last node stops responding."""
    async with _client(cluster) as client:
        created = await client.create("found before")
        await cluster.lose("a2", "a3")
        began_s = cluster.now_s()
        cluster.loop.call_later(_SILENT_AFTER * _DEADLINE_S, cluster.loop.network.cut, "a1", TEST)
        with pytest.raises(SteleError):
            await call(client, created.id)
        assert client.retry_count > _RETRIES_MIN
        assert cluster.now_s() - began_s <= _DEADLINE_S + 0.1


@simulated(settings_of(regions="ab"), conditions=_OVER_HTTP)
async def test_node_of_a_gone_region_reports_that_it_is_out_of_service(cluster):
    say(cluster, "a1", "b", gone=True)
    await heard(cluster, (*_A, *_B), "b", 1)
    await cluster.lose("a2", "a3")
    for name in ("a1", "b1"):
        async with Programs(cluster).client(5, [name], retrying=Retrying(budget_max=0)) as client:
            for call in (
                partial(client.secrets.create, purpose="login", ttl_seconds=5),
                partial(client.create, how=How("quorum", sloppy=False)),
                lambda key: client.get(key=key),
            ):
                with pytest.raises(errors.Unavailable) as raised:
                    await call("text")
                assert raised.value.problem.out_of_service == (name == "b1")


@simulated(conditions=_OVER_HTTP)
async def test_withdrawal_that_arrives_again_at_any_node_still_wins(cluster):
    async with _client(cluster) as client:
        made = await client.secrets.create("ann", purpose="login", ttl_seconds=300)
        request = secret_wire.withdrawal_request(made.handle)
        for name in _A:
            async with Programs(cluster).client(5, [name]) as other:
                assert secret_wire.has_won_in(await other._send_single(request))
        assert not await client.secrets.withdraw(made.handle)


@simulated(settings_of(regions="ab"), conditions=_OVER_HTTP)
async def test_new_document_is_found_by_its_id_in_another_region_at_once(cluster):
    programs = Programs(cluster)
    async with programs.client(5, _A) as writer, programs.client(5, _B) as reader:
        # A region that has just started confirms its reads with the other.
        await asyncio.sleep(10)
        for _ in range(5):
            assert (await reader.get((await writer.create("one")).id)).content == "one"
            (found,) = await reader.get_many([(await writer.create("many")).id])
            assert found.content == "many"


@simulated(settings_of(regions="ab"), conditions=_OVER_HTTP)
async def test_miss_waits_for_a_lost_region_only_briefly_and_never_by_key(cluster):
    async def duration_s(**name):
        started_s = cluster.now_s()
        with pytest.raises(errors.NotFound):
            await client.get(**name)
        return cluster.now_s() - started_s

    unused = "01890a5d-ac96-874b-bcce-b302099a8057"
    async with Programs(cluster).client(5, _A) as client:
        await asyncio.sleep(10)
        cluster.loop.network.partition(_A, _B)
        assert await duration_s(key="unused") < 0.05
        assert await duration_s(document_id=unused) < 0.6
        await asyncio.sleep(10)
        assert await duration_s(document_id=unused) < 0.05
    cluster.loop.network.heal_all()


def _client(cluster, try_timeout_s=_DEADLINE_S):
    programs = Programs(cluster)
    retrying = Retrying(try_timeout_s=try_timeout_s, backoff_s_max=0.1, budget_max=1000.0)
    return programs.client(_DEADLINE_S, retrying=retrying, how=How("all", sloppy=False))


#: The requests in order, each for the document with the key "key", and their expected results.
TURNS = [
    ("read", "", "unknown"),
    ("read", "", "unknown"),
    ("create", "body", "created"),
    ("create", "body", "created before"),
    ("create", "another", "reused"),
    ("create", "another", "reused"),
    ("read", "", "body"),
    ("read", "", "body"),
    ("delete", "", "done"),
    ("delete", "", "done"),
    ("read", "", "deleted"),
    ("read", "", "deleted"),
    ("create", "body", "deleted"),
    ("create", "body", "deleted"),
]
_WORDS = {
    DocumentNotFound: "unknown",
    errors.NotFound: "unknown",
    DocumentDeleted: "deleted",
    IdempotencyKeyDeleted: "deleted",
    errors.Deleted: "deleted",
    IdempotencyKeyReused: "reused",
    errors.KeyReused: "reused",
}


def at_a_machine(cluster, which):
    """Call the document service on the first or last replica, on another node, or standalone."""
    owners = list(cluster.owners(id_of_key("key")))
    (other,) = set(cluster.nodes).difference(owners)
    via = {"first owner": owners[0], "last owner": owners[-1], "other": other, "none": DOCS}[which]

    async def ask(what, body):
        if what == "create":
            created = await cluster.create(via, body, key="key", write=2)
            return "created before" if created.replayed else "created"
        if what == "read":
            found = await cluster.read(via, id_of_key("key"), read=2)
            return found.stored_document.content.decode()
        await cluster.delete(via, id_of_key("key"), write=2)
        return "done"

    return ask


def over_http(cluster, which):
    """Call the Python client, with a single operation or in bulk."""
    client = Programs(cluster).client(5.0, how=How("quorum"))
    document_id = format_document_id(id_of_key("key"))

    async def ask(what, body):
        async with client:
            answer = await (alone if which == "alone" else in_bulk)(client, what, body)
        if what == "create":
            return "created before" if answer.replayed else "created"
        return str(answer.content) if what == "read" else "done"

    async def alone(client, what, body):
        if what == "create":
            return await client.create(body, key="key")
        return await (client.get if what == "read" else client.delete)(document_id)

    async def in_bulk(client, what, body):
        if what == "create":
            (result,) = await client.create_many([NewDocument(body, key="key")])
        else:
            call = client.get_many if what == "read" else client.delete_many
            (result,) = await call([document_id])
        if isinstance(result, SteleError):
            raise result
        return result

    return ask


DOORS = {
    **{one: partial(at_a_machine, which=one) for one in ("first owner", "last owner", "other")},
    "none": partial(at_a_machine, which="none"),
    **{one: partial(over_http, which=one) for one in ("alone", "in bulk")},
}


@pytest.mark.parametrize("door", DOORS)
@simulated(settings_of(4), conditions=Conditions(programs=True))
async def test_all_apis_give_the_same_results_for_the_same_creates_reads_and_deletes(cluster, door):
    """The entry points share little code, so a bug in one would not show in the others."""
    ask, said = DOORS[door](cluster), []
    for what, body, _ in TURNS:
        try:
            said.append((what, body, await ask(what, body)))
        except (StoreError, SteleError) as error:
            said.append((what, body, _WORDS[type(error)]))
    assert said == TURNS
