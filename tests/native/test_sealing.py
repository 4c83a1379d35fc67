"""The core seals and opens values exactly as Python does, and declines those that do not open."""

import asyncio
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from hashlib import sha256
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.model.codec import encode
from kvnode.model.record import NEVER_EXPIRES_MS, Create, Record
from kvnode.native import core
from kvnode.storage.database import create_database
from kvnode.storage.keys import record_key
from kvnode.storage.leveldb import LevelDBEngine
from kvnode.storage.sealing import values
from kvnode.storage.sealing.engine import SealingEngine
from kvnode.storage.sealing.key_file import KeyFile, KeyFileVersion
from kvnode.storage.sealing.node_keys import NodeKey, NodeKeys
from kvnode.storage.sealing.page_files import KEY_FILE_NAMES, open_key_files
from kvnode.storage.sealing.pages import KEYS_PER_PAGE, PAGE_BYTES
from kvnode.storage.sealing.values import (
    KEY_BYTES,
    reference_in,
    reference_to_in_python,
    seal_in_python,
    slot_of,
)
from tests.native.building import needs_core
from tests.support.torn import memory_directory

pytestmark = needs_core

DOCUMENT_ID = bytes(range(16))
KEY = record_key(DOCUMENT_ID)
SECRETS = st.binary(min_size=KEY_BYTES, max_size=KEY_BYTES)
#: OpenSSL has separate code for long runs of blocks, for single blocks, and for the remainder.
VALUES = st.builds(
    lambda part, times, rest: part * times + rest,
    st.binary(max_size=40),
    st.integers(0, 300),
    st.binary(max_size=16),
)


@pytest.fixture(scope="module")
def stored_keys():
    """A database with three pages of keys, its key file, and those keys."""
    with memory_directory() as directory:
        files = open_key_files(Path(directory))
        database = core.DB(directory, create_if_missing=True)
        database.use_key_files(*(file.descriptor for file in files))
        key_file = KeyFile(files, KeyFileVersion(bytes(8)))
        yield database, key_file, key_file.generate(3 * KEYS_PER_PAGE)
        for opened in (database, *files):
            opened.close()


@given(key=st.binary(max_size=60), value=VALUES, slot=st.integers(0, 2**32 - 1), secret=SECRETS)
def test_seals_the_same_bytes_as_python(key, value, slot, secret):
    spare = reference_to_in_python(slot, secret), secret
    assert core.seal(key, value, spare) == seal_in_python(key, value, spare)


@given(slot=st.integers(0, 2**32 - 1), secret=SECRETS | st.binary(max_size=KEY_BYTES))
def test_names_a_key_as_python_does_even_if_it_is_truncated(slot, secret):
    assert core.reference_to(slot, secret) == reference_to_in_python(slot, secret)


@pytest.mark.parametrize("spare", [(bytes(11), bytes(16)), (bytes(12), bytes(32))])
def test_rejects_a_reference_or_key_of_the_wrong_size(spare):
    with pytest.raises(ValueError, match="a reference has 12 bytes"):
        core.seal(KEY, b"value", spare)


def test_finds_the_key_in_every_slot(stored_keys):
    database, _, spares = stored_keys
    for spare in spares:
        assert database.unseal(KEY, seal_in_python(KEY, b"value", spare)) == b"value"


@given(value=VALUES, number=st.integers(0, 3 * KEYS_PER_PAGE - 1), data=st.data())
def test_opens_what_python_opens_and_no_tampered_value(stored_keys, value, number, data):
    database, key_file, spares = stored_keys
    sealed = seal_in_python(KEY, value, spares[number])
    assert database.unseal(KEY, sealed) == value
    at = data.draw(st.integers(0, min(40, len(sealed) - 1)) | st.integers(0, len(sealed) - 1))
    flipped = sealed[:at] + bytes([sealed[at] ^ data.draw(st.integers(1, 255))]) + sealed[at + 1 :]
    for key, tampered in (
        (KEY, flipped),
        (KEY, sealed[:at]),
        (KEY, sealed + b"\0"),
        (KEY[:-1], sealed),
        (record_key(bytes(16)), sealed),
    ):
        if values.is_sealed(key, tampered):
            secret = key_file.read_key(slot_of(reference_in(tampered)), 0)
            assert values.unseal(key, tampered, secret) is None
        assert database.unseal(key, tampered) is None


@asynccontextmanager
async def open_engine(directory, **options):
    if not (directory / "CURRENT").exists():
        create_database(directory, {})
    failures = []
    loop = asyncio.get_running_loop()
    engine = LevelDBEngine(directory, loop, fsync="os", failed=failures.append, **options)
    try:
        yield engine
    finally:
        await engine.close()
    assert failures == []


@pytest.fixture
def directory():
    with memory_directory() as name:
        yield Path(name, "database")


async def store(engine, content):
    create = Create(content, 1000, NEVER_EXPIRES_MS, sha256(content).digest())
    engine.put(KEY, encode(DOCUMENT_ID, Record(create)))
    await engine.wait_until_durable()


def read_natively(engine):
    """Return the content, or None if the core declines."""
    terms = Create, b"no", 3_600_000, 8, engine.native_database, bytes(16), 5000
    found = core.read_live(*terms, (DOCUMENT_ID, b"", b""))
    return found and found[1].content


