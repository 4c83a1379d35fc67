"""The document service without HTTP: ids, keys, expiry, tombstones and quorum sizes."""

import asyncio
import hashlib
from functools import partial
from unittest.mock import patch
from uuid import UUID

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from docservice.client.arguments import TTL_SECONDS_MAX
from docservice.creation import NewDocument
from docservice.operations.deletes import Deletion
from docservice.operations.documents import DocumentService
from docservice.outcomes import ContentTooLarge, CreateSuccess, DocumentDeleted
from docservice.sessions.session import Session, SessionTokenCodec
from kvnode.errors import IdempotencyKeyDeleted, IdempotencyKeyReused, ReadTimeout, StoreError
from kvnode.model.record import FINGERPRINT_BYTES, Create, Record
from kvnode.runtime.work import await_callback_result
from kvnode.topology.ids import DocumentId, id_from_idempotency_key, partition_of
from kvnode.topology.settings import ClusterSettings, LifecycleSettings, ReplicationSettings
from tests.support.guarded_clock import Unguarded
from tests.support.http import NOW_MS, StoppedWallClock
from tests.support.stores import MemoryStore

CLUSTER_ID = bytes(range(16))
SECRET = bytes(range(32))
PARTITIONS = 256
ID = DocumentId(bytes(16))

texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=100)
ttls_s = st.none() | st.integers(1, TTL_SECONDS_MAX)


class CountingEntropy:
    def __init__(self):
        self.drawn = 0

    def random_bytes(self, count):
        self.drawn += 1
        return hashlib.shake_128(self.drawn.to_bytes(4, "big")).digest(count)

    def uniform(self, low, high):
        return low


class World:
    def __init__(self, *, partition=None, copies=3):
        self.store = MemoryStore(copies=copies, partition=partition)
        self.clock = StoppedWallClock()
        self.clock.monotonic_s = lambda: 0.0
        settings = ClusterSettings(
            cluster_id=CLUSTER_ID.hex(),
            replication=ReplicationSettings(copies=copies, partitions=PARTITIONS),
            lifecycle=LifecycleSettings(tombstone_retention_s=1.5),
            node=(),
        )
        ports = {"clock": Unguarded(self.clock), "entropy": CountingEntropy()}
        self.service = DocumentService(self.store, settings, region="north", secret=SECRET, **ports)

    def create(self, content, ttl_s=None, key=None, session=None):
        new, options = NewDocument(content, ttl_s, key), self.service.default_quorums.write
        create = partial(self.service.create, new, options, 1.0, session or Session(), dict)
        return done(await_callback_result(create))

    def create_all(self, wanted, session=None):
        options = self.service.default_quorums.write
        return done(
            self.service.create_all(wanted, options, 1.0, [session or Session()] * len(wanted))
        )

    def read(self, document_id, session=None):
        options = self.service.default_quorums.read
        return done(
            self.service.read(document_id, options, 1.0, session or Session())
        ).stored_document

    def delete(self, document_id, session=None):
        quorums = self.service.default_quorums
        deleting = self.service.delete(Deletion(document_id, quorums, 1.0, session or Session()))
        return done(deleting).record.tombstone


def done(coroutine):
    return asyncio.run(coroutine)


def test_document_id_of_a_keyed_create_depends_only_on_the_key():
    """A retry on another node, at another time, finds the same record."""
    here, there = World(partition=1), World(partition=2)
    there.clock.now_ms += 1000
    expected = id_from_idempotency_key(CLUSTER_ID, "", "k")
    assert here.create("x", key="k").document_id == expected
    assert there.create("y", key="k").document_id == expected


@given(texts, ttls_s)
def test_create_stores_content_checksum_and_timestamps(content, ttl_s):
    """The content is stored byte for byte, and the TTL becomes an absolute expiry time."""
    created = World().create(content, ttl_s=ttl_s)
    assert created.stored_document == Create(
        content=content.encode(),
        created_at_ms=NOW_MS,
        expires_at_ms=0 if ttl_s is None else NOW_MS + ttl_s * 1000,
        checksum=hashlib.sha256(content.encode()).digest(),
        fingerprint=bytes(FINGERPRINT_BYTES),
    )
    assert created.acks.acked >= created.acks.required == 1
    assert not created.replayed


