"""Everything that the core keeps between calls, checked against a model of the database.

    the record cache     database.cc; serves read_live, and ReadResponder's respond and prepare
    the id filter  id_filter.cc; lets merge_plain store a create without a lookup
    in-memory tables     readonly.h; hold the log's rows while the database is open read-only
    read buffers         database.cc and reads.cc; still hold the last value that was read
    write batches        database.cc and writer.cc; are reused for the next write
    LevelDB's caches     of blocks and of open tables

A new cache needs an operation here that fills it, and a check that reads through it.
"""

import os
import select
from collections import Counter
from contextlib import closing
from hashlib import sha256
from pathlib import Path
from random import Random

import pytest

from docservice.http.wire.bodies import document_json
from kvnode.model.attributes import client_attributes_json
from kvnode.model.codec import encode
from kvnode.model.record import NEVER_EXPIRES_MS, Create, Record, Tombstone
from kvnode.native import core
from kvnode.storage.keys import RECORD_PREFIX, record_key
from kvnode.storage.sealing.key_file import KeyFile, KeyFileVersion
from kvnode.storage.sealing.page_files import open_key_files
from kvnode.storage.sealing.values import is_sealed, seal
from kvnode.topology.ids import id_from_idempotency_key, partition_of, uuid7
from tests.native.building import needs_core
from tests.support.peers import PATIENCE_S
from tests.support.torn import memory_directory, rows_in

pytestmark = needs_core

REGION, KEPT_MS, PARTITIONS, MASK, NOW_MS = b"no", 3_600_000, 4, bytes(16), 5000
TOMBSTONE = Tombstone(2000, 9000)
STEPS = 400
#: These rows prolong a write, so that reads happen while it is in flight.
FILLER = {b"x%d" % number: b"" for number in range(1000)}


