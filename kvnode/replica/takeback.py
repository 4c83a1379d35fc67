"""Takes back databases that were set aside only because a power cut left a write unfinished.

Version 0.1.0 took that for damage, and its nodes went on with empty databases. Where all owners of
a document did so, it exists only in the directories that were set aside.

Rules
-----
1. What such a database holds is merged into the one in use, as a replica merges what peers send. So
   this can be interrupted at any moment, and done again.
2. No file that was set aside is changed. LevelDB opens a copy of them, in which tables are links.
3. If other nodes have purged since, a document that only the old database has may have been one of
   those. It goes into quarantine until its owners were asked. A deletion there is kept although its
   bucket is purged, because nobody else may know of it.
4. The new database was not trusted because it was empty. Now it is, unless the old one was not, or
   other nodes have purged since, or owners or the state of the node's region have changed, or the
   node no longer owns the partition (``kvnode.services.layout.transfer``, rule 5).
5. Other regions may lack what comes back, so each is owed a comparison of all partitions.
"""

import asyncio
import os
import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from kvnode.codec import verify
from kvnode.errors import CannotStart, CorruptRecord, StoreError, UnsupportedFormat
from kvnode.ports import Clock
from kvnode.replica.cluster_state import restore_layouts
from kvnode.replica.hints import Hints, decode_hint
from kvnode.replica.lifecycle import PurgeState, decode_purge_state
from kvnode.replica.replica import Replica
from kvnode.storage.commit import Engine
from kvnode.storage.database import text_of
from kvnode.storage.disk import sync_directory
from kvnode.storage.identity import Identity, decode_identity
from kvnode.storage.keys import (
    ACCESS_PREFIX,
    HINT_PREFIX,
    IDENTITY_KEY,
    INCARNATION_PREFIX,
    OWN_INCARNATION_PREFIX,
    PENDING_REPAIR_PREFIX,
    QUARANTINE_PREFIX,
    REGION_STATE_PREFIX,
    REPLACED_KEY,
    VOTE_PREFIX,
    document_id_of,
    hint_target_of,
    partition_range,
    purge_key,
    region_state_key,
    scan_prefix,
    scan_range,
)
from kvnode.storage.leveldb import LevelDBEngine
from kvnode.storage.recovery.powercut import inspect_files, truncate_torn
from kvnode.storage.recovery.replacement import ASIDE_PREFIX, TAKEN_NAME, TAKING_NAME
from kvnode.system import SystemClock
from kvnode.topology.rings import rings_of
from kvnode.topology.settings import ClusterSettings, NodeSettings

#: Which of two rows stays, the new one or the old one. An earlier vote holds, and what operators
#: say begins with a number that grows.
_CHOICES: Final[Mapping[bytes, Callable[[bytes, bytes], bytes]]] = {
    VOTE_PREFIX: lambda _, old: old,
    ACCESS_PREFIX: max,
    REGION_STATE_PREFIX: max,
    **dict.fromkeys(
        (QUARANTINE_PREFIX, PENDING_REPAIR_PREFIX, OWN_INCARNATION_PREFIX, INCARNATION_PREFIX),
        lambda new, _: new,
    ),
}


def find(directory: Path, *, synced: bool) -> Sequence[Path]:
    """Return the databases of a node that can be taken back, the oldest first. Raises OSError."""
    found = []
    for aside in sorted(directory.glob(f"{ASIDE_PREFIX}*")):
        if (aside / "CURRENT").is_file() and not (aside / TAKEN_NAME).exists():
            seen = inspect_files(aside, synced=synced)
            if seen.damage is None and seen.cuts:
                found.append(aside)
    return found


def take_back(directory: Path, settings: ClusterSettings, own: NodeSettings) -> None:
    """Take back all databases that can be, while the node is stopped. Raises CannotStart."""
    synced, copy = settings.storage.fsync == "always", directory / TAKING_NAME
    try:
        for aside in reversed(find(directory, synced=synced)):
            shutil.rmtree(copy, ignore_errors=True)
            needed_bytes = sum(path.stat().st_size for path in aside.iterdir())
            if shutil.disk_usage(directory).free < needed_bytes:
                raise CannotStart(
                    f"to take back {aside}, its disk needs {needed_bytes >> 20:,} MiB of free space"
                )
            ignored = shutil.ignore_patterns("LOCK", "LOG*")
            shutil.copytree(aside, copy, copy_function=_copy, ignore=ignored)
            truncate_torn(copy, synced=synced)
            asyncio.run(_merge_files(copy, directory, settings, own))
            (aside / TAKEN_NAME).touch()
            sync_directory(aside)
    except (OSError, CorruptRecord) as error:
        raise CannotStart(f"cannot take back the database in {directory}: {error}") from error
    finally:
        shutil.rmtree(copy, ignore_errors=True)


