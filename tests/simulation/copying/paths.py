"""The paths that copy documents. Each copies all kinds at once, in a simulated cluster.

Rules
-----
1. The nodes that get the copies start without any record, and each path checks that no other
   mechanism could have filled them.
2. Their disks are inspected before a client reads from them, because a read would repair them.
3. Commands such as ``stele export`` need real processes, so a path calls the functions that the
   command calls.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from unittest.mock import patch

from msgspec.structs import replace

from cluster.backup.format.origin import Origin
from cluster.backup.format.reading import open_backup
from cluster.backup.restore.exporting import (
    ExportFormat,
    live_documents,
    open_export,
    read_exported_lines,
)
from cluster.backup.restore.restoring import RecordToRestore
from cluster.loading.documents import EXPORT_KEY_PREFIX
from cluster.loading.files import find_input_files
from cluster.loading.formats import InputOptions
from cluster.loading.sending import InputFileScanner, Loader, group_by_tenant
from docservice.authentication import Authenticator
from docservice.client import AsyncClient, How
from docservice.service import Service
from kvnode.admin import erasure_routes
from kvnode.admin.recovery import recover_deleted_document
from kvnode.errors import AdminRequestRefused
from kvnode.model.record import CONTENT_BYTES_MAX
from kvnode.security.tokens import TokenVerifier
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.ids import format_document_id, parse_document_id
from kvnode.topology.settings import DocumentSettings
from kvnode.views.erasure import EraseSubjectRequest
from tests.simulation import machine
from tests.simulation.catching_up import staying_behind
from tests.simulation.cluster import settings_of
from tests.simulation.conditions import Conditions
from tests.simulation.convergence import fenced, hints, unlevel, unshipped
from tests.simulation.copying.kinds import KINDS, Client, token
from tests.simulation.programs import _Transport
from tests.simulation.run import simulate
from tests.simulation.support.backups import backed_up, restore, send
from tests.simulation.support.rebalancing import begin, changed
from tests.simulation.support.repairs import NO_HINTS, repairs

#: The time from a backup or an export to its use in another cluster.
_TRANSIT_S = 10.0
_COPIED_WITHIN_S = 120.0
_REPAIR_SESSION_S = 2.0
_OTHER_CLUSTER_ID = "07" * 16


@dataclass
class Copies:
    """What one run of a path has done. The dictionaries are by the kind's name."""

    ids: dict = field(default_factory=dict)
    #: The ids of the copies, if the path generates new ids.
    new_ids: dict = field(default_factory=dict)
    #: The response to a read by id, right after the create.
    when_created: dict = field(default_factory=dict)
    #: What clients could see before and after the documents were copied (``Client.observe``).
    before: dict = field(default_factory=dict)
    after: dict = field(default_factory=dict)
    #: Whether the path has put a record on the disk of each node that should get one.
    arrived: dict = field(default_factory=dict)
    #: Whether the erasure of each of its subjects would find the copy.
    found_by_subject: dict = field(default_factory=dict)

    async def create(self, cluster):
        client = Client(cluster, "a1")
        await client.create_predecessors()
        for kind in KINDS:
            created = await client.create(kind)
            assert created["http status"] == 201, (kind.name, created)
            self.ids[kind.name] = created["id"]
            target = f"/documents/{created['id']}"
            self.when_created[kind.name] = await client.call(kind.tenant, "GET", target)

    async def end(self, cluster, how=""):
        """End the documents as their kinds specify, and all others as ``how`` specifies."""
        client = Client(cluster, "a1")
        for kind in KINDS:
            if kind.end or how:
                await client.end(kind, self.ids[kind.name], kind.end or how)
        for kind in KINDS:
            self.before[kind.name] = await client.observe(kind, self.ids[kind.name])

    async def fill(self, cluster):
        await self.create(cluster)
        await self.end(cluster)

    async def inspect(self, cluster, *nodes):
        """Look for the copies on these nodes' disks, and then observe them through the first."""
        for kind in KINDS:
            visible_id = parse_document_id(self.new_ids.get(kind.name) or self.ids[kind.name])
            stored_id = cluster.nodes[nodes[0]].serving.tenant_scoped_document_id(
                visible_id, kind.tenant
            )
            owners = [node for node in nodes if node in cluster.owners(stored_id)]
            assert owners
            self.arrived[kind.name] = all(cluster.nodes[node].stored(stored_id) for node in owners)
            for subject in kind.subjects:
                node, request = (
                    cluster.nodes[nodes[0]],
                    EraseSubjectRequest(subject, kind.tenant, dry_run=True),
                )
                found = await cluster.loop.spawn(
                    node.process, erasure_routes.erase_subject(node.serving, request, "")
                )
                is_found = format_document_id(visible_id) in found.ids
                self.found_by_subject.setdefault(kind.name, []).append(is_found)
        client = Client(cluster, nodes[0])
        for kind in KINDS:
            ids = self.ids[kind.name], self.new_ids.get(kind.name)
            self.after[kind.name] = await client.observe(kind, *ids)


