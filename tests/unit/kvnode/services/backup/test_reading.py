"""How a backup queries nodes, how they respond, and how records become backup lines."""

import asyncio
import hashlib
import http.client
import socket
import threading

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster.admin import discovery
from cluster.backup.nodes.client import BackupClient, NodeFailed
from kvnode.errors import MalformedAdminRequest
from kvnode.model.codec import encode
from kvnode.model.record import Create, Record, Tombstone
from kvnode.replica.hashtree import digest_of
from kvnode.replica.lifecycle import PurgeState
from kvnode.services.background_throttle import BackgroundThrottle
from kvnode.services.backup import reading
from kvnode.services.backup.lines import line_to_record, record_to_line
from kvnode.topology.ids import NodeId
from kvnode.views import routes
from kvnode.views.backup import (
    DELETED,
    IDS_PER_REQUEST_MAX,
    LASTING,
    MERKLE_TREES_PER_REQUEST_MAX,
    BackupClusterInfo,
    BackupLine,
    BackupPage,
    BackupPageRequest,
    HintedWritesRequest,
    MerkleTreeDigests,
    MerkleTreeRange,
    MerkleTreesRequest,
    MerkleTreesResponse,
    RecordsByIdRequest,
)
from kvnode.views.members import ClusterView
from tests.support.admin import cluster_of_file
from tests.support.backup_reading import A1, A2, A3, ALIVE, DOCUMENTS, REQUEST_MS, Cluster
from tests.support.commands import SETTINGS
from tests.support.owners import Fate, virtually
from tests.support.records import any_records, document_ids
from tests.support.replicas import node_state_of
from tests.support.rings import rings_with

GONE = Record(ALIVE.create, Tombstone(2_000, 10**9))


@pytest.mark.parametrize("page", [1, 2, 7, 256])
@virtually
async def test_each_hint_is_listed_once_at_any_page_size(page, monkeypatch):
    monkeypatch.setattr(reading, "PAGE_RECORDS", page)
    cluster = Cluster()
    hints = [(A2, one) for one in DOCUMENTS] + [(A3, one) for one in DOCUMENTS[::2]]
    for target, document_id in reversed(hints):
        await cluster.hint(target, document_id, ALIVE)
    found = [row.id for row in await cluster.hinted()]
    assert found == [one for _, one in hints if one != DOCUMENTS[-1]]
    for one in DOCUMENTS:
        cluster.asked.join(one, ALIVE)
    await cluster.asked.replica.disk.wait_until_durable()
    found, left = (
        [],
        BackupPageRequest(
            [MerkleTreeRange(0, LASTING, 0, 1 << 14), MerkleTreeRange(0, LASTING, 1 << 14, 1 << 14)]
        ),
    )
    while left.tree_ranges:
        answer = await cluster.reading.handle_encoded_request(msgspec.msgpack.encode(left))
        rows = msgspec.msgpack.decode(answer, type=BackupPage)
        found, left = (
            found + [row.id for row in rows.rows],
            BackupPageRequest(rows.remaining_ranges, rows.after),
        )
    assert found == DOCUMENTS[:-1]
    # Empty ranges count towards the page limit too.
    answer = await cluster.reading.handle_decoded_request(
        BackupPageRequest([MerkleTreeRange(0, LASTING, 9 + n) for n in range(300)])
    )
    assert len(answer.remaining_ranges) == 300 - page


@virtually
async def test_node_pauses_between_backup_pages_to_limit_its_load(monkeypatch):
    told = []
    monkeypatch.setattr(
        BackgroundThrottle, "required_pause_s", lambda *_, more: told.append(more) or 5.0 * more
    )
    cluster, loop = Cluster(), asyncio.get_running_loop()
    began_s = loop.time()
    await cluster.hinted()
    assert (loop.time() - began_s, told) == (5.0, [True, False])


@pytest.mark.parametrize(("lag_s", "pause_s"), [(0, 0.39), (20, 0.03)])
@virtually
async def test_busy_node_charges_cpu_time_and_speeds_up_for_a_lagging_backup(lag_s, pause_s):
    cluster, loop = Cluster(), asyncio.get_running_loop()
    cluster.reading.cpu_time_s = iter([0, 0.01]).__next__
    cluster.reading.backup_lag_s = lambda: lag_s
    for _ in range(10):
        cluster.reading._background_throttle.adjust_speed_to_event_loop_lag(0.09)
    began_s = loop.time()
    await cluster.hinted()
    assert loop.time() - began_s == pytest.approx(pause_s)