class Model:
    """A database with all of the core's readers and writers, and the records it must hold."""

    def __init__(self, directory, random):
        self.directory, self.random = directory, random
        self.records, self.ids = {}, []
        #: How often each case that the test relies on has occurred.
        self.cases = Counter()
        self.written = os.eventfd(0)
        self.writer = core.Writer(self.written)
        self.responder = core.ReadResponder(
            b"key", REGION, KEPT_MS, PARTITIONS, client_attributes_json, *[""] * 4
        )
        self.id_filter = core.IdFilter(0)
        self.key_files = open_key_files(Path(directory))
        self.spares = KeyFile(self.key_files, KeyFileVersion(bytes(8))).generate(4 * STEPS)
        self.open()

    def use_key_files(self):
        self.database.use_key_files(*(file.descriptor for file in self.key_files))

    def open(self):
        self.database = core.DB(self.directory, create_if_missing=True, lru_cache_size=1 << 16)
        self.use_key_files()
        self.batch = self.database.write_batch()
        self.id_filter = core.IdFilter(self.id_filter.newest_ms, generation_ids=4, filter_ids=4)
        for document_id in self.records:
            self.id_filter.add_stored(document_id)
        self.id_filter.complete = True

    def close(self):
        self.writer.close()
        self.database.close()
        os.close(self.written)
        for file in self.key_files:
            file.close()

    # Random input

    def new_id(self):
        name = str(len(self.ids))
        minted = uuid7(1 + len(self.ids), self.random.randbytes(10))
        self.ids.append(self.random.choice([minted, id_from_idempotency_key(MASK, "", name)]))
        return self.ids[-1]

    def some_ids(self):
        """Mostly recent ids, so that a document is read, changed and read again."""
        pool = self.ids if self.random.random() < 0.3 else self.ids[-5:]
        chosen = self.random.sample(pool, min(len(pool), 3))
        return [*chosen, self.new_id()] if not pool or self.random.random() < 0.3 else chosen

    def new_create(self):
        content = self.random.randbytes(self.random.randrange(1, 300)).hex().encode()
        return Create(content, 1000, NEVER_EXPIRES_MS, sha256(content).digest())

    def some_changes(self):
        """Return new records by id: live documents, tombstones, and None to remove the row."""
        return {
            document_id: self.random.choice(
                [Record(self.new_create())] * 2 + [Record(tombstone=TOMBSTONE), None]
            )
            for document_id in self.some_ids()
        }

    # Writes

    def apply(self, changes):
        """Change the model, and return the same changes as rows."""
        for document_id, record in changes.items():
            if record is None:
                self.cases["removed a row"] += self.records.pop(document_id, None) is not None
            else:
                if document_id not in self.records:
                    self.id_filter.add(document_id)
                self.records[document_id] = record
        return {
            record_key(document_id): None if record is None else encode(document_id, record)
            for document_id, record in changes.items()
        }

    def seal_some(self, rows):
        return rows | {
            key: seal(key, value, self.spares.pop())
            for key, value in rows.items()
            if value and self.random.random() < 0.7
        }

    def plaintext(self, key, stored):
        return self.database.unseal(key, stored) if stored and is_sealed(key, stored) else stored

    def write_rows(self, rows):
        for key, value in self.seal_some(rows).items():
            self.batch.delete(key) if value is None else self.batch.put(key, value)
        self.batch.write()

    def write_with_a_batch(self):
        changes = self.some_changes()
        self.write_rows(self.apply(changes))
        self.check(changes)

    def write_with_the_thread(self):
        """A read during the write may return either version, and must not cache the old one."""
        changes = self.some_changes()
        allowed = {document_id: [self.live(document_id)] for document_id in changes}
        rows = self.apply(changes)
        self.writer.write(self.database, FILLER | self.seal_some(rows), False)
        for _ in range(200):
            for document_id, before in allowed.items():
                assert self.read_live(document_id) in (*before, self.live(document_id))
            if select.select([self.written], [], [], 0)[0]:
                break
        assert select.select([self.written], [], [], PATIENCE_S)[0]
        os.eventfd_read(self.written)
        assert self.writer.result() is None
        self.check(changes)

    def merge_creates(self):
        """A replayed create must not replace a stored record, which may be its own tombstone."""
        creates = {document_id: Record(self.new_create()) for document_id in self.some_ids()}
        pairs = [(name, encode(name, record)) for name, record in creates.items()]
        closed = self.random.randrange(2 * PARTITIONS)
        admission = PARTITIONS, lambda partition: partition != closed, -1, self.id_filter, False
        declined, rows, *_ = core.merge_plain(pairs, *admission, None, 1, 0, int)
        for at, (document_id, record) in enumerate(creates.items()):
            if at in declined:
                self.cases["declined a create"] += document_id in self.records
            else:
                assert document_id not in self.records
                assert partition_of(document_id, PARTITIONS) != closed
                self.records[document_id] = record
                self.cases["merged a create"] += 1
        self.write_rows(rows)
        self.check(creates)

    # Maintenance

    def compact(self):
        self.database.compact_range(start=b"", stop=b"\xff")
        self.check(self.ids)

    def restart(self):
        """Open the database read-only first, as a node with a full disk does."""
        self.database.close()
        self.database = core.DB(self.directory, read_only=True)
        self.use_key_files()
        self.check(self.ids)
        # A write that fails must not show in any cache.
        rejected = self.database.write_batch()
        for document_id in self.ids:
            rejected.put(record_key(document_id), encode(document_id, Record(self.new_create())))
        with pytest.raises(core.Error):
            rejected.write()
        self.check(self.ids)
        self.database.close()
        self.open()

    # Reads

    def live(self, document_id):
        record = self.records.get(document_id)
        return record.create if record is not None and record.tombstone is None else None

    def read_live(self, document_id):
        terms = Create, REGION, KEPT_MS, PARTITIONS, self.database, MASK, NOW_MS
        found = core.read_live(*terms, (document_id, b"", b""))
        return found and found[1]

    def read(self):
        self.check(self.some_ids())

    def check(self, ids):
        """Compare the database's own rows, and then every reader, with the model."""
        rows = {record_key(name): encode(name, record) for name, record in self.records.items()}
        stored = rows_in(self.database, RECORD_PREFIX)
        assert {key: self.plaintext(key, value) for key, value in stored.items()} == rows
        for document_id in ids:
            key, create = record_key(document_id), self.live(document_id)
            body = create and document_json(document_id, create)
            wanted = self.database, MASK, NOW_MS, document_id, None
            assert self.database.get(key) == stored.get(key)
            assert not (key in rows and self.id_filter.surely_absent(document_id))
            # The second read of a record caches it, and the third finds it in the cache.
            for _ in range(self.random.randrange(1, 4)):
                assert self.read_live(document_id) == create
                response = self.responder.respond(*wanted, b"")
                assert (response and response[1][-response[2] :]) == body
                prepared = self.responder.prepare(*wanted)
                assert (prepared and prepared[-1]) == body


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_no_cache_of_the_core_disagrees_with_the_database(seed):
    random = Random(seed)
    with memory_directory() as directory, closing(Model(directory, random)) as model:
        weights = {
            model.read: 20,
            model.write_with_a_batch: 30,
            model.write_with_the_thread: 20,
            model.merge_creates: 20,
            model.compact: 1,
            model.restart: 1,
        }
        for step in random.choices([*weights], [*weights.values()], k=STEPS):
            step()
        model.restart()
        for case in ("removed a row", "merged a create", "declined a create"):
            assert model.cases[case] >= 10, case
