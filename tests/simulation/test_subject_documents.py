"""A subject's documents: nothing gone is returned, and the result reports what it may lack."""

import asyncio

import pytest
from msgspec.structs import replace

from kvnode.model import subjects
from kvnode.model.subject_lookup import SubjectQuery
from kvnode.replica import subject_listing
from kvnode.rpc.operations import Op
from kvnode.services.removal.order_execution import OrderExecutor
from kvnode.services.repair.handoff import Handoff
from kvnode.services.service import RunOutcome
from kvnode.topology.settings import AntiEntropySettings, HintSettings
from tests.simulation.clients import id_of_key
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.commands import run_on
from tests.simulation.conditions import Conditions
from tests.simulation.labels import Label, hasher_of
from tests.simulation.run import simulate, simulated
from tests.simulation.subject_readers import read_subject
from tests.simulation.support.interception import intercept, rejecting_writes

#: Nothing repairs a replica during a test, except the read itself.
_UNREPAIRED = {
    "hints": HintSettings(target_bytes_max=0),
    "antientropy": AntiEntropySettings(interval_s=3600.0),
}


def _secure(nodes=3, **options):
    return replace(settings_of(nodes, **options), secure=True)


async def create(cluster, via, content, *names, tenant="", **how):
    cluster.labels.by_content[content] = Label(tenant, names)
    return (await cluster.create(via, content, **how)).document_id


def summary(result):
    contents, page = result
    return contents, page.is_complete, page.unsearched_partition_count


def isolate(cluster, name, *, heal=False):
    network = cluster.loop.network
    for other in cluster.nodes.keys() - {name}:
        for link in ((name, other), (other, name)):
            (network.heal if heal else network.cut)(*link)


@pytest.mark.parametrize("limit", [1, 100])
@simulated(_secure(4, regions="ab"))
async def test_returns_exactly_the_live_documents_of_the_tenants_subject(cluster, limit):
    for number in range(5):
        await create(cluster, "a1", f"live {number}", "anna", "bob", tenant="shop")
    await create(cluster, "a2", "of bob", "bob", tenant="shop")
    await create(cluster, "a2", "of another tenant", "anna", tenant="bank")
    await create(cluster, "a2", "expired", "anna", tenant="shop", ttl_s=1)
    deleted = await create(cluster, "a2", "deleted", "anna", tenant="shop", write=3)
    await asyncio.sleep(1.5)
    for via in ("a3", DOCS):
        # The other region has received neither of these writes yet.
        await cluster.delete("b1", deleted)
        recent = await create(cluster, "b2", f"recent {via}", "anna", tenant="shop")
        live = [*(f"live {number}" for number in range(5)), f"recent {via}"]
        assert summary(await read_subject(cluster, via, "anna", "shop", limit)) == (live, True, 0)
        await cluster.delete("b2", recent)


@simulated(_secure())
async def test_subjects_that_share_an_index_prefix_stay_apart(cluster):
    size, by_prefix, number = subjects.SUBJECT_PREFIX_BYTES, {}, 0
    while (prefix := hasher_of("").hash(str(number))[:size]) not in by_prefix:
        by_prefix[prefix], number = str(number), number + 1
    first, second = by_prefix[prefix], str(number)
    own = {await create(cluster, "a1", f"own {n}", first, write=3) for n in range(3)}
    strangers = {await create(cluster, "a1", f"other {n}", second, write=3) for n in range(6)}
    cursors = []

    async def keep(cursor):
        cursors.append(cursor)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subject_listing, "_RECORDS_PER_PAGE_MAX", 1)
        contents, _ = await read_subject(cluster, "a2", first, between_pages=keep)
    assert contents == ["own 0", "own 1", "own 2"]
    shown = {stored_id for stored_id in own | strangers if stored_id.hex() in "".join(cursors)}
    assert shown
    assert shown <= own, "a cursor reveals a stranger's id"


@simulated(_secure())
async def test_many_deleted_documents_give_short_pages(cluster):
    for number in range(6):
        stored_id = await create(cluster, "a1", f"document {number}", "anna", write=3)
        if number:
            await cluster.delete("a1", stored_id, write=3)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subject_listing, "_RECORDS_PER_PAGE_MAX", 2)
        assert summary(await read_subject(cluster, "a2", "anna")) == (["document 0"], True, 0)