def _service_with_tokens(store, settings, *, clock, log, **options):
    """Only tokens select a tenant, and simulated nodes usually admit every client."""
    verifier = TokenVerifier(machine.SECRET, settings.cluster_id)
    authenticator = Authenticator(verifier, ClusterRegistry(), clock=clock, log=log)
    return Service(store, settings, clock=clock, log=log, authenticator=authenticator, **options)


def simulate_with_tokens(scenario, settings):
    settings = replace(settings, documents=DocumentSettings(content_bytes_max=CONTENT_BYTES_MAX))
    with (
        patch.object(machine, "Service", _service_with_tokens),
        patch.object(erasure_routes, "check_tenant"),
    ):
        return simulate(scenario, 0, settings, conditions=Conditions(programs=True))


def _assert_empty(cluster, *nodes):
    assert not any(cluster.nodes[node].disk.record_count() for node in nodes)


def _delivered_hints(cluster):
    return sum(node.serving.replica.hints.delivered_count for node in cluster.alive())


async def _repaired_records(cluster):
    # A repair is counted only when its session has ended.
    await asyncio.sleep(_REPAIR_SESSION_S)
    return repairs(cluster)


# Through files, into another cluster.


def _through_backup(copies, directory, bring_in, secret=machine.SECRET, **target):
    """Back up one cluster, and call ``bring_in`` with an empty cluster of another shape.

    Args:
        secret: The secret of the empty cluster.
        target: The settings in which the empty cluster differs, besides its shape.
    """

    async def back_up(cluster):
        await copies.create(cluster)
        await backed_up(cluster, directory)
        # The deletes are in an incremental backup.
        await copies.end(cluster)
        await backed_up(cluster, directory)

    async def fill_another(cluster):
        await asyncio.sleep(source.loop.time() + _TRANSIT_S)
        _assert_empty(cluster, *cluster.nodes)
        await bring_in(cluster, open_backup(directory), source.nodes["a1"].clock.wall_ms())
        await cluster.until_none(lambda: unlevel(cluster), _COPIED_WITHIN_S)
        await copies.inspect(cluster, *cluster.nodes)

    source = simulate_with_tokens(back_up, settings_of())
    with patch.object(machine, "SECRET", secret):
        simulate_with_tokens(fill_another, replace(settings_of(4, partitions=8), **target))


async def _restore(cluster, backup, _, **options):
    await restore(cluster, backup, **options)


def restore_like(copies, directory):
    """Restore into a cluster that was created with ``--like`` and the old cluster's directory."""
    _through_backup(copies, directory, _restore)


def restore_fresh(copies, directory):
    """Restore into a cluster that was created with ``--like BACKUP``, and so has another secret.

    ``stele restore`` rejects a cluster with another id
    (``tests/unit/cluster/commands/test_restore_identity.py``).
    """
    _through_backup(copies, directory, partial(_restore, new_identity=True), secret=bytes(32))


def _export(backup, file, now_ms, *, with_ids):
    origin = replace(Origin.of_backup(backup.manifest), secure=True)
    with open_export(file, ExportFormat.JSONL, now_ms, origin, with_ids=with_ids) as write:
        assert all(map(write, live_documents(backup.newest_records(), now_ms)))
    return find_input_files([file])


def export_and_load(copies, directory):
    """``stele export`` to JSON lines, and ``load --new-identity`` in a cluster with another id."""

    async def load(cluster, backup, exported_at_ms):
        files = _export(backup, directory / "export.jsonl", exported_at_ms, with_ids=False)
        scan = InputFileScanner(files, InputOptions(content_bytes_max=CONTENT_BYTES_MAX), print)
        loader = Loader(How("all", sloppy=False), 1.0, CONTENT_BYTES_MAX)
        url = Client(cluster, "a1").url
        for tenant, documents in group_by_tenant(scan.read_and_count_documents()):
            client = AsyncClient(url, token=token(cluster, tenant), session=False)
            client._create_transport = lambda: _Transport(4)
            await loader.store([client], documents, lambda _: None)
        assert (scan.rejections.count, loader.verified_count) == (0, scan.document_count)
        for kind in KINDS:
            stored_id = cluster.nodes["a1"].serving.tenant_scoped_document_id(
                parse_document_id(copies.ids[kind.name]), kind.tenant
            )
            key = kind.key or EXPORT_KEY_PREFIX + format_document_id(stored_id)
            copies.new_ids[kind.name] = loader.id_for_key(key, kind.tenant)

    _through_backup(copies, directory, load, cluster_id=_OTHER_CLUSTER_ID)