@given(texts, ttls_s, texts, ttls_s)
def test_create_with_a_repeated_key_is_idempotent_and_rejects_different_content(
    content, ttl_s, other, other_ttl_s
):
    """A retry must have the same content and the same TTL."""
    world = World()
    first = world.create(content, ttl_s=ttl_s, key="k")
    world.clock.now_ms += 1
    if (content, ttl_s) == (other, other_ttl_s):
        again = world.create(other, ttl_s=other_ttl_s, key="k")
        assert again.replayed
        assert again.stored_document == first.stored_document
    else:
        with pytest.raises(IdempotencyKeyReused):
            world.create(other, ttl_s=other_ttl_s, key="k")


def test_retried_create_returns_the_earliest_stored_version():
    """If two nodes accept the same retry at once, both return the earlier create."""
    world = World()
    first = world.create("x", key="k")
    earlier = msgspec.structs.replace(first.stored_document, created_at_ms=NOW_MS - 7)
    world.store.records[first.document_id] = Record(earlier)
    again = world.create("x", key="k")
    assert (again.stored_document, again.replayed) == (earlier, True)


@pytest.mark.parametrize("content", ["x", "other"])
@pytest.mark.parametrize("create_is_known", [True, False])
def test_create_with_the_key_of_a_deleted_document_is_rejected(content, create_is_known):
    """A replica that has only the tombstone gives the same response."""
    world = World()
    document_id = world.create("x", key="k").document_id
    tombstone = world.delete(document_id)
    if not create_is_known:
        world.store.records[document_id] = Record(tombstone=tombstone)
    with pytest.raises(IdempotencyKeyDeleted):
        world.create(content, key="k")
    with pytest.raises(DocumentDeleted):
        world.read(document_id)


@given(st.integers(1, TTL_SECONDS_MAX), st.integers(-2, 2))
def test_document_and_key_expire_at_the_exact_millisecond(ttl_s, late_ms):
    """This does not depend on a sweep. A retry is a replay before expiry, and is rejected after."""
    world = World()
    document_id = world.create("x", ttl_s=ttl_s, key="k").document_id
    world.clock.now_ms += ttl_s * 1000 + late_ms
    # The retry would get a later expiry time, but that of the first create applies.
    if late_ms < 0:
        assert world.create("x", ttl_s=ttl_s, key="k").replayed
        assert world.read(document_id).content == b"x"
        return
    with pytest.raises(IdempotencyKeyDeleted):
        world.create("x", ttl_s=ttl_s, key="k")
    with pytest.raises(DocumentDeleted):
        world.read(document_id)


@given(
    st.lists(st.tuples(texts, ttls_s), min_size=1, max_size=5),
    st.none() | st.integers(0, PARTITIONS - 1),
)
def test_batched_creates_share_one_partition(wanted, partition):
    """The store picks the partition, so that the first durable copy needs no network hop.

    The ids are UUIDv7, which contain their creation time (RFC 9562, section 5.7).
    """
    world, session = World(partition=partition), Session()
    results = world.create_all([NewDocument(*one) for one in wanted], session)
    ids = [created.document_id for created in results]
    for (content, ttl_s), created in zip(wanted, results, strict=True):
        assert created.stored_document == world.create(content, ttl_s=ttl_s).stored_document
        assert session.get_document_entry(created.document_id)
    assert len(set(ids)) == len(ids)
    assert {(UUID(bytes=one).version, int.from_bytes(one[:6], "big")) for one in ids} == {
        (7, NOW_MS)
    }
    (shared,) = {partition_of(one, PARTITIONS) for one in ids}
    assert partition in (None, shared)


def test_each_document_in_a_batch_gets_its_own_result():
    world = World()
    world.create("first", key="3")
    contents = ["a", "x" * 2049, "x" * 2049, "b"]
    results = world.create_all([NewDocument(one, None, str(at)) for at, one in enumerate(contents)])
    assert [type(one) for one in results] == [
        CreateSuccess,
        ContentTooLarge,
        ContentTooLarge,
        IdempotencyKeyReused,
    ]


