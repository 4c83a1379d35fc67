"""Nodes that run on LevelDB, with real files, in the simulation.

The engine is production code, unmodified. It is opened by the code that ``python -m kvnode`` uses.

Rules
-----
1. The simulated loop writes a batch when the latency of the disk has passed. The engine's own
   threads get no work, because they are not repeatable.
2. LevelDB's threads still compact when they like. That changes its files, but not what they hold.
   So no random number that matters may be drawn after one that depends on the number of files.
3. The disk keeps each committed row in plaintext and as it is stored. LevelDB must return the
   stored form right after the commit, and every start must find exactly that.
4. A killed process leaves its files as they are. A power cut tears the end of the log, or the
   tables of a machine that was starting.
5. Occasionally the disk fills up. Then a part of a batch gets into the log, and the engine must
   make room, open the database again, and repeat the batch.
6. The engine reads real key files. Its writes also go to ``key_files``, which checks them, and
   decides what a crash or a fault leaves. That is then copied to the real files.
7. The engine gets LevelDB's own error for a read that fails. The checks of the disk bypass that.
   A start gets EIO when it reads one of the other files, which it checks before LevelDB opens them.
"""

import errno
import os
import shutil
import tempfile
from concurrent.futures import Executor, Future
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random
from unittest.mock import patch

from kvnode.errors import Damage, DatabaseCorrupt
from kvnode.native import leveldb
from kvnode.storage.database import create_database, open_database
from kvnode.storage.directory import DatabaseDirectory
from kvnode.storage.identity import decode_identity, decode_replaced_database_marker
from kvnode.storage.keys import IDENTITY_KEY, REPLACED_DATABASE_MARKER_KEY
from kvnode.storage.leveldb import LevelDBEngine
from kvnode.storage.places import SetAside
from kvnode.storage.recovery.mapped import FATAL_SIGNAL_FILE_NAME
from kvnode.storage.sealing.page_files import KEY_FILE_NAMES, open_key_files
from tests.simulation import cluster
from tests.simulation.disk import SimDisk
from tests.simulation.machine import NodeMachine
from tests.simulation.read_errors import START_FILES
from tests.support.memory import KeyFileQueue, MemoryEngine
from tests.support.torn import (
    PADDING_KEY,
    PAGE_BYTES,
    changed,
    end_of,
    files_of,
    found_at_start,
    interrupted,
    memory_directory,
    put_files,
    rows_in,
    torn,
    write,
)

#: What LevelDB adds to the padding in its log.
_HEADERS_BYTES = 40
#: How far the last byte of a key is before its value in a table: LevelDB adds a number to each key.
_LAST_OF_KEY_BYTES = 9


