"""Changes to the access registry reach every node and converge in any order of delivery."""

import asyncio
import struct
from collections import deque
from functools import partial
from itertools import pairwise
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.errors import AdminRequestRefused, CorruptBlock
from kvnode.rpc.handshake import CLIENT_NAME_PREFIX
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import Access
from kvnode.security.identity import HostIdentity
from kvnode.security.tokens import TOKEN_LIFETIME_MAX_S, Grant, Scope
from kvnode.services import access as access_news
from kvnode.services.access import AccessRegistrySync
from kvnode.state import registry, registry_kinds
from kvnode.state.registry import ClusterRegistry
from kvnode.state.registry_kinds import NAME_BYTES_MAX
from kvnode.storage.keys import ACCESS_CONTROL_PREFIX
from kvnode.topology.ids import NodeId
from kvnode.views.backup import encode_last_backup_time
from kvnode.views.nodes import NodeAddress, Quota
from tests.support.context import context_of
from tests.support.handcranked import HandCrankedLoop
from tests.support.memory import MemoryDisk
from tests.support.owners import virtually
from tests.support.replicas import memory_engine
from tests.support.rings import rings_with
from tests.support.wire import fields_of

NOW_S = 1_800_000_000
DAY_S = 86_400
SKEW_S = 5

names = st.sampled_from(["", "shop", "älter", "x" * NAME_BYTES_MAX])
times = st.integers(NOW_S - 3, NOW_S)
bounds = st.sampled_from([0.0, 0.5, 1.0, 1e9])
revocations = st.builds(
    lambda name, at_s: (b"t" + name.encode(), struct.pack(">Q", at_s)), names, times
)
quotas = st.builds(
    lambda name, at_s, requests, size: (
        b"q" + name.encode(),
        struct.pack(">Qdd", at_s, requests, size),
    ),
    names,
    times,
    bounds,
    bounds,
)
addresses = st.builds(
    lambda at_s, port, host: (b"na1", struct.pack(">QHHH", at_s, port, 2, 3) + host.encode()),
    times,
    st.integers(1, 2),
    st.sampled_from(["10.0.0.1", "a1.example", "fe80::1"]),
)
issues = st.builds(
    lambda name, at_s, days, bits: (
        b"i" + name.encode() + b"/t1",
        struct.pack(">QQB", at_s, NOW_S + days * DAY_S, bits),
    ),
    names,
    times,
    st.integers(1, 2),
    st.integers(0, 31),
)
entries = st.lists(revocations | quotas | addresses | issues, max_size=8)


def book_of(*told):
    book = ClusterRegistry()
    for message in told:
        book.merge(message, NOW_S)
    return book


def content(book):
    return (
        book.page_of_entries(),
        book.digest,
        book.revocation_cutoffs_s,
        book.quotas,
        book.addresses,
        book.issued_grants,
    )


def test_access_registry_lists_issued_tokens_by_name_until_they_expire(monkeypatch):
    book, heard = ClusterRegistry(), ClusterRegistry()
    told = []
    book.change_callbacks.append(lambda: told.append("changed"))
    long = Grant("shop", "t1", frozenset({Scope.CREATE}), NOW_S, NOW_S + 90 * DAY_S)
    short = Grant("shop", "t1", frozenset({Scope.METRICS}), NOW_S, NOW_S + DAY_S)
    heard.merge(book.record_issued_token(long, NOW_S), NOW_S)
    heard.merge(book.record_issued_token(short, NOW_S), NOW_S)
    both = Grant("shop", "t1", long.scopes | short.scopes, NOW_S + 1, long.expires_at_s)
    assert book.issued_grants == heard.issued_grants == {("shop", "t1"): both}
    assert not told, "what a token is worth has not changed"

    book.revoke("shop", both.issued_at_s, 0)
    after = Grant("shop", "t1", short.scopes, NOW_S + 20, NOW_S + 2 * DAY_S)
    book.record_issued_token(after, NOW_S + 20)
    assert book.issued_grants == {("shop", "t1"): after}
    book.drop_expired(after.expires_at_s)
    assert not book.issued_grants

    monkeypatch.setattr(registry_kinds.ISSUED_TOKENS, "count_max", 1)
    assert heard.record_issued_token(Grant("new", "", short.scopes, NOW_S, NOW_S + 9), NOW_S) == []
    monkeypatch.setattr(registry_kinds.ISSUED_TOKENS, "count_max", 2)
    for _ in range(2):
        assert heard.record_issued_token(Grant("new", "", short.scopes, NOW_S, NOW_S + 9), NOW_S)


