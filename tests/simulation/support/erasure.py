"""Erases documents by id, and searches the disks for their traces."""

import hashlib

from msgspec.structs import replace

from docservice.consistency import Quorums
from docservice.operations.deletes import Deletion
from kvnode.model.codec import encode
from kvnode.model.record import Record
from kvnode.replica.hashtree import digest_of
from kvnode.store import ReadOptions
from kvnode.topology.settings import AntiEntropySettings, LifecycleSettings
from tests.simulation.checker.history import Kind
from tests.simulation.cluster import settings_of

DEADLINE_S = 24.0
LIFECYCLE = LifecycleSettings(erasure_deadline_s=DEADLINE_S, purge_bucket_s=1)


def erasing(nodes=3, regions="a", **lifecycle):
    """Return settings with a short erasure deadline."""
    return settings_of(
        nodes,
        partitions=4,
        regions=regions,
        antientropy=AntiEntropySettings(interval_s=4.0),
        lifecycle=replace(LIFECYCLE, **lifecycle),
    )


def keep_old_values(cluster):
    """Have every disk keep overwritten values, as LevelDB does until it compacts them."""
    for machine in cluster.nodes.values():
        machine.disk.old_values = {}


def traces(machines, created):
    """(node, key prefix) of each value with a document's content, checksum or fingerprint."""
    create = created.stored_document
    needles = [create.content, hashlib.sha256(create.content).digest()]
    needles += [create.fingerprint[:8]] * any(create.fingerprint)
    return _find(machines, needles)


def _find(machines, needles):
    return sorted(
        {
            (machine.name, key[:1].decode())
            for machine in machines
            for key, old in [*machine.disk.old_values.items(), *_as_lists(machine.disk.values)]
            if any(needle in value for value in old for needle in needles)
        }
    )


def digests(machines, created):
    """(node, key prefix) of each value with the Merkle digest that a document had while live."""
    encoded = encode(created.document_id, Record(created.stored_document))
    return _find(machines, [digest_of(created.document_id, encoded).to_bytes(8)])


def _as_lists(values):
    return [(key, [value]) for key, value in values.items()]


async def erasing_delete(cluster, via, document_id, **how):
    def call(documents, options, *rest):
        quorums = Quorums(ReadOptions(1, options.sloppy), options)
        return documents.delete(Deletion(document_id, quorums, *rest, erase=True))

    await cluster._request(call, Kind.DELETE, via, document_id, 2, **how)