class LevelDBDisk(SimDisk):
    """The disk of one node, with its database in a directory."""

    def __init__(self, directory, name, on_commit):
        super().__init__(name, on_commit)
        self.directory = directory
        #: Returns whether reads fail for one of the START_FILES.
        self.fails_to_read_file = lambda _: False
        #: How often a write found no space.
        self.full_count = 0
        #: The engine whose last write found no space, and that batch.
        self._overflowed = None, None
        #: Durable data that was missing at a start.
        self.losses = []
        #: Whether a start must put the database aside.
        self.is_damaged = False
        #: The log, and how much of it was synced; None: all.
        self._synced = None

    def opened(self, engine):
        """Check that a start has found all that was durable (rule 3)."""
        self.engine, self._synced = engine, None
        found = rows_in(engine._database.real)
        found.pop(PADDING_KEY, None)
        if self.is_damaged and REPLACED_DATABASE_MARKER_KEY not in found:
            # The node is about to notice.
            return
        if found != (rows := self._stored_rows()):
            if not self.is_damaged:
                self.losses.append(f"a start of {self.name} finds {_changes(rows, found)}")
            super().replace(found)
        self.is_damaged = False

    def _stored_rows(self):
        return {key: self.stored(key) for key in (*self.values, *self.ring_rows)}

    def starting(self):
        """Return a context in which some of the START_FILES cannot be read (rule 7)."""
        self.close()
        failing, original = [*filter(self.fails_to_read_file, START_FILES)], Path.open

        def open_file(path, mode="r", *arguments, **options):
            if "r" in mode and path.parent == self.directory and any(map(path.match, failing)):
                raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
            return original(path, mode, *arguments, **options)

        return patch.object(Path, "open", open_file)

    def open_key_files(self):
        return list(
            map(_MirroredFile, open_key_files(self.directory), self.key_files.copies, strict=True)
        )

    def key_files_changed(self):
        """Copy ``key_files`` to the real files, in place. An empty one is removed."""
        for name, content in zip(KEY_FILE_NAMES, self.key_files.image(), strict=True):
            path = self.directory / name
            if content:
                path.touch()
                with path.open("r+b") as opened:
                    opened.write(content)
                    opened.truncate()
            else:
                path.unlink(missing_ok=True)

    def close(self):
        """Release the files, as a process exit does. LevelDB writes nothing at that point."""
        if self.engine is not None and not self.engine._database.closed:
            # After the simulation, its closed loop cannot cancel a check that is still waiting.
            checks = self.engine._unreadable_tables.checks
            if any(check.get_loop().is_closed() for check in checks.values()):
                checks.clear()
            self.engine._close_files()
        self.engine = self.key_file_work = None

    def set_aside_key_files(self):
        return [
            [
                path.read_bytes() if path.exists() else b""
                for path in map(old.joinpath, KEY_FILE_NAMES)
            ]
            for old in SetAside.DAMAGED.find(self.directory)
        ]

    def all_bytes(self):
        self.close()
        return {path: path.read_bytes() for path in self.directory.rglob("*") if path.is_file()}

    def release_ballast(self):
        """Free some space, as ``DiskGuard`` does by deleting the ballast."""

    # Commits ------------------------------------------------------------------------------

    def write(self, write_batch, *, sync):
        """Write the batch that the engine has in flight. Raises IOError."""
        changes, stored = self.engine.batch_in_flight, self.engine.stored_batch_in_flight
        (engine, first_attempt), self._overflowed = self._overflowed, (None, None)
        if engine is self.engine and first_attempt != stored:
            # No row would name the keys of the first attempt, whose bytes are in the log.
            self.losses.append(f"I49: {self.name} seals a batch again, and abandons its first keys")
        if self.failing is not False:
            if not sync and self._synced is None:
                self._synced = self._end_of_log()
            write_batch()
            if sync:
                self._synced = None
            self._commit(changes, stored)
            if any(self.engine._database.real.get(key) != value for key, value in stored.items()):
                self.losses.append(f"LevelDB on {self.name} does not return what was written")
        if self.failing is not None:
            raise self._error(errno.EIO)

    def overflow(self, write_batch, chance):
        """Write as much of a batch as there is space for. Raises IOError."""
        self.full_count += 1
        self._overflowed = self.engine, dict(self.engine.stored_batch_in_flight)
        log, before_bytes = self._end_of_log()
        write_batch()
        _, after_bytes = self._end_of_log()
        # A log that is appended to after an overflow is corrupt, and its end can't be found.
        if before_bytes < after_bytes:
            os.truncate(self.directory / log, chance.randrange(before_bytes, after_bytes))
        # The engine must open the database again, which moves all that is in the log to a table.
        self._synced = None
        raise self._error(errno.ENOSPC)

    def _error(self, number):
        log, _ = self._end_of_log()
        return leveldb.IOError(f"IO error: {self.directory / log}: {os.strerror(number)}".encode())

    def _end_of_log(self):
        log = max(self.directory.glob("*.log"))
        return log.name, end_of(log.read_bytes())

    # Faults -------------------------------------------------------------------------------

    def lose_power(self, under_way, chance, *, begun):
        """Tear the files, and open a copy of them to learn what the next start will find."""
        self.stop_key_file_work(chance)
        self.key_files.lose_power(chance)
        # A batch that waits for its keys has not reached the log.
        stored = self.engine.stored_batch_in_flight if under_way else {}
        left = self._torn(stored, Random(chance.random()), begun=begun)
        put_files(self.directory, left)
        self.key_files_changed()
        found = found_at_start(left, decode_identity(self.values[IDENTITY_KEY]))
        found.pop(PADDING_KEY, None)
        before = self._stored_rows()
        if found == before:
            return None
        if found == changed(before, stored):
            self._commit(under_way, stored)
            return None
        super().replace(found)
        if REPLACED_DATABASE_MARKER_KEY in found:
            return decode_replaced_database_marker(found[REPLACED_DATABASE_MARKER_KEY]).reason
        return f"the next start finds {_changes(before, found)}"

    def _torn(self, under_way, chance, *, begun):
        """End the process, and return the parts of its files that have reached the disk."""
        if under_way:
            database = self.engine._database
            self._pad(database, under_way, chance)
            if self._synced is None:
                self._synced = self._end_of_log()
            write(database, under_way, sync=False)
        self.close()
        files = files_of(self.directory)
        if self._synced is None:
            # Damage is found by the next start.
            with suppress(DatabaseCorrupt):
                open_database(self.directory).close()
            return interrupted(files, files_of(self.directory), chance)
        (log, size_bytes), self._synced = self._synced, None
        synced = files[log][:size_bytes]
        files[log] = torn(synced, files[log], chance, synced, begun=begun)
        return files

    def _pad(self, database, under_way, chance):
        """Pad the log so that the next batch crosses a page boundary.

        Otherwise few batches tear.
        """
        _, end_bytes = self._end_of_log()
        batch_bytes = sum(len(key) + len(value or b"") for key, value in under_way.items())
        room_bytes = -end_bytes % PAGE_BYTES - _HEADERS_BYTES - chance.randint(0, batch_bytes)
        if room_bytes > 0 and self._synced is None:
            write(database, {PADDING_KEY: bytes(room_bytes)}, sync=True)

    def replace(self, values):
        self.close()
        shutil.rmtree(self.directory, ignore_errors=True)
        super().replace(values)
        create_database(self.directory, self._stored_rows())
        self.key_files_changed()

    def lose(self, key):
        super().lose(key)
        self._overwrite(key, None)

    def flip(self, key, position):
        """See ``SimDisk``. The checksums of LevelDB are computed after that, so they are right."""
        super().flip(key, position)
        self._overwrite(key, self.stored(key))

    def damage(self, key):
        """Invert a bit of a key in the tables, so that LevelDB's index leads to another key.

        The database must have been opened since the key was written. Reading that key, or any other
        key of the same block, then fails.
        """
        self.is_damaged = True
        value = self.stored(key)
        for table in self.directory.glob("*.ldb"):
            content = table.read_bytes()
            place = content.find(value) - _LAST_OF_KEY_BYTES
            if place >= 0:
                # In place, because LevelDB has mapped the file into memory.
                with table.open("r+b") as opened:
                    opened.seek(place)
                    opened.write(bytes([content[place] ^ 1]))

    def _overwrite(self, key, value):
        if self.engine is not None and not self.engine._database.closed:
            write(self.engine._database, {key: value}, sync=True)
        else:
            with closing(open_database(self.directory)) as database:
                write(database, {key: value}, sync=True)


