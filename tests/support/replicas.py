"""Builds a replica over any engine, with defaults for whatever a test does not specify."""

import asyncio
from random import Random
from types import SimpleNamespace

from kvnode.clocks.guard import ClockGuard
from kvnode.replica.erasure_marks import ErasureMarks
from kvnode.replica.replica import Replica
from kvnode.state.node_state import NodeState
from kvnode.storage.keys import idempotency_vote_key, idempotency_vote_time_key
from kvnode.topology.settings import (
    ClusterSettings,
    HintSettings,
    LifecycleSettings,
    RegionSettings,
    ReplicationSettings,
)
from tests.support.memory import MemoryDisk, MemoryEngine


def new_replica(
    engine,
    clock,
    *,
    hints=None,
    owned=lambda _: True,
    partitions=1,
    lifecycle=None,
    region="",
    regions=(),
):
    """A replica, put together as in ``kvnode.node``. Its node's state is already loaded."""
    settings = ClusterSettings(
        cluster_id="0" * 32,
        replication=ReplicationSettings(partitions=partitions),
        hints=hints or HintSettings(),
        lifecycle=lifecycle or LifecycleSettings(),
        regions=RegionSettings(outbox_bytes_max=0),
        node=(),
    )
    guard = ClockGuard(clock, settings.lifecycle)
    node_state = NodeState(engine, guard, region=region, regions=regions)
    node_state.load_from_disk()
    if not guard.is_proven:
        guard.accept_current_time()
    return Replica(engine, guard, seeded_entropy(), settings, node_state, owned, regions=regions)


def seeded_entropy():
    return SimpleNamespace(random_bytes=Random(0).randbytes)


def node_state_of(replica):
    """Return the ``NodeState`` that a replica was built with."""
    return replica._node_state


def memory_engine(loop=None, disk=None, *, commit_s=0.0001):
    """An engine in memory, on the running loop if none is given."""
    return MemoryEngine(
        disk or MemoryDisk(),
        loop or asyncio.get_running_loop(),
        commit_latency_s=lambda: commit_s,
        failed=disk_failed,
    )


def disk_failed(error):
    """Fail the test. This is the failure callback of an engine whose disk must not fail."""
    raise AssertionError("the disk does not fail in this test") from error


def erasure_marks_of(engine):
    """Return a ``ErasureMarks`` for testing a replica part that marks the data it drops."""
    return ErasureMarks(engine, SimpleNamespace(now_ms=int), partitions=1, deadline_s=1.0)


def format5_vote_rows(document_id, fingerprint=bytes(range(16)), counted_ms=None):
    """The rows that an election of cluster format 5 has left on a disk."""
    rows = {idempotency_vote_key(document_id): fingerprint}
    if counted_ms is not None:
        rows[idempotency_vote_time_key(document_id)] = counted_ms.to_bytes(8, "big")
    return rows