def test_ended_session_reaches_peers_and_backups_and_is_dropped_when_its_cookie_expires():
    book, restored = ClusterRegistry(), ClusterRegistry()
    grant = Grant("ann", "", frozenset(), NOW_S, NOW_S + 60, session="ab")
    assert book.end_session(grant, NOW_S) == book.token_and_quota_entries()
    restored.merge(book.token_and_quota_entries(), NOW_S)
    assert [restored.is_revoked("ann", NOW_S, session) for session in ("ab", "cd", "")] == [
        True,
        False,
        False,
    ]
    restored.drop_expired(grant.expires_at_s)
    assert (restored.ended_sessions, restored.page_of_entries()) == (set(), [])


@given(entries, entries, entries)
def test_registry_merge_is_commutative_associative_and_idempotent(one, other, third):
    together = content(book_of([*one, *other, *third]))
    assert content(book_of(third, one, other)) == together
    assert content(book_of(one, book_of(other, third).page_of_entries())) == together
    assert content(book_of(one, one, other, third, other)) == together


@pytest.mark.slow
@given(entries, entries)
def test_access_registry_merge_returns_only_the_entries_that_were_new_to_it(one, other):
    """Otherwise nodes would forward the same entries to each other forever."""
    book, calls = book_of(one), []
    book.change_callbacks.append(lambda: calls.append(book.digest))
    before = book.digest
    news = book.merge(other, NOW_S)
    assert bool(news) == (book.digest != before)
    # Issuing a token does not affect other tokens, so it triggers no callback.
    assert bool(calls) == any(not key.startswith(b"i") for key, _ in news)
    assert book.merge(other, NOW_S) == []
    assert len(calls) <= 1


@given(entries, st.lists(st.tuples(names, times, bounds), max_size=5))
def test_latest_quota_revocation_or_address_change_takes_effect_despite_clock_skew(told, said):
    """This node's clock may be behind the clock that dated the previous entry."""
    book = book_of(told)
    for name, at_s, number in said:
        book.set_quota(name, Quota(number, 1), at_s)
        assert book.quota(name) == Quota(number, 1)
        issued_s = book.next_token_issue_time_s(name, at_s)
        assert not book.is_revoked(name, issued_s)
        book.revoke(name, at_s, SKEW_S)
        assert book.is_revoked(name, issued_s)
        assert book.is_revoked(name, at_s + SKEW_S)
        assert not book.is_revoked(name, book.next_token_issue_time_s(name, at_s))
        moved = NodeAddress(f"host{at_s % 3}", 1, 2, 3)
        book.set_address("a1", moved, at_s)
        assert book.addresses == {"a1": moved}


def test_revocation_is_kept_until_its_last_token_expires():
    book = ClusterRegistry()
    book.revoke("shop", NOW_S, SKEW_S)
    book.set_address("a1", NodeAddress("a1.example", 1, 2, 3), NOW_S)
    for quota in (Quota(5), Quota()):
        book.set_quota("lifted", quota, NOW_S)
    book.set_quota("bounded", Quota(bytes_per_s=1), NOW_S)
    assert [*book.quotas] == ["bounded"]
    told, digest = book.page_of_entries(), book.digest
    book.drop_expired(NOW_S + SKEW_S + TOKEN_LIFETIME_MAX_S - 1)
    assert book.is_revoked("shop", NOW_S)
    assert book.digest != digest, "the lifted quota is forgotten"
    late_s = NOW_S + SKEW_S + TOKEN_LIFETIME_MAX_S
    # Expired entries from a peer are not restored, and do not hide its new entries.
    news = b"tnew", struct.pack(">Q", late_s)
    assert book.merge([*told, news], late_s) == [news]
    kept = [entry for entry in told if entry[0] in (b"qbounded", b"na1")]
    assert book.page_of_entries() == [*kept, news]
    assert not book.is_revoked("shop", NOW_S)


