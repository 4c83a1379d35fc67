"""Engines for the contract tests, each with its own loop and ways to restart and crash."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import patch

from kvnode.native import leveldb
from kvnode.storage.commit import Engine
from kvnode.storage.database import create_database
from kvnode.storage.identity import DatabaseIdentity
from kvnode.storage.keys import IDENTITY_KEY
from kvnode.storage.leveldb import LevelDBEngine
from tests.support.memory import MemoryDisk, MemoryEngine
from tests.support.old_rows import WritesUnsealed

#: Longest wait for what should come at once; only a failing test ever waits as long.
PATIENCE_S = 20.0
#: The binding of nodes without the native core. Python 3.15 has only the core's.
PLYVEL = import_module("plyvel_next") if find_spec("plyvel_next") else leveldb
#: The available LevelDB bindings, by name.
LIBRARIES = {library.__name__.rpartition(".")[2]: library for library in (leveldb, PLYVEL)}


@contextmanager
def running_on(library):
    with (
        patch("kvnode.storage.database.leveldb", library),
        patch("kvnode.storage.leveldb.leveldb", library),
    ):
        yield


class Bench(ABC):
    """One engine at a time. A test calls it between steps of the engine's own loop."""

    engine: Engine

    def __init__(self):
        self.failures: list[BaseException] = []
        self.loop = asyncio.new_event_loop()
        self.open()

    @abstractmethod
    def open(self):
        """Create ``engine`` from the contents of the disk."""

    @abstractmethod
    def crash(self):
        """Stop without a clean shutdown, and restart from what was on the disk at that moment."""

    @abstractmethod
    def damage(self, key):
        """Make the durable value of a key unreadable; of its neighbours too, if they are small."""

    def reopen(self):
        self.run(self.engine.close())
        self.loop.close()
        self.loop = asyncio.new_event_loop()
        self.open()

    def close(self):
        self.run(self.engine.close())
        self.loop.close()

    def run(self, coroutine):
        self.loop.run_until_complete(asyncio.wait_for(coroutine, PATIENCE_S))

    def tick(self):
        self.loop.call_soon(self.loop.stop)
        self.loop.run_forever()

    def settle(self):
        async def durable():
            done = asyncio.Event()
            self.engine.call_when_durable(done.set)
            await done.wait()

        self.run(durable())


class MemoryBench(Bench):
    def __init__(self, _):
        self.disk = MemoryDisk()
        super().__init__()

    def open(self):
        self.engine = MemoryEngine(self.disk, self.loop, failed=self.failures.append)

    def damage(self, key):
        self.disk.damaged.add(key)

    def crash(self):
        self.loop.close()
        self.loop = asyncio.new_event_loop()
        self.open()


class LevelDBBench(Bench):
    engine: LevelDBEngine
    engine_type = LevelDBEngine

    def __init__(self, directory):
        self.directory = directory / "database"
        create_database(
            self.directory, {IDENTITY_KEY: DatabaseIdentity("0" * 32, "a1", 16).encode()}
        )
        super().__init__()

    def open(self):
        self.engine = self.engine_type(
            self.directory, self.loop, fsync="always", failed=self.failures.append
        )

    def damage(self, key):
        value = self.engine.get(key)
        assert value
        self.reopen()  # what the log held is in a table now
        self.run(self.engine.close())
        self.loop.close()
        for table in self.directory.glob("*.ldb"):
            table.write_bytes(table.read_bytes().replace(value, bytes((value[0] ^ 1,)) + value[1:]))
        self.loop = asyncio.new_event_loop()
        self.open()

    def crash(self):
        self.engine._close_files()
        self.loop.close()
        self.loop = asyncio.new_event_loop()
        self.open()


class UnsealedLevelDBBench(LevelDBBench):
    """Writes rows as format 6 did, until a test calls ``ensure_key_files``."""

    class Engine(WritesUnsealed, LevelDBEngine): ...

    engine_type = Engine


BENCHES: dict[str, Callable[[Path], Bench]] = {"memory": MemoryBench} | dict.fromkeys(
    LIBRARIES, LevelDBBench
)