class _MirroredFile:
    """A real key file, whose changes are made in a ``MemoryPageFile`` first (rule 6)."""

    def __init__(self, real, mirror):
        self._real, self._mirror = real, mirror

    def __getattr__(self, name):
        return getattr(self._real, name)

    def read(self, offset, size):
        self._mirror.check_readable(offset)
        return self._real.read(offset, size)

    def write(self, offset, page):
        self._mirror.write(offset, page)
        self._real.write(offset, page)

    def sync(self):
        self._mirror.sync()
        self._real.sync()

    def truncate(self, size):
        self._mirror.truncate(size)
        self._real.truncate(size)


class _FailingDatabase:
    """An open database whose reads fail while its disk says so (rule 7)."""

    def __init__(self, real, disk):
        self.real, self._disk = real, disk

    def __getattr__(self, name):
        return getattr(self.real, name)

    def check_readable(self, key):
        if self._disk.fails_to_read(key):
            table = self._disk.directory / "000001.ldb"
            raise leveldb.IOError(f"IO error: {table}: {os.strerror(errno.EIO)}".encode())

    def get(self, key, **options):
        self.check_readable(key)
        return self.real.get(key, **options)

    def raw_iterator(self, **options):
        return _FailingIterator(self.real.raw_iterator(**options), self)

    def unseal(self, key, stored):
        """Leave it to Python, whose reads of the key files can be made to fail."""


class _FailingIterator:
    def __init__(self, real, database):
        self._real, self._database = real, database

    def __getattr__(self, name):
        return getattr(self._real, name)

    def seek(self, key):
        self._real.seek(key)
        self._database.check_readable(key)

    def next(self):
        self._real.next()
        if self._real.valid():
            self._database.check_readable(self._real.key())