def test_full_access_registry_rejects_new_entries_from_operators_but_not_from_peers(monkeypatch):
    monkeypatch.setattr(registry_kinds.REVOCATION, "count_max", 2)
    monkeypatch.setattr(registry_kinds.QUOTA, "count_max", 1)
    monkeypatch.setattr(registry_kinds.NODE_ADDRESS, "count_max", 1)
    book = ClusterRegistry()
    book.revoke("a", NOW_S, SKEW_S)
    book.revoke("b", NOW_S, SKEW_S)
    with pytest.raises(
        AdminRequestRefused, match=r"2 revoked tokens, and the limit is 2;.* 400 days"
    ):
        book.revoke("c", NOW_S, SKEW_S)
    book.revoke("a", NOW_S + DAY_S, SKEW_S)
    book.set_quota("", Quota(1), NOW_S)
    with pytest.raises(AdminRequestRefused, match="1 tenant quotas"):
        book.set_quota("shop", Quota(1), NOW_S)
    book.set_address("a1", NodeAddress("10.0.0.1", 1, 2, 3), NOW_S)
    with pytest.raises(AdminRequestRefused, match="1 node addresses"):
        book.set_address("a2", NodeAddress("10.0.0.2", 1, 2, 3), NOW_S)
    book.merge([(b"tc", struct.pack(">Q", NOW_S))], NOW_S)
    assert book.is_revoked("c", NOW_S)
    book.revoke("d", NOW_S + (TOKEN_LIFETIME_MAX_S + SKEW_S), SKEW_S)
    assert list(book.revocation_cutoffs_s) == ["a", "d"]


def test_revoking_a_token_name_longer_than_128_bytes_is_rejected():
    """The limit counts bytes, not characters, because names are stored as bytes."""
    with pytest.raises(ValueError, match="at most 128 bytes"):
        ClusterRegistry().revoke("ä" * 64 + "x", NOW_S, SKEW_S)


def test_accepts_entries_of_maximum_size():
    told = [
        (b"i" + b"x" * 2 * NAME_BYTES_MAX, struct.pack(">QQB", NOW_S, 1 << 41, 31)),
        (b"na1", struct.pack(">QHHH", NOW_S, 1, 2, 3) + b"x" * 253),
        (b"t" + b"x" * NAME_BYTES_MAX, struct.pack(">Q", 1 << 40)),
    ]
    assert ClusterRegistry().merge(told, NOW_S) == told


@pytest.mark.parametrize(
    "entry",
    [
        (b"t",),
        ("tshop", bytes(8)),
        (b"tshop", "text"),
        (b"tshop", "12345678"),
        (b"i" + b"x" * (2 * NAME_BYTES_MAX + 1), bytes(17)),
        (b"tshop", bytes(7)),
        (b"tshop", bytes(9)),
        (b"t\xff", bytes(8)),
        (b"t" + b"x" * (NAME_BYTES_MAX + 1), bytes(8)),
        (b"tshop", b"\xff" * 8),
        (b"na1", bytes(13)),
        (b"na1", bytes(14) + b"\xff"),
        (b"na1", bytes(14) + b"x" * 254),
        (b"q", struct.pack(">Qdd", 1, float("nan"), 0)),
        (b"q", struct.pack(">Qdd", 1, 0, float("inf"))),
        (b"q", struct.pack(">Qdd", 1, -0.0, 0)),
        (b"q", struct.pack(">Qdd", 1, 0, -1)),
    ],
)
def test_access_registry_merges_no_entry_of_a_message_if_one_entry_is_malformed(entry):
    """The sender has a bug, so the connection is closed and none of its entries are kept."""
    book = ClusterRegistry()
    with pytest.raises((ValueError, TypeError)):
        book.merge([(b"tgood", struct.pack(">Q", NOW_S)), entry], NOW_S)
    assert book.page_of_entries() == []


def test_pagination_returns_every_entry_once(monkeypatch):
    """Entries are sorted by key, so that the next page can start after the last key."""
    monkeypatch.setattr(registry, "ENTRIES_PER_PAGE", 3)
    book, found, after = ClusterRegistry(), [], b""
    for number in range(7):
        book.revoke(f"token {number}", NOW_S, SKEW_S)
    while page := book.page_of_entries(after):
        assert len(page) <= 3
        found += page
        after = page[-1][0]
    assert [key for key, _ in found] == [f"ttoken {number}".encode() for number in range(7)]


def started(disk, now_s=NOW_S):
    """Return the registry of a node started on this disk, and the means to commit its changes."""
    loop = HandCrankedLoop()
    book = ClusterRegistry(memory_engine(loop, disk))
    book.load_from_disk(now_s)
    return book, loop.run_all


def test_unknown_entries_from_a_newer_release_stay_on_disk():
    later = b"\xeeshop", b"something new"
    book = ClusterRegistry()
    assert (
        book.merge([later, (b"tshop", struct.pack(">Q", NOW_S))], NOW_S) == book.page_of_entries()
    )
    assert [key for key, _ in book.page_of_entries()] == [b"tshop"]
    disk = MemoryDisk()
    disk.apply({ACCESS_CONTROL_PREFIX + later[0]: later[1]})
    restored, commit = started(disk)
    restored.drop_expired(NOW_S + 2 * TOKEN_LIFETIME_MAX_S)
    commit()
    assert restored.page_of_entries() == []
    assert disk.values == {ACCESS_CONTROL_PREFIX + later[0]: later[1]}