def export_and_load_with_ids(copies, directory):
    """Both commands with ``--with-ids``, into a cluster that was created with ``--like``."""

    async def load(cluster, backup, exported_at_ms):
        files = _export(backup, directory / "export.jsonl", exported_at_ms, with_ids=True)
        records = [RecordToRestore(line, 0) for line in read_exported_lines(files)]
        await send(cluster, records)

    _through_backup(copies, directory, load)


# Within a cluster.


def recover(copies, _):
    """Delete every document that is still live, and try to recover all documents."""

    async def scenario(cluster):
        await copies.create(cluster)
        await copies.end(cluster, "deleted")
        node = cluster.nodes["a2"]
        for kind in KINDS:
            document_id = parse_document_id(copies.ids[kind.name])
            request = recover_deleted_document(node.serving, kind.tenant, document_id, b"", "")
            with suppress(AdminRequestRefused):
                copies.new_ids[kind.name] = (await cluster.loop.spawn(node.process, request)).id
        await cluster.until_none(lambda: unlevel(cluster), _COPIED_WITHIN_S)
        await copies.inspect(cluster, *cluster.nodes)

    simulate_with_tokens(scenario, settings_of())


def _on_probation(cluster):
    partitions = range(cluster.settings.replication.partitions)
    return [
        node.name
        for node in cluster.alive()
        if any(partition in node.serving.replica.states.probation for partition in partitions)
    ]


async def _rebuild(cluster, *nodes):
    cluster.wipe(*nodes)
    _assert_empty(cluster, *nodes)
    await cluster.restart(*nodes)
    await cluster.until_none(lambda: fenced(cluster) + unlevel(cluster), _COPIED_WITHIN_S)
    assert all(cluster.nodes[node].events("node.fenced") for node in nodes)
    # A replica on probation does not vote on keys.
    await cluster.until_none(lambda: _on_probation(cluster), _COPIED_WITHIN_S)
    assert _delivered_hints(cluster) == 0


def rebuild(copies, _):
    """Lose all disks, one after the other, so that no original copy is left."""

    async def scenario(cluster):
        await copies.fill(cluster)
        for node in cluster.nodes:
            await _rebuild(cluster, node)
        await copies.inspect(cluster, *cluster.nodes)

    simulate_with_tokens(scenario, settings_of())


def rebalancing(copies, _):
    """Replace a node in a layout change, so that the new node gets every partition."""

    async def scenario(cluster):
        await copies.fill(cluster)
        _assert_empty(cluster, "a4")
        begin(cluster, add=["a4"], remove=["a3"])
        await changed(cluster)
        await copies.inspect(cluster, "a4")
        assert _delivered_hints(cluster) == 0

    simulate_with_tokens(scenario, settings_of(spares=1))


def regions(copies, _):
    """Write in one region, and let its outboxes fill the other.

    A take itself writes to every region, so its tombstone does not depend on an outbox.
    """

    async def scenario(cluster):
        await copies.fill(cluster)
        await cluster.until_none(lambda: unshipped(cluster) + unlevel(cluster), _COPIED_WITHIN_S)
        await copies.inspect(cluster, *cluster.region("b"))
        assert await _repaired_records(cluster) == 0

    simulate_with_tokens(scenario, settings_of(regions="ab"))


def region_rebuild(copies, _):
    """Lose all disks of a region at once, after the outboxes have drained."""

    async def scenario(cluster):
        await copies.fill(cluster)
        await cluster.until_none(lambda: unshipped(cluster), _COPIED_WITHIN_S)
        await _rebuild(cluster, *cluster.region("b"))
        await copies.inspect(cluster, *cluster.region("b"))

    simulate_with_tokens(scenario, settings_of(regions="ab"))


async def _fill_while_a3_is_down(copies, cluster):
    await cluster.lose("a3")
    await copies.fill(cluster)
    _assert_empty(cluster, "a3")
    await cluster.restart("a3")
    await cluster.until_none(lambda: hints(cluster) + unlevel(cluster), _COPIED_WITHIN_S)


@staying_behind
def hinted_handoff(copies, _):
    async def scenario(cluster):
        await _fill_while_a3_is_down(copies, cluster)
        await copies.inspect(cluster, "a3")
        assert _delivered_hints(cluster) > 0
        assert await _repaired_records(cluster) == 0

    simulate_with_tokens(scenario, settings_of())


def anti_entropy(copies, _):
    async def scenario(cluster):
        await _fill_while_a3_is_down(copies, cluster)
        await copies.inspect(cluster, "a3")
        assert _delivered_hints(cluster) == 0
        assert await _repaired_records(cluster) >= len(KINDS)

    simulate_with_tokens(scenario, settings_of(hints=NO_HINTS))


PATHS = [
    *(restore_like, restore_fresh, export_and_load, export_and_load_with_ids, recover),
    *(rebuild, rebalancing, regions, region_rebuild, hinted_handoff, anti_entropy),
]