async def test_reads_before_and_after_sealing_starts_and_after_a_restart(directory):
    async with open_engine(directory) as engine:
        await store(engine, b"unsealed")
        engine.ensure_key_files()
        assert [read_natively(engine) for _ in range(3)] == [b"unsealed"] * 3
        await store(engine, b"sealed")
        assert values.is_sealed(KEY, engine.get_stored(KEY))
        assert [read_natively(engine) for _ in range(3)] == [b"sealed"] * 3
    async with open_engine(directory) as engine:
        assert read_natively(engine) == b"sealed"


async def test_reads_pages_of_every_listed_node_key_and_of_no_other(directory):
    first, second = NodeKey(b"1" * 32), NodeKey(b"2" * 32)
    async with open_engine(directory) as engine:
        engine.ensure_key_files()
        await store(engine, b"sealed")
    async with open_engine(directory, node_keys=NodeKeys(None, [first])) as engine:
        stored = engine.get_stored(KEY)
        for own in ([first], [second, first]):
            engine.use_node_keys(NodeKeys(None, own))
            assert engine.native_database.unseal(KEY, stored), "before the pass"
            await engine.key_ring.rewrap((await engine.key_usage()).outdated_pages)
            assert engine.native_database.unseal(KEY, stored), "after the pass"
        assert read_natively(engine) == b"sealed"
        engine.native_database.use_node_keys(first.wrapping_key + bytes(32))
        assert engine.native_database.unseal(KEY, stored) is None


async def test_reads_after_a_full_disk_has_made_the_engine_reopen_its_database(directory):
    async with open_engine(directory) as engine:
        engine.ensure_key_files()
        await store(engine, b"before")
        database, writer = engine.native_database, engine._writer
        results = [core.IOError("IO error: No space left on device")]
        with patch.object(engine, "_writer", wraps=writer) as failing:
            failing.result = lambda: results.pop() if results else writer.result()
            await store(engine, b"after")
        assert database.closed
        assert read_natively(engine) == b"after"


async def test_cached_record_is_gone_once_it_is_deleted(directory):
    async with open_engine(directory) as engine:
        engine.ensure_key_files()
        await store(engine, b"secret")
        sealed = engine.get_stored(KEY)
        assert [read_natively(engine) for _ in range(3)] == [b"secret"] * 3
        engine.delete(KEY)
        await engine.destroy_dropped_keys()
        assert read_natively(engine) is None
        assert engine.native_database.unseal(KEY, sealed) is None


@pytest.mark.parametrize("damage", ["overwritten", "truncated"])
@pytest.mark.parametrize("copies", [(0,), (1,), (0, 1)])
async def test_reads_with_either_copy_of_the_key_and_declines_without(directory, copies, damage):
    async with open_engine(directory) as engine:
        engine.ensure_key_files()
        await store(engine, b"content")
        page, index = divmod(slot_of(reference_in(engine.get_stored(KEY))), KEYS_PER_PAGE)
        offset = page * PAGE_BYTES + index * KEY_BYTES
        for copy in copies:
            with (directory / KEY_FILE_NAMES[copy]).open("r+b") as file:
                if damage == "truncated":
                    file.truncate(offset + KEY_BYTES - 1)
                else:
                    os.pwrite(file.fileno(), b"x" * KEY_BYTES, offset)
        is_lost = len(copies) == 2
        for _ in range(3):
            assert read_natively(engine) == (None if is_lost else b"content")
        stored = engine.get_stored(KEY)
        in_python = SealingEngine.unseal(engine, KEY, stored)
        assert engine.native_database.unseal(KEY, stored) == in_python
        assert (engine.get(KEY), engine.lost_key_count) == (in_python or stored, is_lost)


async def test_declines_a_sealed_record_at_the_same_size_as_an_unsealed_one(directory):
    async def served_sizes(engine):
        sizes = []
        for size in range(8050, 8200):
            await store(engine, b"x" * size)
            sizes += [size] * (read_natively(engine) is not None)
        return sizes

    async with open_engine(directory) as engine:
        unsealed = await served_sizes(engine)
        engine.ensure_key_files()
        assert await served_sizes(engine) == unsealed
        assert 0 < len(unsealed) < 150


def test_threads_seal_and_open_with_their_own_contexts(stored_keys):
    database, _, spares = stored_keys

    def round_trip(spare):
        sealed = core.seal(KEY, spare[0] * 99, spare)
        # A failure must leave nothing behind in the thread's context.
        return database.unseal(KEY + b"x", sealed), database.unseal(KEY, sealed)

    with ThreadPoolExecutor(8) as pool:
        assert [*pool.map(round_trip, spares)] == [(None, spare[0] * 99) for spare in spares]


_SEAL_AROUND_A_FORK = """
import os, sys
from kvnode.native import core
def seal():
    return core.seal(b"row", b"value", (bytes(12), bytes(16))).hex()
before = seal()
if (child := os.fork()) == 0:
    sys.exit(seal() != before)
print(before, os.waitpid(child, 0)[1])
"""


def test_cipher_works_after_a_fork_and_ignores_the_configuration_of_openssl(tmp_path):
    """With these default properties, OpenSSL's default context has no cipher at all."""
    sections = "openssl_conf = a\n[a]\nalg_section = b\n[b]\ndefault_properties = provider=none\n"
    (tmp_path / "openssl.cnf").write_text(sections)
    environment = os.environ | {"OPENSSL_CONF": str(tmp_path / "openssl.cnf")}
    command = [sys.executable, "-c", _SEAL_AROUND_A_FORK]
    output = subprocess.check_output(command, env=environment, text=True, timeout=60)
    assert output.split() == [seal_in_python(b"row", b"value", (bytes(12), bytes(16))).hex(), "0"]