def test_registry_survives_restarts_and_deletes_expired_rows():
    disk = MemoryDisk()
    book, commit = started(disk)
    assert book.backup_complete_until_s == 0
    for complete_to_s in (NOW_S - 5, NOW_S - 9):
        book.merge([encode_last_backup_time(complete_to_s * 1000 + 999)], NOW_S)
    assert book.token_and_quota_entries() == []
    book.revoke("shop", NOW_S, SKEW_S)
    book.set_quota("", Quota(2, 3), NOW_S)
    commit()
    assert {key[:1] for key in disk.values} == {ACCESS_CONTROL_PREFIX}
    restored, commit = started(disk)
    assert content(restored) == content(book)
    assert restored.backup_complete_until_s == NOW_S - 5
    assert restored.next_token_issue_time_s("shop", NOW_S) == NOW_S + SKEW_S + 1
    _, commit = started(disk, NOW_S + 2 * TOKEN_LIFETIME_MAX_S)
    commit()
    assert list(disk.values) == [ACCESS_CONTROL_PREFIX + b"q"]


def test_corrupt_row_is_reported_as_corruption():
    """The node then moves its database aside, as it does for any other corruption."""
    disk = MemoryDisk()
    disk.apply({ACCESS_CONTROL_PREFIX + b"tshop": b"short"})
    with pytest.raises(CorruptBlock, match="access registry"):
        started(disk)


NODES = [NodeId(f"a{number}") for number in range(1, 6)]
LINE = [*pairwise(NODES)]
SHAPES = {
    "a line": LINE,
    "a ring": [*LINE, (NODES[-1], NODES[0])],
    "everybody": [(one, other) for one in NODES for other in NODES if one < other],
}


class Nodes:
    """Several nodes, and the messages in flight between those that are linked."""

    def __init__(self, names=NODES):
        self.links = []
        self.reviewed = set()
        self.under_way = deque()
        self.books = {node: ClusterRegistry() for node in names}
        self.news = {
            node: AccessRegistrySync(
                context_of(
                    node,
                    rings=rings_with({"a": [tuple(names)]}),
                    transport=SimpleNamespace(
                        broadcast=self._teller(node),
                        reject_replaced_hosts=partial(self.reviewed.add, node),
                        is_secure=True,
                    ),
                    clock=HandCrankedLoop(),
                ),
                book,
            )
            for node, book in self.books.items()
        }

    def _teller(self, node):
        def tell(op, fields, _, *, only, **__):
            assert op is Op.ACCESS
            for link in self.links:
                (peer,) = {*link} - {node} if node in link else {None}
                if peer is not None and only in {None, peer}:
                    self.under_way.append((node, peer, fields))

        return tell

    def link(self, one, other):
        self.links.append((one, other))
        self.news[one].send_registry_to_new_peer(other)
        self.news[other].send_registry_to_new_peer(one)

    def deliver(self):
        """Deliver messages until none are left, and return how many there were."""
        count = 0
        while self.under_way:
            count += 1
            assert count < 1000, "they tell one another the same for ever"
            teller, hearer, fields = self.under_way.popleft()
            answers = SimpleNamespace(reply=lambda *_: None)
            hear = self.news[hearer].handlers()[Op.ACCESS]
            hear(answers, 0, 1.0, [teller, *fields_of(Op.ACCESS, fields)])
        return count


@pytest.mark.parametrize("shape", SHAPES)
def test_registry_change_propagates_to_all_nodes(shape, monkeypatch):
    """Each node forwards a change once, so nodes need no direct link to each other."""
    monkeypatch.setattr(access_news, "ENTRIES_PER_PAGE", 1)
    nodes = Nodes()
    for link in SHAPES[shape]:
        nodes.link(*link)
    nodes.deliver()
    for node in NODES:
        nodes.news[node].revoke_credential(f"token of {node}")
        nodes.news[node].set_quota("shop", Quota(1 + NODES.index(node)))
        assert nodes.deliver() == 2 * 2 * len(nodes.links)
        assert len({book.digest for book in nodes.books.values()}) == 1
        assert f"token of {node}" in nodes.books[NODES[0]].revocation_cutoffs_s
    restored = ClusterRegistry()
    nodes.news[NODES[0]].import_entries(restored.revoke("of a backup", 5, 1))
    nodes.deliver()
    assert "of a backup" in nodes.books[NODES[-1]].revocation_cutoffs_s
    assert nodes.reviewed == {*NODES}


