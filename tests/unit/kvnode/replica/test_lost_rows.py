"""A row whose key is lost is treated as a corrupt one, and is gone afterwards."""

from hashlib import sha256

import pytest

from kvnode.model.codec import encode
from kvnode.model.record import Create, Record
from kvnode.replica.lost_rows import handle_lost_row, handle_reported_rows
from kvnode.replica.quarantine import QuarantineState
from kvnode.replica.votes import encode_first_vote
from kvnode.storage import keys
from kvnode.storage.sealing.census import seal_and_check
from kvnode.storage.sealing.key_file import KeyCensus
from kvnode.topology.ids import DocumentId
from tests.support.handcranked import HandCrankedLoop
from tests.support.memory import MemoryDisk
from tests.support.replicas import format5_vote_rows, memory_engine, new_replica

LOST, KEPT = DocumentId(bytes(15) + b"\x01"), DocumentId(bytes(15) + b"\x02")
#: Who meets the lost row first.
each_discovery = pytest.mark.parametrize("met_by", ["start", "request", "pass"])


def create_of(content):
    return Create(content, 1000, 0, sha256(content).digest(), sha256(content).digest()[:16])


def encoded(document_id):
    return encode(document_id, Record(create_of(document_id.hex().encode())))


class Node:
    def __init__(self):
        self.loop, self.disk = HandCrankedLoop(), MemoryDisk()
        self.start()

    def start(self):
        self.engine = memory_engine(self.loop, self.disk)
        self.engine.ensure_key_files()
        self.replica = new_replica(self.engine, self.loop, regions=("b",))
        self.replica.load_from_disk()
        self.replica.outbox.load_from_disk(is_new=True)

    def commit(self):
        self.loop.run_until(self.loop.now_s + 2)

    def lose(self, key, met_by, request):
        """Destroy a row's key, and let the replica notice and handle that."""
        self.commit()
        self.disk.destroy_key_of(key)
        if met_by == "start":
            self.start()
        if met_by == "pass":
            for lost in seal_and_check(self.engine, key[:1], 100, KeyCensus(frozenset())).lost:
                handle_lost_row(self.replica, lost)
        else:
            request(self.replica)
        # A second call must find nothing left to count.
        for _ in range(2):
            handle_reported_rows(self.replica)
        self.commit()
        assert (self.disk.rows_without_key(), [*self.engine.lost_rows]) == ([], [])
        # The key may be merely corrupt, so the row's bytes must leave the files.
        assert self.replica.erasure_marks.is_marked(key[:1]) or self.engine.has_keys_to_destroy


@each_discovery
@pytest.mark.parametrize("is_written_again", [False, True])
def test_lost_hint_schedules_a_repair(met_by, is_written_again):
    def store(replica, document_id=LOST):
        assert replica.hints.store_hint("a2", document_id, encoded(document_id), lambda _: None)

    def read(replica):
        assert [one for one, _ in replica.hints.page_for_target("a2", b"", 9)] == [KEPT]

    node = Node()
    store(node.replica, KEPT)
    store(node.replica)
    node.lose(keys.hint_key("a2", LOST), met_by, store if is_written_again else read)
    hints = node.replica.hints
    rows = [value for key, value in node.disk.values.items() if key[:1] == keys.HINT_PREFIX]
    assert len(rows) == 1 + (is_written_again and met_by != "pass")
    assert (hints.stored_count, hints.held_bytes) == (len(rows), sum(map(len, rows)))
    assert (hints.created_count, hints.dropped_counts["corrupt"]) == (len(rows) + 1, 1)
    assert keys.pending_repair_key("a2", 0) in node.disk.values


@each_discovery
@pytest.mark.parametrize("sequence", [1, 2, 3])
def test_lost_outbox_entry_schedules_a_repair(met_by, sequence):
    node = Node()
    for _ in range(3):
        node.replica.outbox.append(LOST, encoded(LOST))
    node.lose(keys.outbox_key(sequence), met_by, lambda replica: replica.outbox.read(0, 1 << 20))
    outbox = node.replica.outbox
    assert [repair.partition for repair in outbox.pending_repairs("b")] == [0]
    assert (outbox.backlog_count("b"), outbox.backlog_bytes("b")) == (0, 0)
    assert not [key for key in node.disk.values if key[:1] == keys.OUTBOX_PREFIX]
    outbox.append(KEPT, None)
    node.commit()
    assert [entry.document_id for entry in outbox.read(3, 1 << 20)] == [KEPT]


@each_discovery
def test_lost_vote_starts_a_probation(met_by):
    node = Node()
    for document_id in (LOST, KEPT):
        node.replica.votes.put(document_id, encode_first_vote(1, encoded(document_id)))
    node.lose(keys.key_vote_key(LOST), met_by, lambda replica: replica.votes.get(LOST))
    assert list(node.replica.votes.open) == [KEPT]
    assert keys.take_voting_probation_key(0) in node.disk.values


@each_discovery
@pytest.mark.parametrize("key", format5_vote_rows(LOST, counted_ms=1))
def test_lost_vote_of_format_5_starts_a_probation(met_by, key):
    def read(replica):
        replica.format5_votes.load_from_disk()
        assert replica.format5_votes.has_vote(LOST)
        assert not replica.format5_votes.delete_vote(LOST, 0)

    node = Node()
    node.engine.put_all(format5_vote_rows(LOST, counted_ms=1) | format5_vote_rows(KEPT))
    node.lose(key, met_by, read)
    votes = [key for key in node.disk.values if key[:1] == keys.IDEMPOTENCY_VOTE_PREFIX]
    assert votes == list(format5_vote_rows(KEPT))
    assert keys.take_voting_probation_key(0) in node.disk.values


@each_discovery
@pytest.mark.parametrize("add", ["add", "add_orphan"])
@pytest.mark.parametrize("is_added_again", [False, True])
def test_lost_quarantined_copy_is_no_longer_counted(met_by, add, is_added_again):
    def request(replica):
        assert replica.quarantine.copy_of(LOST) is None
        if is_added_again:
            getattr(replica.quarantine, add)(LOST, encoded(LOST))

    node = Node()
    for document_id in (LOST, KEPT):
        getattr(node.replica.quarantine, add)(document_id, encoded(document_id))
    node.lose(keys.quarantine_key(LOST), met_by, request)
    states = [copy.state for copy in node.replica.quarantine.copies(b"", 9)]
    assert len(states) == 1 + (is_added_again and met_by != "pass")
    assert node.replica.quarantine.counts == {one: states.count(one) for one in QuarantineState}


@pytest.mark.parametrize(("met_by", "count"), [("start", 1), ("pass", 2)])
def test_lost_conflict_is_written_again_if_it_is_known(met_by, count):
    node = Node()
    for document_id in (LOST, KEPT):
        node.replica.conflicts.record(document_id, create_of(b"kept"), create_of(b"lost"))
    node.lose(keys.idempotency_conflict_key(0), met_by, lambda _: None)
    assert len(node.replica.conflicts) == count
    node.start()
    assert len(node.replica.conflicts) == count
