"""The cluster's format number: who may raise it, how it spreads, and which nodes it locks out."""

import asyncio

import pytest
from msgspec.structs import replace

from kvnode.rpc.handshake import CLIENT_NAME_PREFIX, OLDEST_PEER_FEATURE
from kvnode.services.membership.upgrade import RollingUpgrade
from kvnode.storage.identity import decode_identity
from kvnode.storage.keys import IDENTITY_KEY
from kvnode.topology.formats import NEWEST_FORMAT, OLDEST_FORMAT, OLDEST_SERVED_FORMAT
from kvnode.views.rejections import HandshakeRejection
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.conditions import Conditions
from tests.simulation.key_checks import stored_format
from tests.simulation.run import simulated
from tests.simulation.support.releases import (
    NEXT_FORMAT,
    install_this_release,
    leave_out_features,
    run_next_release,
)
from tests.support.old_rows import rows_of_format_6

_REMEDY = "runs a release before 0.9: upgrade all nodes to 0.9 first, or stop them all"


@pytest.fixture
def next_release(monkeypatch):
    run_next_release(monkeypatch)


async def until_all_store(cluster, number):
    def is_stored():
        return {stored_format(machine.disk) for machine in cluster.nodes.values()} == {number}

    await cluster.until(is_stored, 10.0, f"a disk lacks format {number}")


# The next format ----------------------------------------------------------------------------


@pytest.mark.usefixtures("next_release")
@simulated(settings_of(regions="ab"))
async def test_finalize_waits_for_every_member_and_reaches_all_regions(cluster):
    upgrade = cluster.nodes["a1"].serving.upgrade
    with pytest.MonkeyPatch.context() as monkeypatch:
        leave_out_features(monkeypatch, "b2", f"format{NEXT_FORMAT}")
        await cluster.lose("b2")
        await cluster.restart("b2")
        await cluster.lose("b3")
        view = await upgrade.enable_newest_format()
    assert not view.finalized
    assert (view.ids_in_state("outdated"), view.ids_in_state("down")) == (["b2"], ["b3"])
    await until_all_store(cluster, NEWEST_FORMAT)

    await cluster.lose("b2")
    await cluster.restart("b2", "b3")
    view = await upgrade.enable_newest_format()
    assert (view.finalized, {node.format for node in view.nodes}) == (True, {NEXT_FORMAT})
    await until_all_store(cluster, NEXT_FORMAT)


@pytest.mark.usefixtures("next_release")
@simulated()
async def test_wiped_node_adopts_the_clusters_format_and_does_not_finalize_the_upgrade(cluster):
    for number in (NEWEST_FORMAT, NEXT_FORMAT):
        await cluster.lose("a3")
        cluster.wipe("a3")
        await cluster.restart("a3")
        await until_all_store(cluster, number)
        assert (await cluster.nodes["a3"].serving.upgrade.enable_newest_format()).finalized


@pytest.mark.usefixtures("next_release")
@simulated()
async def test_node_on_the_previous_release_is_rejected_after_finalizing(cluster):
    first = cluster.nodes["a1"].serving.transport
    assert (await cluster.nodes["a1"].serving.upgrade.enable_newest_format()).finalized
    with pytest.MonkeyPatch.context() as monkeypatch:
        leave_out_features(monkeypatch, "a3", f"format{NEXT_FORMAT}")
        await cluster.lose("a3")
        cluster.nodes["a3"].start()
        await cluster.until(lambda: "a3" in first.handshake_failures, 10.0, "a3 was not refused")
        reason = first.handshake_failures["a3"].reason
        assert reason.endswith(f"supports only {NEXT_FORMAT - 1}: upgrade a3")
        assert not first.connected("a3")
    await cluster.ready()


# Peers that are too old ---------------------------------------------------------------------