def test_newly_connected_peer_receives_all_earlier_entries(monkeypatch):
    monkeypatch.setattr(registry, "ENTRIES_PER_PAGE", 2)
    nodes = Nodes()
    for link in (LINE[0], LINE[2]):
        nodes.link(*link)
    for node in NODES[:4]:
        for number in range(3):
            nodes.news[node].revoke_credential(f"{node}, {number}")
    nodes.deliver()
    nodes.link(*LINE[1])
    assert len(nodes.under_way) == 2 * (3 + 1), "three pages, and that this was all"
    nodes.deliver()
    assert all(len(nodes.books[node].revocation_cutoffs_s) == 12 for node in NODES[:4])


@pytest.mark.parametrize(
    ("count", "linked", "is_known", "waits_s"),
    [
        (1, 0, False, 0.0),
        (4, 0, False, 9.0),
        (4, 2, False, 9.0),
        (4, 3, False, 1.0),
        (4, 1, True, 1.0),
        (4, 3, True, 1.0),
    ],
)
@virtually
async def test_starting_node_waits_for_missed_registry_entries(count, linked, is_known, waits_s):
    """Rule 2: it waits for one synced peer, or else for all peers, up to a timeout."""
    loop = asyncio.get_running_loop()
    nodes = Nodes(NODES[:count])
    here, *others = nodes.news

    async def waited_s(node):
        began_s = loop.time()
        await nodes.news[node].wait_until_synced(9.0)
        return loop.time() - began_s

    if is_known:
        await nodes.news[others[0]].wait_until_synced(0.0)
    for other in others[:1]:
        # A forwarded change is not a full sync, even if it comes from a synced peer.
        nodes.links = [(here, other)]
        nodes.news[other].revoke_credential("shop")
        nodes.deliver()
        nodes.links.clear()
    for other in others[:linked]:
        nodes.link(here, other)
    loop.call_later(1.0, nodes.deliver)
    assert await waited_s(here) == pytest.approx(waits_s)
    if others:
        nodes.link(here, others[-1])
        nodes.deliver()
        assert await waited_s(others[-1]) == 0.0, "one is enough for the next"


def test_replaced_host_is_told_the_address_of_its_replacement(monkeypatch):
    monkeypatch.setattr(access_news, "peer_host_identity", lambda certificate: certificate)
    news, sent = Nodes().news[NODES[0]], []
    connection = SimpleNamespace(peer_certificate=None, request=lambda *asked: sent.append(asked))
    assert news.reject_replaced_host(NODES[1], connection) == ""
    connection.peer_certificate = HostIdentity(("10.0.0.2", "a2.example"), 0)
    assert news.reject_replaced_host(NODES[1], connection) == ""
    news._clock.now_s = 100.0
    news.set_node_address(NODES[1], NodeAddress("10.0.0.7", 1, 2, 3))
    assert news.reject_replaced_host(NODES[1], connection).startswith("a2 is at 10.0.0.7")
    ((op, _, fields, _, _),) = sent
    assert (op, fields) == (Op.ACCESS, Access(news._access_registry.page_of_entries(), False))
    for now_s, returned in ((160.0, {"a2": "10.0.0.2"}), (161.0, {})):
        news._clock.now_s = now_s
        assert news.reconnecting_replaced_hosts == returned


@pytest.mark.parametrize(
    ("host", "since_s", "was_replaced"),
    [("10.0.0.1", NOW_S - 1, True), ("10.0.0.1", NOW_S, False), ("10.0.0.7", 0, False)],
)
def test_host_counts_as_replaced_only_if_its_certificate_predates_the_address_change(
    host, since_s, was_replaced
):
    """A newer certificate may mean that the node was replaced a second time."""
    book, now = ClusterRegistry(), NodeAddress("10.0.0.7", 1, 2, 3)
    book.set_address("a1", now, NOW_S)
    assert book.node_address_if_moved("a1", HostIdentity((host,), since_s)) == (
        now if was_replaced else None
    )


def test_document_service_cannot_revoke_tokens():
    nodes = Nodes()
    (entry,) = ClusterRegistry().revoke("shop", 1, 0)
    hear = nodes.news[NODES[0]].handlers()[Op.ACCESS]
    with pytest.raises(ValueError, match="may not send token revocations"):
        hear(None, 0, 1.0, [f"{CLIENT_NAME_PREFIX}1", [entry], True])
    assert nodes.books[NODES[0]].page_of_entries() == []