def _copy(source: str, target: str) -> None:
    if source.endswith((".ldb", ".sst")):
        # Not every file system has links.
        with suppress(OSError):
            os.link(source, target)
            return
    shutil.copyfile(source, target)


async def _merge_files(
    old: Path, directory: Path, settings: ClusterSettings, own: NodeSettings
) -> None:
    loop, merging = asyncio.get_running_loop(), asyncio.current_task()
    failures: list[BaseException] = []

    def fail(error: BaseException) -> None:
        failures.append(error)
        assert merging is not None
        merging.cancel()

    async with AsyncExitStack() as opened:
        engines = []
        for files in (directory, old):
            engines.append(LevelDBEngine(files, loop, fsync="always", failed=fail))
            opened.push_async_callback(engines[-1].close)
        new, before = engines
        try:
            await merge_databases(before, new, settings, own, SystemClock())
        except asyncio.CancelledError as error:
            raise CannotStart(f"cannot write {directory}: {text_of(failures[0])}") from error


async def merge_databases(
    old: Engine, new: Engine, settings: ClusterSettings, own: NodeSettings, clock: Clock
) -> None:
    """Merge a node's old database into the new one, durably. Raises CannotStart, CorruptRecord."""
    known, identity = (decode_identity(engine.get(IDENTITY_KEY)) for engine in (old, new))
    for one in (known, identity):
        one.check(Identity(settings.cluster_id, own.id, settings.replication.partitions))
    rings = rings_of(settings)
    restore_layouts(old, rings)
    versions = rings.versions
    restore_layouts(new, rings)
    state_key = region_state_key(own.region)
    changed = rings.versions != versions or new.get(state_key) != old.get(state_key)
    regions = rings.other_regions(own.node_id)
    replica = Replica(new, clock, settings, lambda _: True, region=own.region, regions=regions)
    # Otherwise the old database's version 2 records would be rejected.
    replica.format.raise_to(known.format)
    if not replica.restore():
        await replica.rebuild_trees()
    is_empty, owned = new.get(REPLACED_KEY) is not None, rings.partitions_of(own.node_id)
    states = []
    for partition in range(rings.partitions):
        since = replica.lifecycle.purge_state(partition)
        before = decode_purge_state(old.get(purge_key(partition)) or PurgeState().encode())
        purged = await _merge_records(old, new, replica, partition, before)
        doubted = (since.fenced or is_empty) and (before.fenced or purged or changed)
        state = since.advance(before.purged_up_to, before.newest_deleted_ms)
        fenced = doubted or partition not in owned
        states.append(replace(state.promise(before.promised), fenced=fenced))
    _merge_rows(old, new, replica.hints)
    # What says that the new database was empty goes in one batch with what is trusted instead.
    new.delete(REPLACED_KEY)
    for partition, state in enumerate(states):
        replica.set_purge_state(partition, state)
    for layout in rings.layouts.values():
        if layout.epoch > 1:
            replica.put_layout(layout)
    replica.outbox.restore(is_new=False, gone=replica.region_states.gone)
    replica.outbox.schedule_full_repair()
    incarnation = max(known.incarnation, identity.incarnation)
    identity = replace(identity, incarnation=incarnation, format=replica.format.number)
    new.put(IDENTITY_KEY, identity.encode())
    await replica.durable()


async def _merge_records(
    old: Engine, new: Engine, replica: Replica, partition: int, before: PurgeState
) -> bool:
    """Merge the records of a partition. Returns whether others have purged since (rule 3)."""
    since = replica.lifecycle.purge_state(partition)
    # An untrusted replica may have learned of a purge that it never promised.
    purged = since.purged_up_to > (0 if before.fenced else before.promised)
    if purged:
        # This is for the merges alone, and not stored.
        kept = PurgeState(0, since.promised, since.newest_deleted_ms)
        replica.lifecycle.set_purge_state(partition, kept)
        replica.fenced[partition] = False
    for key, encoded in scan_range(old, *partition_range(partition, len(replica.fenced))):
        document_id = document_id_of(key)
        try:
            verify(document_id, encoded)
            while new.full():
                await replica.durable()
            replica.merge_verified(document_id, encoded, vouched=not purged)
        except UnsupportedFormat as error:
            raise CannotStart(f"the old database can't be taken back: a {error}") from error
        except StoreError:
            # The record is damaged, or in quarantine by now.
            continue
    return purged


def _merge_rows(old: Engine, new: Engine, hints: Hints) -> None:
    for key, row in scan_prefix(old, HINT_PREFIX):
        if new.latest(key) is None:
            new.put(key, row)
        else:
            hint = hint_target_of(key), document_id_of(key), decode_hint(row)[1]
            # A damaged one says nothing.
            with suppress(StoreError):
                hints.hold(*hint, lambda _: None, capped=False)
    for prefix, chosen in _CHOICES.items():
        for key, row in scan_prefix(old, prefix):
            new.put(key, chosen(new.latest(key) or row, row))