class LevelDBMachine(NodeMachine):
    """A machine whose node runs on LevelDB."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._fullness = self.loop.stream(f"full disk/{self.name}")

    def database_files(self, log):
        return _Directory(self, log)

    @property
    def under_way(self):
        return {} if self.engine is None or self.process.dead else self.engine.batch_in_flight

    def write(self, write_batch, *, sync):
        """Write the batch that the engine has in flight, or a part of it. Raises IOError."""
        # The first overflow is resolved by deleting the ballast.
        is_first = self.full_one_in is not None and not self.engine._has_retried_on_full_disk
        if is_first and self._fullness.randrange(self.full_one_in) == 0:
            self.mounted.overflow(write_batch, self._fullness)
        self.mounted.write(write_batch, sync=sync)


class _Directory(DatabaseDirectory):
    """The production code for a node's files, with an engine whose threads get no work."""

    def __init__(self, machine, log):
        self._machine, disk = machine, machine.mounted
        super().__init__(disk.directory, machine.settings.storage, disk, machine.clock, log)

    def mark_corrupt(self, reason, damage=Damage.OTHER):
        # A node that had loaded the files has met a corrupt row, so no loss is unexplained.
        self._disk.is_damaged |= self._disk.engine is not None
        super().mark_corrupt(reason, damage)

    def recover(self, identity):
        machine = self._machine
        replaced_count = len(machine.events("database.replaced"))
        super().recover(identity)
        for replaced in machine.events("database.replaced")[replaced_count:]:
            self._disk.is_damaged |= machine.on_next_start is not None
            machine.note_put_aside(replaced.fields["reason"])

    def open_engine(self, *arguments):
        machine, engine = self._machine, super().open_engine(*arguments)
        engine._writer = _Writer(machine, engine)
        engine._compaction_executor = _AtOnce()
        queue = KeyFileQueue(engine, self._disk, machine.loop, machine._key_latency_s)
        engine.run_key_file_io = engine._strays._run = queue.run
        self._disk.opened(engine)
        return engine


def _clear_fault_file(directory):
    (directory / FATAL_SIGNAL_FILE_NAME).write_bytes(b"")


class _Writer:
    """Replaces the engine's writer, which has a thread (rule 1)."""

    def __init__(self, machine, engine):
        self._machine = machine
        self._engine = engine
        self.close = engine._writer.close

    def write(self, database, changes, sync):
        """Write a batch later."""
        write_batch = partial(write, database, changes, sync=sync)
        self._machine.loop.call_later(self._machine._latency_s(), self._write, write_batch, sync)

    def _write(self, write_batch, sync):
        try:
            self._machine.write(write_batch, sync=sync)
        except Exception as error:  # noqa: BLE001 - the engine judges it
            self._engine.on_commit_finished(error)
        else:
            self._engine.on_commit_finished(None)


class _AtOnce(Executor):
    """Compacts synchronously, because the duration is not observable in virtual time."""

    def submit(self, call, /, *arguments, **more):
        done = Future()
        done.set_result(call(*arguments, **more))
        return done


@contextmanager
def on_leveldb(*, full_one_in=40):
    """Run the nodes of every cluster created in this context on LevelDB.

    Args:
        full_one_in: One in this many commits finds the disk full; None for never.
    """
    disks = []

    def new_disk(_, name, on_commit):
        disks.append(LevelDBDisk(Path(tempfile.mkdtemp(dir=root), name), name, on_commit))
        return disks[-1]

    def losses():
        return "\n".join(loss for disk in disks for loss in disk.losses)

    def disk_at(directory):
        return next(disk for disk in disks if disk.directory == directory)

    def mirrored_key_files(directory):
        return disk_at(directory).open_key_files()

    def open_for_the_core_too(engine, original=LevelDBEngine._open_database, **options):
        original(engine, **options)
        engine.native_database = engine.native_database and engine._database.real

    def failing_database(directory, **options):
        return _FailingDatabase(open_database(directory, **options), disk_at(directory))

    with (
        memory_directory() as root,
        patch.multiple(LevelDBMachine, create=True, new_disk=new_disk, full_one_in=full_one_in),
        patch.object(cluster, "NodeMachine", LevelDBMachine),
        # The fault handler belongs to the whole interpreter.
        patch("kvnode.storage.directory.record_fatal_signals", _clear_fault_file),
        patch("kvnode.storage.leveldb.open_key_files", mirrored_key_files),
        patch("kvnode.storage.leveldb.open_database", failing_database),
        patch.object(LevelDBEngine, "_open_database", open_for_the_core_too),
        patch.object(LevelDBEngine, "reserved_slot_count", MemoryEngine.reserved_slot_count),
    ):
        try:
            yield
        except BaseException as error:
            error.add_note(losses())
            raise
        finally:
            for disk in disks:
                disk.close()
        assert not losses(), losses()


def _changes(before, found):
    fewer, more = before.keys() - found.keys(), found.keys() - before.keys()
    others = [key for key in before.keys() & found.keys() if before[key] != found[key]]
    return f"{len(fewer)} rows fewer, {len(more)} more and {len(others)} others than there were"
