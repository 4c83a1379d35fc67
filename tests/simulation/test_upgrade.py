"""The cluster's format number: who may raise it, how it spreads, and which nodes it locks out."""

import pytest

from kvnode.errors import UpgradeNotFinalized
from kvnode.model.codec import encode
from kvnode.model.record import Record, Tombstone
from kvnode.rpc import transport
from kvnode.storage import identity
from kvnode.storage.identity import DatabaseIdentity, decode_identity
from kvnode.storage.keys import IDENTITY_KEY
from kvnode.topology.formats import NEWEST_FORMAT, OLDEST_FORMAT
from kvnode.views.rejections import HandshakeRejection
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.run import simulated
from tests.simulation.support.releases import run_previous_release


@pytest.fixture(autouse=True)
def _serve_older_formats(monkeypatch):
    """Stand in for the next release, which serves this one's format until it is finalized."""
    monkeypatch.setattr(identity, "OLDEST_SERVED_FORMAT", OLDEST_FORMAT)


def stored_format(machine):
    return decode_identity(machine.disk.values[IDENTITY_KEY]).format_version


async def restart_at_format_4(cluster):
    # The document service would announce the format that it has seen.
    cluster.kill(DOCS)
    for name, machine in cluster.nodes.items():
        cluster.kill(name)
        stored = decode_identity(machine.disk.values[IDENTITY_KEY])
        fields = stored.cluster_id, stored.node, stored.partitions
        machine.empty = {IDENTITY_KEY: DatabaseIdentity(*fields, format_version=4).encode()}
        machine.disk.apply(
            {IDENTITY_KEY: DatabaseIdentity(*fields, stored.incarnation, 4).encode()}
        )
    await cluster.restart(*cluster.machines)


async def until_all_store(cluster, number):
    def is_stored():
        return {*map(stored_format, cluster.nodes.values())} == {number}

    await cluster.until(is_stored, 10.0, f"a disk lacks format {number}")


@simulated(settings_of(regions="ab"))
async def test_finalize_waits_for_every_member_and_reaches_all_regions(cluster):
    await restart_at_format_4(cluster)
    upgrade = cluster.nodes["a1"].serving.upgrade
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(transport, "OLDEST_PEER_FORMAT", NEWEST_FORMAT - 1)
        run_previous_release(monkeypatch, "b2")
        await cluster.lose("b2")
        await cluster.restart("b2")
        await cluster.lose("b3")
        view = await upgrade.enable_newest_format()
    assert (view.finalized, view.ids_in_state("outdated"), view.ids_in_state("down")) == (
        False,
        ["b2"],
        ["b3"],
    )
    await until_all_store(cluster, 4)

    await cluster.lose("b2")
    await cluster.restart("b2", "b3")
    view = await upgrade.enable_newest_format()
    assert (view.finalized, {node.format for node in view.nodes}) == (True, {NEWEST_FORMAT})
    await until_all_store(cluster, NEWEST_FORMAT)


@simulated()
async def test_wiped_node_adopts_the_clusters_storage_format_and_does_not_finalize_the_upgrade(
    cluster,
):
    await restart_at_format_4(cluster)
    for number in (4, NEWEST_FORMAT):
        await cluster.lose("a3")
        cluster.wipe("a3")
        await cluster.restart("a3")
        await until_all_store(cluster, number)
        assert (await cluster.nodes["a3"].serving.upgrade.enable_newest_format()).finalized


@simulated()
async def test_node_rejects_a_version_2_record_until_the_upgrade_is_finalized(cluster):
    await restart_at_format_4(cluster)
    document_id = (await cluster.create("a1", "text", write=3)).document_id
    erased = encode(document_id, Record(tombstone=Tombstone(1, 2, erased=True)))
    with pytest.raises(UpgradeNotFinalized, match="stele upgrade finalize"):
        cluster.nodes["a2"].serving.replica.merge_verified(document_id, erased, vouched=True)


@simulated()
async def test_node_on_the_previous_release_is_rejected_after_finalizing(cluster):
    first = cluster.nodes["a1"].serving.transport
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(transport, "OLDEST_PEER_FORMAT", NEWEST_FORMAT - 1)
        run_previous_release(monkeypatch, "a3")
        await cluster.lose("a3")
        cluster.nodes["a3"].start()
        await cluster.until(lambda: "a3" in first.handshake_failures, 10.0, "a3 was not refused")
        reason = first.handshake_failures["a3"].reason
        assert reason.endswith(f"supports only {NEWEST_FORMAT - 1}: upgrade a3")
        assert not first.connected("a3")
    await cluster.ready()


@simulated()
async def test_node_before_the_previous_release_is_rejected_in_any_format(cluster):
    await restart_at_format_4(cluster)
    first, old = cluster.nodes["a1"], cluster.nodes["a3"]
    links = first.serving.transport
    with pytest.MonkeyPatch.context() as monkeypatch:
        run_previous_release(monkeypatch, "a3", supported=7)
        await cluster.lose("a3")
        old.start()
        await cluster.until(lambda: "a3" in links.handshake_failures, 10.0, "a3 was not refused")
        await cluster.until(lambda: old.events("peer.refused"), 10.0, "a3 was not told")
        rejection = links.handshake_failures["a3"]
        assert rejection.reason.startswith("a3 runs a release before 0.6: upgrade all nodes")
        assert rejection.code is HandshakeRejection.PROTOCOL_VERSION
        assert rejection.reason in str(old.events("peer.refused"))
        assert not links.connected("a3")
        view = await first.serving.upgrade.enable_newest_format()
        assert (view.finalized, view.ids_in_state("outdated")) == (False, ["a3"])
    await cluster.ready()
    assert (await first.serving.upgrade.enable_newest_format()).finalized
