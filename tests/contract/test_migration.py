"""Opening a database of an earlier format changes only its number, and leaves every row usable."""

import asyncio
import shutil
from contextlib import asynccontextmanager, closing
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from kvnode.errors import CannotStart
from kvnode.model.codec import encode
from kvnode.model.record import Create, Record, Tombstone
from kvnode.storage.database import create_database, open_database
from kvnode.storage.identity import (
    DatabaseIdentity,
    begin_incarnation,
    decode_identity,
    read_format_version,
)
from kvnode.storage.keys import IDENTITY_KEY, record_key
from kvnode.storage.recovery.replacement import mark_corrupt
from kvnode.topology.formats import (
    OLDEST_FORMAT,
    OLDEST_SERVED_FORMAT,
    SEALING_FORMAT,
    SUPPORTED_FORMAT_MAX,
)
from kvnode.topology.ids import uuid7
from kvnode.topology.settings import ClusterSettings
from tests.contract.databases import put_sealed
from tests.native.building import needs_core
from tests.support.databases import database_in
from tests.support.erasure import ERASED, NOW_MS, Node
from tests.support.erasure_orders import ANN, document
from tests.support.mounts import fill, small_disk
from tests.support.old_rows import changes_to_format_7, rows_of_format_6
from tests.support.replicas import new_replica
from tests.support.torn import rows_in, write

OWN = DatabaseIdentity("00" * 16, "a1", 1)
OLD_FORMATS = range(OLDEST_FORMAT, OLDEST_SERVED_FORMAT)
_PLAIN = Create(b"plain", NOW_MS, 0, b"c" * 32)
#: Each record with the first format that can hold it.
_RECORDS = [
    (4, Record(_PLAIN)),
    (4, Record(replace(_PLAIN, expires_at_ms=ERASED.purge_at_ms))),
    (4, Record(_PLAIN, Tombstone(NOW_MS, ERASED.purge_at_ms))),
    (5, Record(replace(_PLAIN, content=bytes(3000)))),
    (5, Record(None, ERASED)),
    (6, document(ANN)),
]


async def create_old_database(directory, number):
    """Write a database of an earlier format. Returns its encoded records by id."""
    records, node = {}, Node()
    for position, (first_format, record) in enumerate(_RECORDS):
        if first_format <= number:
            document_id = uuid7(NOW_MS, bytes([position]) * 10)
            records[document_id] = encode(document_id, record)
            node.replica.merge_verified(document_id, records[document_id])
    await node.engine.wait_until_durable()
    identity = {IDENTITY_KEY: replace(OWN, incarnation=1, format_version=number).encode()}
    if number < SEALING_FORMAT:
        create_database(directory, rows_of_format_6(node.disk.values) | identity)
    else:
        create_database(directory, identity)
        rows = node.disk.values | changes_to_format_7(node.disk.values) | identity
        await asyncio.to_thread(put_sealed, directory, rows)
    return records


def stored_rows(directory):
    with closing(open_database(directory)) as database:
        return rows_in(database)


def stored_format(directory):
    return decode_identity(stored_rows(directory)[IDENTITY_KEY]).format_version


@asynccontextmanager
async def started(directory, log=None):
    """Open a database and load its replica, in the order in which a node does."""
    engine = await database_in(directory, OWN, log=log).open()
    try:
        durable = asyncio.Event()
        begin_incarnation(engine, OWN, bytes(8), durable.set)
        async with asyncio.timeout(20):
            await durable.wait()
        replica = new_replica(engine, Node().clock)
        assert replica.load_from_disk(), "the Merkle trees do not match the records"
        yield replica
    finally:
        await engine.close()


def check_records(replica, records):
    assert read_format_version(replica.sealing) == OLDEST_SERVED_FORMAT
    assert {each: replica.sealing.get(record_key(each)) for each in records} == records
    assert replica.records.count == len(records)
    with_subject = [each for each, encoded in records.items() if ANN in encoded]
    assert [*replica.records.subjects.candidates(ANN[:3], [])] == with_subject