@simulated(_secure(**_UNREPAIRED))
async def test_is_incomplete_while_the_only_copy_is_unreachable(cluster):
    await create(cluster, "a1", "everywhere", "anna", write=3)
    isolate(cluster, "a3")
    await create(cluster, "a3", "on one replica", "anna", sloppy=False)
    assert summary(await read_subject(cluster, "a1", "anna")) == (["everywhere"], False, 0)
    assert summary(await read_subject(cluster, "a3", "anna")) == ([], False, 16)
    await cluster.calm()
    both = ["everywhere", "on one replica"]
    assert summary(await read_subject(cluster, "a1", "anna")) == (both, True, 0)


@simulated(_secure())
async def test_last_page_reports_what_an_earlier_page_has_missed(cluster):
    for number in range(3):
        await create(cluster, "a1", f"document {number}", "anna", write=3)
    await cluster.lose("a3")

    async def restart(_):
        if cluster.nodes["a3"].process.dead:
            await cluster.restart("a3")
            await asyncio.sleep(5)

    _, last_page = await read_subject(cluster, "a1", "anna", limit=1, between_pages=restart)
    assert not last_page.is_complete, "the first page was forgotten"
    assert (await read_subject(cluster, "a1", "anna"))[1].is_complete


@simulated(_secure(**_UNREPAIRED))
async def test_delete_on_a_single_replica_counts(cluster):
    stored_ids = [await create(cluster, "a1", f"gone {n}", "anna", write=3) for n in range(4)]
    intercept(cluster, "a1", Op.MERGE, lambda send, _: cluster.loop.call_later(1, send))
    for stored_id in stored_ids:
        await cluster.delete("a1", stored_id, sloppy=False)
    cluster.loop.network.latency_s["a2", "a1"] = (0.05, 0.05)
    assert summary(await read_subject(cluster, "a2", "anna")) == ([], True, 0)


def test_is_incomplete_while_a_write_is_only_a_hint():
    async def idle(_):
        return RunOutcome.IDLE

    async def scenario(cluster):
        key = "only a hint"
        owners = cluster.owners(id_of_key(key))
        fallback = cluster.fallbacks(id_of_key(key))[0]
        await cluster.lose(*owners)
        await create(cluster, fallback, "hinted", "anna", key=key)
        await cluster.restart(*owners)
        await asyncio.sleep(5)
        contents, page = await read_subject(cluster, owners[0], "anna")
        assert contents or not page.is_complete, "a complete result lacks the hinted write"

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Handoff, "run_once", idle)
        simulate(scenario, 0, _secure(6, **_UNREPAIRED | {"hints": None}))


@simulated(_secure())
async def test_is_incomplete_while_a_replica_has_a_write_only_as_a_hint(cluster):
    with rejecting_writes(cluster):
        await create(cluster, "a1", "hinted", "anna")
        contents, page = await read_subject(cluster, "a2", "anna")
    assert contents or not page.is_complete, "a complete result lacks the hinted write"


@simulated(_secure())
async def test_is_complete_despite_hints_for_other_subjects_or_for_stored_writes(cluster):
    cluster.nodes["a3"].space.is_low_on_space = True
    await asyncio.sleep(2)
    await create(cluster, "a1", "also hinted", "anna")
    await asyncio.sleep(0.1)
    with rejecting_writes(cluster):
        await create(cluster, "a1", "only hinted", "bob")
        await asyncio.sleep(0.1)
        assert cluster.nodes["a1"].serving.replica.hints.stored_count == 3
        assert summary(await read_subject(cluster, "a2", "carl")) == ([], True, 0)
        listing = await run_on(cluster.nodes["a2"], lambda: _find(cluster.nodes["a2"], "anna"))
    assert (len(listing.stored_ids), listing.may_be_hinted) == (1, False)


def _find(machine, subject):
    query = SubjectQuery("", hasher_of("").hash(subject), None, 10)
    return machine.serving.coordinator.find_subject(query, machine.clock.monotonic_s() + 2)


def test_omits_documents_that_an_order_has_yet_to_drop():
    async def idle(_):
        return RunOutcome.IDLE

    async def scenario(cluster):
        await create(cluster, "a1", "erased", "anna", write=3)
        node, subject_hash = cluster.nodes["a1"], hasher_of("").hash("anna")
        deadline_s = node.clock.monotonic_s() + 1
        await run_on(node, lambda: node.subject_eraser.erase_subject("", subject_hash, deadline_s))
        assert (await read_subject(cluster, "a2", "anna"))[0] == []

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(OrderExecutor, "run_once", idle)
        simulate(scenario, 0, _secure(), conditions=Conditions(erasures=True))