@virtually
async def test_node_offers_a_hint_for_backup_only_if_it_is_newer_than_the_local_record():
    """The backup must notice that copies differ."""
    cluster = Cluster()
    first, second = DOCUMENTS[:2]
    for document_id, own, hint in ((first, ALIVE, GONE), (second, GONE, ALIVE)):
        cluster.asked.join(document_id, own)
        await cluster.hint(A2, document_id, hint)
    (row,) = await cluster.hinted()
    assert (row.id, row.digest) == (first, digest_of(first, encode(first, GONE)))


@virtually
async def test_hint_paging_skips_nothing_if_hints_are_delivered_between_pages(monkeypatch):
    monkeypatch.setattr(reading, "PAGE_RECORDS", 2)
    cluster = Cluster()
    store = cluster.asked.replica.hints
    for one in DOCUMENTS[1:3]:
        await cluster.hint(A2, one, ALIVE)
    await cluster.hint(A3, DOCUMENTS[0], ALIVE)
    answer = await cluster.reading.handle_decoded_request(HintedWritesRequest(0))
    for one, value in store.page_for_target(A2, b"", 9):
        assert store.remove_hint(A2, one, value, "delivered")
    await cluster.asked.replica.disk.wait_until_durable()
    then = await cluster.reading.handle_decoded_request(
        HintedWritesRequest(0, answer.target, answer.after)
    )
    assert [row.id for row in then.rows] == [DOCUMENTS[0]]


@pytest.mark.slow
@pytest.mark.parametrize("spare_ms", [0, 1])
@virtually
async def test_missing_document_is_classified_as_purged_or_lost(spare_ms):
    """The delete may have been in flight during the backup, and dated by a clock that is ahead."""
    cluster = Cluster()
    for owner in cluster.owners.values():
        owner.replica.states.set_purge_state(0, PurgeState(1, 1, newest_purged_deletion_ms=5_000))
    sure_ms = 5_000 + cluster.asked.replica.lifecycle.clock_skew_max_ms + REQUEST_MS
    answer = await cluster.reading.handle_decoded_request(
        RecordsByIdRequest(DOCUMENTS[:1], sure_ms + spare_ms)
    )
    purged, lost = ([], DOCUMENTS[:1]) if spare_ms else (DOCUMENTS[:1], [])
    assert (answer.absent_ids, answer.lost_document_ids) == (purged, lost)


@pytest.mark.parametrize(
    ("silent", "is_sure", "absent"),
    [([], True, 2), ([A2], True, 1), ([A2, A3], True, 0), ([A2], False, 0)],
)
@virtually
async def test_backup_treats_a_document_as_absent_only_if_a_majority_of_replicas_lack_it(
    silent, is_sure, absent
):
    """A replica that is unresponsive or fenced may still have the document."""
    cluster = Cluster()
    cluster.wire.fates = dict.fromkeys(silent, Fate.DOWN)
    if not is_sure:
        cluster.asked.join(DOCUMENTS[0], ALIVE)
        await cluster.hint(A2, DOCUMENTS[0], ALIVE)
    cluster.asked.replica.states.fenced[0] = not is_sure
    asked = [DOCUMENTS[0], DOCUMENTS[-1]]
    answer = await cluster.reading.handle_decoded_request(RecordsByIdRequest(asked))
    assert (answer.rows, answer.absent_ids, answer.lost_document_ids) == ([], asked[:absent], [])


@pytest.mark.parametrize("hinted", [False, True])
@pytest.mark.parametrize("owns", [False, True])
@pytest.mark.parametrize("is_readable", [False, True])
@virtually
async def test_merkle_tree_response_reports_whether_the_node_serves_the_partition(
    is_readable, owns, hinted
):
    cluster = Cluster()
    if hinted:
        await cluster.hint(A2, DOCUMENTS[0], ALIVE)
    replica = cluster.asked.replica
    replica.states.fenced[0], replica.states.owns = not is_readable, lambda _: owns
    (tree,) = (
        await cluster.reading.handle_decoded_request(MerkleTreesRequest([0], include_leaves=False))
    ).trees
    has_some = owns or hinted
    assert (tree.is_serving, tree.is_fenced) == (is_readable and owns, has_some and not is_readable)
    assert tree.has_hinted_writes == (hinted and is_readable)
    if not tree.is_serving:
        with pytest.raises(ValueError, match="does not serve partition 0"):
            await cluster.reading.handle_decoded_request(
                BackupPageRequest([MerkleTreeRange(0, LASTING, 0)])
            )