@pytest.mark.parametrize("number", OLD_FORMATS)
async def test_every_record_opens_and_the_migration_runs_once(tmp_path, number):
    records, log = await create_old_database(directory := tmp_path / "a1", number), Mock()
    for _ in range(2):
        async with started(directory, log) as replica:
            check_records(replica, records)
        assert stored_format(directory) == OLDEST_SERVED_FORMAT
    log.info.assert_called_once_with("upgrade.finalized", format=8, source="this release")


@pytest.mark.parametrize("number", range(OLDEST_FORMAT, SEALING_FORMAT))
async def test_only_the_format_changes(tmp_path, number):
    await create_old_database(directory := tmp_path / "a1", number)
    before = stored_rows(directory)
    await (await database_in(directory, OWN).open()).close()
    migrated = replace(decode_identity(before[IDENTITY_KEY]), format_version=OLDEST_SERVED_FORMAT)
    assert stored_rows(directory) == before | {IDENTITY_KEY: migrated.encode()}


@pytest.mark.parametrize("number", OLD_FORMATS)
async def test_crash_before_the_migration_is_durable_repeats_it(tmp_path, number):
    records = await create_old_database(directory := tmp_path / "a1", number)
    engine = await database_in(directory, OWN).open()
    shutil.copytree(directory, crashed := tmp_path / "crashed")
    await engine.close()
    assert stored_format(crashed) == number
    async with started(crashed) as replica:
        check_records(replica, records)


@needs_core
@pytest.mark.parametrize("number", OLD_FORMATS)
async def test_node_starts_on_a_full_disk_and_migrates_once_there_is_space(tmp_path, number):
    with small_disk(tmp_path, 12 * 1024 * 1024):
        records = await create_old_database(directory := tmp_path / "a1", number)
        fill(tmp_path / "others")
        async with started(directory) as replica:
            assert replica.sealing.out_of_space
            check_records(replica, records)
            (tmp_path / "others").unlink()
            async with asyncio.timeout(20):
                await replica.sealing.wait_until_durable()
        assert stored_format(directory) == OLDEST_SERVED_FORMAT


async def test_write_that_a_power_cut_has_torn_does_not_prevent_the_migration(tmp_path):
    records = await create_old_database(directory := tmp_path / "a1", OLDEST_FORMAT)
    with closing(open_database(directory)) as database:
        for key in (b"\xff acknowledged", b"\xff torn"):
            write(database, {key: b"x" * 2000})
    log = max(directory.glob("*.log"))
    log.write_bytes(log.read_bytes().rstrip(b"\0")[:-1000].ljust(log.stat().st_size, b"\0"))
    async with started(directory) as replica:
        check_records(replica, records)
        assert [*map(replica.sealing.get, (b"\xff acknowledged", b"\xff torn"))] == [
            b"x" * 2000,
            None,
        ]


@pytest.mark.parametrize("other", [replace(OWN, node="a2"), replace(OWN, cluster_id="11" * 16)])
async def test_database_of_another_node_or_cluster_is_not_migrated(tmp_path, other):
    await create_old_database(directory := tmp_path / "a1", OLDEST_FORMAT)
    before = stored_rows(directory)
    with pytest.raises(CannotStart, match="right data directory"):
        await database_in(directory, other).open()
    assert stored_rows(directory) == before


@pytest.mark.parametrize("number", [OLDEST_FORMAT - 1, SUPPORTED_FORMAT_MAX + 1])
async def test_database_of_an_unknown_format_is_rejected_and_left_unchanged(tmp_path, number):
    rows = {IDENTITY_KEY: replace(OWN, format_version=number).encode()}
    create_database(directory := tmp_path / "a1", rows)
    with pytest.raises(CannotStart, match=f"has format version {number}"):
        await database_in(directory, OWN).open()
    assert stored_rows(directory) == rows


async def test_replacement_of_a_corrupt_database_has_the_served_format_despite_an_old_file(
    tmp_path,
):
    await create_old_database(directory := tmp_path / "a1", OLDEST_FORMAT)
    mark_corrupt(directory, "a test")
    settings = ClusterSettings(cluster_id=OWN.cluster_id, node=(), initial_format=OLDEST_FORMAT)
    await (await database_in(directory, DatabaseIdentity.new(settings, "a1")).open()).close()
    assert stored_format(directory) == OLDEST_SERVED_FORMAT