@pytest.mark.parametrize(("quorum", "asked"), [(1, 2), (3, 3)])
def test_conditional_delete_reads_from_at_least_a_majority(quorum, asked):
    """A single replica may lack the document. A larger requested quorum is respected."""
    world = World()
    document_id, quorums = world.create("text").document_id, world.service.default_quorums
    wanted = msgspec.structs.replace(quorums.read, quorum=quorum)
    quorums = msgspec.structs.replace(quorums, read=wanted)
    with patch.object(world.store, "read", wraps=world.store.read) as read:
        deleting = world.service.delete(
            Deletion(document_id, quorums, 1.0, Session(), condition=lambda _: True)
        )
        assert done(deleting).record.tombstone
    assert read.call_args.args[1].quorum == asked


@pytest.mark.parametrize("is_read_successful", [False, True])
def test_delete_of_a_key_starts_no_step_after_its_deadline(is_read_successful):
    """Each step may end a timer's tick late, and those delays would add up."""
    world = World()
    document_id, read = world.create("text", key="k").document_id, world.store.read

    async def read_slowly(*arguments):
        world.clock.monotonic_s = lambda: 1.1
        if not is_read_successful:
            raise ReadTimeout("too late")
        return await read(*arguments)

    with (
        patch.object(world.store, "read", side_effect=read_slowly) as reading,
        pytest.raises(ReadTimeout),
    ):
        world.delete(document_id)
    assert reading.call_count == 1
    assert world.read(document_id).content == b"text"


TOKENS = SessionTokenCodec(SECRET)
NAMES = ("", "shop", "bank")
pairs = st.permutations(NAMES).map(lambda names: names[:2])


class Tenant(World):
    def __init__(self, world, name):
        self.store, self.clock = world.store, world.clock
        self.service = world.service.for_tenant(name)


def answer(tenant, document_id, session=None):
    try:
        return tenant.read(document_id, session).content.decode()
    except StoreError as error:
        return error.code


@given(pairs, st.none() | st.just("key"))
def test_no_tenant_can_read_or_delete_a_document_of_another(names, key):
    """The other tenant gets "not found", and the owner can still read the document afterwards."""
    world = World(partition=7)
    owner, other = (Tenant(world, name) for name in names)
    created = owner.create("theirs", key=key)
    assert answer(other, created.document_id) == "not-found"
    other.delete(created.document_id)
    assert answer(other, created.document_id) == "deleted"
    assert answer(owner, created.document_id) == "theirs"
    owner.delete(created.document_id)
    assert answer(owner, created.document_id) == "deleted"


def test_internal_and_public_ids_of_a_tenants_document_map_to_the_same_partition():
    """So a node that generates an id in one of its own partitions still stores the first copy."""
    world = World(partition=7)
    created = Tenant(world, "shop").create("text")
    (stored,) = world.store.records
    assert stored != created.document_id
    assert partition_of(stored, PARTITIONS) == partition_of(created.document_id, PARTITIONS) == 7


@pytest.mark.parametrize("deleted", [False, True])
def test_session_token_of_one_tenant_does_not_affect_another(*, deleted):
    """A client may send all of its session tokens with every request, whatever the tenant."""
    world = World()
    shop, bank, session = Tenant(world, "shop"), Tenant(world, "bank"), Session()
    seen = shop.create("shop's", key="k", session=session)
    if deleted:
        shop.delete(seen.document_id, session)
    sent = TOKENS.read(TOKENS.write(session))
    created = bank.create("bank's", key="k", session=sent)
    assert answer(bank, created.document_id, sent) == "bank's"
    bank.delete(created.document_id, sent)
    assert answer(bank, created.document_id, sent) == "deleted"
    # The other tenant's document is never returned, though the error may vary.
    assert answer(bank, seen.document_id, sent) in ("deleted", "not-found")
    assert answer(shop, seen.document_id, sent) == ("deleted" if deleted else "shop's")


def test_per_tenant_service_cache_is_bounded(monkeypatch):
    """Tenant names come from tokens, so their number is unlimited."""
    monkeypatch.setattr("docservice.operations.documents._CACHED_TENANTS_MAX", 2)
    world = World()
    shop = world.service.for_tenant("shop")
    created = Tenant(world, "shop").create("text")
    assert world.service.for_tenant("shop") is shop
    for name in ("a", "b"):
        world.service.for_tenant(name)
    assert world.service.for_tenant("shop") is not shop
    assert answer(Tenant(world, "shop"), created.document_id) == "text"