@pytest.mark.usefixtures("next_release")
@pytest.mark.parametrize("name", ["a1", "a2", "a3"])
@simulated()
async def test_node_before_0_9_is_rejected_with_the_remedy_and_learns_no_format(cluster, name):
    """The names cover a node that dials its peers, and one that they dial."""
    old, other = cluster.nodes[name], cluster.nodes["a1" if name != "a1" else "a2"]
    links, informed = other.serving.transport, []
    adopt = RollingUpgrade.raise_format

    def note_and_adopt(self, number, *, source):
        informed.append((self._node, source))
        adopt(self, number, source=source)

    with pytest.MonkeyPatch.context() as monkeypatch:
        await cluster.lose(name)
        leave_out_features(monkeypatch, name, OLDEST_PEER_FEATURE)
        monkeypatch.setattr(RollingUpgrade, "raise_format", note_and_adopt)
        old.start()
        await asyncio.sleep(10.0)
        rejection = links.handshake_failures[name]
        assert rejection.reason.startswith(f"{name} {_REMEDY}")
        assert rejection.code is HandshakeRejection.PROTOCOL_VERSION
        assert all(rejection.reason in str(side.events("peer.refused")) for side in (old, other))
        assert not links.connected(name)
        assert not [pair for pair in informed if name in pair], "a format has crossed the link"
        view = await other.serving.upgrade.enable_newest_format()
        assert (view.finalized, view.ids_in_state("outdated")) == (False, [name])
    await cluster.ready()
    assert (await other.serving.upgrade.enable_newest_format()).finalized


@simulated()
async def test_document_service_before_0_9_is_rejected_with_the_remedy(cluster):
    service = cluster.machines[DOCS]
    with pytest.MonkeyPatch.context() as monkeypatch:
        cluster.kill(DOCS)
        leave_out_features(monkeypatch, CLIENT_NAME_PREFIX, OLDEST_PEER_FEATURE)
        service.start()
        await asyncio.sleep(5.0)
        assert _REMEDY in str(service.events("peer.refused")), "the old service was not rejected"
        assert not service.is_ready()
    await cluster.ready()


# The migration on opening -------------------------------------------------------------------


def make_old(machine, number):
    """Replace the disk of a stopped node with one of an older format, with the same records."""
    rows = rows_of_format_6(machine.disk.values)
    identity = replace(decode_identity(rows[IDENTITY_KEY]), format_version=number)
    machine.disk.replace(rows | {IDENTITY_KEY: identity.encode()})


@pytest.mark.parametrize("first", ["a2", DOCS])
@simulated(conditions=Conditions(unfinalized=True))
async def test_first_upgraded_process_raises_the_format_of_its_peers(cluster, first):
    created = await cluster.create("a1", "text", write=3)
    await until_all_store(cluster, OLDEST_SERVED_FORMAT - 1)
    cluster.kill(first)
    install_this_release()
    await cluster.restart(first)
    await until_all_store(cluster, OLDEST_SERVED_FORMAT)
    await cluster.read(first, created.document_id, read=3)


@pytest.mark.parametrize("number", range(OLDEST_FORMAT, OLDEST_SERVED_FORMAT))
@pytest.mark.parametrize("cut_after_s", [0.0, 0.002, 0.005, 0.02, 0.2])
@simulated(seeds=1)
async def test_stopped_cluster_is_migrated_despite_a_power_cut(cluster, number, cut_after_s):
    created = [await cluster.create("a1", f"text {each}", write=3) for each in range(5)]
    cluster.kill(*cluster.machines)
    for machine in cluster.nodes.values():
        make_old(machine, number)
        machine.start()
    await asyncio.sleep(cut_after_s)
    cluster.power_off(*cluster.nodes)
    # Without the document service, no peer can supply the format.
    await cluster.restart(*cluster.nodes)
    for machine in cluster.nodes.values():
        stored = stored_format(machine.disk)
        assert stored == OLDEST_SERVED_FORMAT, f"the database has kept format {stored}"
    await cluster.restart(DOCS)
    await cluster.until_none(
        lambda: [key for machine in cluster.nodes.values() for key in machine.disk.unsealed_rows()],
        10.0,
    )
    for machine in cluster.nodes.values():
        assert not machine.events("trees.rebuilt")
        assert all(machine.stored(each.document_id).create for each in created)