@pytest.mark.parametrize("leaves", [False, True])
@virtually
async def test_merkle_tree_response_has_bucket_digests_and_purge_progress(leaves):
    cluster = Cluster()
    replica = cluster.asked.replica
    node_state_of(replica).clock_guard.wall_ms = lambda: 9 * replica.lifecycle.bucket_ms
    node_state_of(replica).clock_guard.accept_current_time()
    cluster.asked.join(DOCUMENTS[0], GONE)
    replica.states.set_purge_state(0, PurgeState(3, 3, 1))
    digest = digest_of(DOCUMENTS[0], encode(DOCUMENTS[0], GONE))
    buckets = [(DELETED, 10**9 // replica.lifecycle.bucket_ms, digest)]
    tree = MerkleTreeDigests(0, True, False, False, bytes(leaves << 18), leaves * buckets, 9, 3)
    assert await cluster.reading.handle_decoded_request(
        MerkleTreesRequest([0], leaves)
    ) == MerkleTreesResponse([tree])


@pytest.mark.parametrize("is_gone", [False, True])
@virtually
async def test_backup_can_confirm_that_a_document_is_absent_without_a_permanently_lost_region(
    is_gone,
):
    cluster, b1 = Cluster(), NodeId("b1")
    cluster.reading._rings = rings_with({"a": [(A1, A2, A3), (A1, A2)], "b": [(b1,)] * 2})
    cluster.wire.fates[b1] = Fate.DOWN
    node_state_of(cluster.asked.replica).region_states.set_other_regions(["b"])
    if is_gone:
        node_state_of(cluster.asked.replica).region_states.merge({"b": 1})
    answer = await cluster.reading.handle_decoded_request(RecordsByIdRequest(DOCUMENTS[:1]))
    assert answer.absent_ids == DOCUMENTS[:is_gone]


@pytest.mark.parametrize(
    "question",
    [
        MerkleTreesRequest([0] * (MERKLE_TREES_PER_REQUEST_MAX + 1), include_leaves=False),
        MerkleTreesRequest([2], include_leaves=False),
        RecordsByIdRequest([bytes(16)] * (IDS_PER_REQUEST_MAX + 1)),
        RecordsByIdRequest([b"short"]),
        HintedWritesRequest(0, after=b"short"),
        BackupPageRequest([], after=b"short"),
        BackupPageRequest([MerkleTreeRange(0, DELETED, -1)]),
        BackupPageRequest([MerkleTreeRange(2, LASTING, 0)]),
        BackupPageRequest([MerkleTreeRange(0, LASTING, 1 << 15)]),
        BackupPageRequest([MerkleTreeRange(1, LASTING, (1 << 15) - 1, 2)]),
        BackupPageRequest([MerkleTreeRange(0, DELETED, 1 << 48)]),
    ],
)
@virtually
async def test_rejects_oversized_or_invalid_backup_requests(question):
    with pytest.raises(MalformedAdminRequest, match="invalid backup request"):
        await Cluster().reading.handle_encoded_request(msgspec.msgpack.encode(question))


ID = bytes(range(16))
texts = st.text(max_size=64).map(str.encode)


def with_text(record, content, *, summed):
    if record.create is None:
        return record
    checksum = hashlib.sha256(content).digest() if summed else record.create.checksum
    return replace(record, create=replace(record.create, content=content, checksum=checksum))


@given(document_ids, any_records, texts, st.booleans())
def test_record_round_trips_through_json(document_id, record, content, summed):
    encoded = encode(document_id, with_text(record, content, summed=summed))
    text = msgspec.json.encode(record_to_line(document_id, encoded))
    assert line_to_record(msgspec.json.decode(text, type=BackupLine)) == (document_id, encoded)


def test_json_line_omits_unset_fields():
    content = "Grüße".encode()
    create = Create(content, 1_000, 0, hashlib.sha256(content).digest())
    alive = record_to_line(ID, encode(ID, Record(create)))
    dead = record_to_line(ID, encode(ID, Record(tombstone=Tombstone(2_000, 3_000))))
    assert [msgspec.to_builtins(line) for line in (alive, dead)] == [
        {
            "id": "00010203-0405-0607-0809-0a0b0c0d0e0f",
            "content": "Grüße",
            "created_at_ms": 1_000,
        },
        {
            "id": "00010203-0405-0607-0809-0a0b0c0d0e0f",
            "deleted_at_ms": 2_000,
            "delete_at_ms": 3_000,
        },
    ]


@pytest.mark.parametrize(
    ("line", "why"),
    [
        (BackupLine("not an id", "x"), "invalid document id"),
        (BackupLine("00010203-0405-0607-0809-0a0b0c0d0e0f"), "has no content or tombstone"),
        (
            BackupLine("00010203-0405-0607-0809-0a0b0c0d0e0f", "x", purged=True),
            "has no content or tombstone",
        ),
        (
            BackupLine("00010203-0405-0607-0809-0a0b0c0d0e0f", "x", fingerprint="abcd"),
            "must have 32 hex digits",
        ),
        (
            BackupLine("00010203-0405-0607-0809-0a0b0c0d0e0f", "x", checksum="xyz"),
            "non-hexadecimal",
        ),
        (BackupLine("00010203-0405-0607-0809-0a0b0c0d0e0f", "x", -1), "a timestamp must"),
        (BackupLine("00010203-0405-0607-0809-0a0b0c0d0e0f", "x", 1, 1 << 64), "a timestamp must"),
        (BackupLine("00010203-0405-0607-0809-0a0b0c0d0e0f", deleted_at_ms=-1), "a timestamp must"),
        (
            BackupLine("00010203-0405-0607-0809-0a0b0c0d0e0f", "x", delete_at_ms=1 << 64),
            "a timestamp must",
        ),
    ],
)
def test_rejects_a_line_that_is_not_a_valid_record(line, why):
    with pytest.raises(ValueError, match=why):
        line_to_record(line)


ABOUT = msgspec.json.encode(BackupClusterInfo("a1", "a", "", 1, 1, 2, 0, {}, "", 0))
TREES = msgspec.msgpack.encode(MerkleTreesResponse([]))


def answer(body):
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)


def take_request(connection):
    """Read a complete request, because closing a connection with unread data resets it."""
    with connection.makefile("rb") as stream:
        headers = http.client.parse_headers(stream) if stream.readline() else {}
        stream.read(int(headers.get("Content-Length", 0)))


@pytest.fixture
def a1(monkeypatch):
    """A one-node cluster with scripted responses for each successive connection.

    The node closes each connection after its last response, unless that response is empty.
    """
    monkeypatch.setattr(discovery, "fetch_view", lambda *_, **__: ClusterView("a1", True, {}, []))
    script = []
    kept = []

    def serve():
        while True:
            try:
                connection, _ = server.accept()
            except OSError:
                return
            for said in script.pop(0) if script else []:
                take_request(connection)
                connection.sendall(said)
            if said:
                connection.close()
            kept.append(connection)

    with socket.create_server(("127.0.0.1", 0)) as server:
        node = replace(SETTINGS.node[0], ops_port=server.getsockname()[1])
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield replace(SETTINGS, node=[node]), script
        server.shutdown(socket.SHUT_RDWR)
    thread.join()
    for connection in kept:
        connection.close()


async def test_unresponsive_node_gets_a_readable_timeout_error(a1, monkeypatch):
    """Regression: the backup's error message was just "TimeoutError"."""
    monkeypatch.setattr(routes, "BACKUP_QUERY", replace(routes.BACKUP_QUERY, timeout_s=0.1))
    settings, connections = a1
    connections += [[answer(ABOUT)], [b""]]
    with BackupClient(cluster_of_file(settings)) as nodes:
        with pytest.raises(NodeFailed, match=r"a1: no response within 0\.1 s"):
            await nodes.query(
                "a1", MerkleTreesRequest([0], include_leaves=False), MerkleTreesResponse
            )
        assert nodes.errors_by_node == {"a1": "no response within 0.1 s"}
        assert nodes.available_nodes() == []


async def test_backup_reconnects_after_the_node_closes_an_idle_connection(a1):
    """Servers close idle connections, and a backup may pause between two requests."""
    settings, connections = a1
    connections += [[answer(ABOUT)], [answer(TREES), answer(TREES)], [answer(TREES)]]
    with BackupClient(cluster_of_file(settings)) as nodes:
        for _ in range(3):
            assert await nodes.query(
                "a1", MerkleTreesRequest([0], include_leaves=False), MerkleTreesResponse
            ) == MerkleTreesResponse([])
        assert nodes.errors_by_node == {}
    assert connections == []
