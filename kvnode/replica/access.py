"""``AccessRegistry`` has what operators have said and every process must know.

It says which tokens there are and which are void before they expire, what each tenant may use up,
where nodes are that have moved, and how old the latest backup is. Operators change it on any node.
Nodes tell one another (``kvnode.services.access``), and a document service asks.

Rules
-----
1. An entry is a key and a value, and of two values the greater one wins. A value begins with its
   time, so that is the newer one. So entries may arrive late, twice, in any order or through other
   nodes, and all books end up equal.
2. Whatever an operator says is newer than what the node knew before, even if its clock is behind.
3. Revoking a name makes all tokens void that were issued up to a moment. That moment is ahead of
   the clock by as much as clocks may differ, for another node may have issued a token just before
   by a clock that is ahead. Later tokens of the name count again:
   ``next_issue_time_s`` says from when on.
4. A revocation is forgotten when all tokens that it is about have expired, so no token may live
   longer than that.
   So are a quota that was lifted and the latest backup, after the same
   time. Other quotas, and addresses, are kept. That there are tokens of a name is forgotten when
   the last one has expired.
5. Entries of other kinds are those of a later release. They are left out, also on the disk: a node
   hears them again when it starts with that release.
6. Only operators are refused when the book is full. If it also refused entries of other nodes, the
   books would differ for good.
"""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from math import copysign, inf, isfinite
from typing import Final

from msgspec.structs import asdict, replace

from kvnode.errors import CorruptBlock, Refused, Unavailable
from kvnode.security.identity import Place
from kvnode.security.tokens import TOKEN_LIFETIME_MAX_S, Grant, Scope
from kvnode.storage.commit import Engine
from kvnode.storage.keys import ACCESS_PREFIX, scan_prefix
from kvnode.storage.rows import Row
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import NodeSettings
from kvnode.views.backup import BACKUP_KEY, ENTRIES_MAX
from kvnode.views.nodes import HOST_LENGTH_MAX, Address, Quota

#: How long the name of a token or a tenant may be in UTF-8.
NAME_BYTES_MAX: Final = 128
#: How many names may be revoked, how many tenants may have quotas, and how many nodes may move.
REVOKED_MAX: Final = 10_000
QUOTAS_MAX: Final = 1_000
ADDRESSES_MAX: Final = 1_000
#: Of how many names it is known when their tokens end. More tokens count all the same.
ISSUED_MAX: Final = 10_000
#: How many entries one message has; at most 400 KB.
PAGE: Final = ENTRIES_MAX

#: The first byte of a key says what the entry is about; the name follows.
_TOKEN: Final = b"t"
_TENANT: Final = b"q"
_NODE: Final = b"n"
_ISSUED: Final = b"i"
#: The time up to which tokens are void.
_REVOKED: Final = Row(">Q")
#: When the quota was set, requests and bytes a second. The bytes of positive floats are in the same
#: order as the numbers.
_QUOTA: Final = Row(">Qdd")
#: When the address was set, and its ports. The host follows as text.
_ADDRESS: Final = Row(">QHHH")
#: When the newest token was issued, when the last one ends, and a bit for each scope. The key has
#: the name and the tenant, and a slash between them, which neither of them contains.
_GRANTED: Final = Row(">QQB")
#: The time up to which the latest whole backup has everything.
_BACKED_UP: Final = Row(">Q")
_ROWS: Final = {
    _TOKEN: _REVOKED,
    _TENANT: _QUOTA,
    _NODE: _ADDRESS,
    _ISSUED: _GRANTED,
    BACKUP_KEY: _BACKED_UP,
}
#: In the order of their bits: others can only be added at the end.
_SCOPES: Final = (Scope.CREATE, Scope.READ, Scope.DELETE, Scope.OPERATE, Scope.METRICS)
#: No clock is that far ahead. A later time would keep its name from ever being changed again.
_TIME_MAX_S: Final = 1 << 40

#: The key and value of an entry. Both are the same on disk and on the wire.
Entry = tuple[bytes, bytes]


class AccessRegistry:
    def __init__(self, engine: Engine | None = None) -> None:
        self._engine = engine
        #: Returns a time that has certainly passed (``kvnode.clocks.guard``).
        self.confirmed_s: Callable[[], float] = lambda: inf
        #: Whether it is known which tokens were revoked. A document service has to hear that first.
        self.is_synced = True
        self._entries: dict[bytes, bytes] = {}
        self._digest: bytes | None = None
        #: When the first entry can be forgotten.
        self._outlived_s = inf
        #: By name, up to when tokens are void.
        self.revoked: dict[str, int] = {}
        #: By tenant; those without a quota are missing.
        self.quotas: dict[str, Quota] = {}
        #: By name and tenant, what such tokens permit together, and until when.
        self.issued: dict[tuple[str, str], Grant] = {}
        #: By id, the nodes that are no longer where the cluster file says.
        self.addresses: dict[str, Address] = {}
        #: The time up to which the latest whole backup has everything; 0: none is known.
        self.backed_up_s = 0
        #: Called after each change, so that nothing is remembered which is no longer true.
        self.changed: list[Callable[[], None]] = []

    def require_synced(self) -> None:
        if not self.is_synced:
            raise Unavailable(
                "this service has heard from no node yet which tokens were revoked; check that the "
                "nodes run and can be reached from here, and come again"
            )

    def is_revoked(self, name: str, issued_s: int) -> bool:
        """Return whether a token of this name, issued at this time, is void. Raises Unavailable."""
        self.require_synced()
        return issued_s <= self.revoked.get(name, -1)

    def quota(self, tenant: str) -> Quota:
        return self.quotas.get(tenant, _NO_QUOTA)

    @property
    def rpc_addresses(self) -> dict[NodeId, tuple[str, int]]:
        return {NodeId(node): (at.host, at.rpc_port) for node, at in self.addresses.items()}

    def successor(self, node: str, place: Place) -> Address | None:
        """Return where a node is now, if it was replaced since its file was made; None: it was not.

        The place is that of a process with the name and a certificate of the node. An older entry
        says nothing of it, because the node may have been replaced once more.
        """
        at = self.addresses.get(node)
        if at is None or place.is_at(at.host):
            return None
        ((_, value),) = self.entry_of(node)
        return at if _ADDRESS.unpack_from(value)[0] > place.since_s else None

    def entry_of(self, node: str) -> list[Entry]:
        key = _NODE + node.encode()
        return [(key, self._entries[key])] if key in self._entries else []

    def placed(self, node: NodeSettings) -> NodeSettings:
        at = self.addresses.get(node.id)
        return node if at is None else replace(node, **asdict(at))

    def next_issue_time_s(self, name: str, now_s: int) -> int:
        """Return the time with which a new token must be issued, so that it counts (rule 3)."""
        return max(now_s, self.revoked.get(name, -1) + 1)

    def revoke(self, name: str, now_s: int, skew_s: int) -> list[Entry]:
        """Make all tokens of a name void up to now. Returns what is news to others."""
        key = self._admitted(_TOKEN, name, now_s, REVOKED_MAX, "revoked tokens")
        return self.take([(key, _REVOKED.pack(self._later_s(key, now_s + skew_s)))], now_s)

    def note_issued(self, grant: Grant, now_s: int) -> list[Entry]:
        """Remember until when there are tokens of a name. Returns what is new for other nodes."""
        key = _ISSUED + f"{grant.name}/{grant.tenant}".encode()
        before = self.issued.get((grant.name, grant.tenant))
        count = sum(known.startswith(_ISSUED) for known in self._entries)
        if before is None and count >= ISSUED_MAX:
            return []
        ends_s, scopes = grant.expires_s, grant.scopes
        if before is not None and before.issued_s > self.revoked.get(grant.name, -1):
            ends_s, scopes = max(ends_s, before.expires_s), scopes | before.scopes
        bits = sum(1 << place for place, scope in enumerate(_SCOPES) if scope in scopes)
        row = _GRANTED.pack(self._later_s(key, grant.issued_s), ends_s, bits)
        return self.take([(key, row)], now_s)

    def set_quota(self, tenant: str, quota: Quota, now_s: int) -> list[Entry]:
        """Bound what a tenant may use up, or lift the bound. Otherwise like ``revoke``."""
        key = self._admitted(_TENANT, tenant, now_s, QUOTAS_MAX, "quotas of tenants")
        # ``abs`` is for -0.0 alone.
        numbers = abs(quota.requests_per_s), abs(quota.bytes_per_s)
        return self.take([(key, _QUOTA.pack(self._later_s(key, now_s), *numbers))], now_s)

    def set_address(self, node: str, address: Address, now_s: int) -> list[Entry]:
        """Say where a node is from now on. Otherwise like ``revoke``."""
        key = self._admitted(_NODE, node, now_s, ADDRESSES_MAX, "addresses of nodes")
        ports = address.http_port, address.rpc_port, address.ops_port
        row = _ADDRESS.pack(self._later_s(key, now_s), *ports) + address.host.encode()
        return self.take([(key, row)], now_s)

    def _admitted(self, kind: bytes, name: str, now_s: int, most: int, what: str) -> bytes:
        self.forget(now_s)
        key = kind + name.encode()
        if len(key) > 1 + NAME_BYTES_MAX:
            raise ValueError(f"a name has at most {NAME_BYTES_MAX} bytes")
        count = sum(known.startswith(kind) for known in self._entries)
        if key not in self._entries and count >= most:
            raise Refused(
                f"there are {count} {what}, and no more than {most} are kept; those that no longer "
                f"matter are forgotten {TOKEN_LIFETIME_MAX_S // 86_400} days "
                "after they were last changed"
            )
        return key

    def _later_s(self, key: bytes, now_s: int) -> int:
        before = self._entries.get(key)
        return now_s if before is None else max(now_s, int.from_bytes(before[:8], "big") + 1)

    def take(self, entries: Iterable[Sequence[bytes]], now_s: int) -> list[Entry]:
        """Take over newer entries, and return them. Raises ValueError, TypeError, taking none."""
        checked = [_checked(*entry) for entry in entries]
        self.forget(now_s)
        news = []
        for key, value in checked:
            if key[:1] not in _ROWS or value <= self._entries.get(key, b""):
                continue
            if _outlived_s(key, value) <= min(now_s, self.confirmed_s()):
                continue
            news.append((key, value))
            self._keep(key, value)
            if self._engine is not None:
                self._engine.put(ACCESS_PREFIX + key, value)
        if any(key[:1] != _ISSUED for key, _ in news):
            for call in self.changed:
                call()
        return news

    def page(self, after: bytes = b"") -> list[Entry]:
        keys = sorted(key for key in self._entries if key > after)
        return [(key, self._entries[key]) for key in keys[:PAGE]]

    def portable(self) -> list[Entry]:
        """What also holds where a backup is restored: all that is said of tokens and tenants."""
        own = _NODE, BACKUP_KEY
        return [entry for entry in sorted(self._entries.items()) if entry[0][:1] not in own]

    @property
    def digest(self) -> bytes:
        """The same 8 bytes for books with the same entries, and others for all others."""
        if self._digest is None:
            together = hashlib.blake2b(digest_size=8)
            for key in sorted(self._entries):
                together.update(bytes((len(key),)) + key + self._entries[key])
            self._digest = together.digest()
        return self._digest

    def restore(self, now_s: int) -> None:
        assert self._engine is not None
        for row_key, value in scan_prefix(self._engine, ACCESS_PREFIX):
            try:
                key, _ = _checked(row_key[len(ACCESS_PREFIX) :], value)
            except ValueError as error:
                raise CorruptBlock(f"an entry of the access book is damaged: {error}") from error
            if key[:1] in _ROWS:
                self._keep(key, value)
        self.forget(now_s)

    def forget(self, now_s: int) -> None:
        # A revocation that is dropped while the clock is ahead would let its tokens work again.
        now_s = int(min(now_s, self.confirmed_s()))
        if now_s < self._outlived_s:
            return
        known = self._entries.items()
        for key in [key for key, value in known if _outlived_s(key, value) <= now_s]:
            del self._entries[key]
            if key.startswith(_TOKEN):
                del self.revoked[key[1:].decode()]
            if key.startswith(_ISSUED):
                self.issued.pop(_name_and_tenant(key[1:].decode()), None)
            if self._engine is not None:
                self._engine.delete(ACCESS_PREFIX + key)
        self._digest = None
        self._outlived_s = min((_outlived_s(key, value) for key, value in known), default=inf)

    def _keep(self, key: bytes, value: bytes) -> None:
        self._entries[key] = value
        self._digest = None
        self._outlived_s = min(self._outlived_s, _outlived_s(key, value))
        kind, name = key[:1], key[1:].decode()
        time_s, *numbers = _ROWS[kind].unpack_from(value)
        if kind == _TOKEN:
            self.revoked[name] = time_s
        elif kind == BACKUP_KEY:
            self.backed_up_s = time_s
        elif kind == _NODE:
            self.addresses[name] = Address(value[_ADDRESS.size :].decode(), *numbers)
        elif kind == _ISSUED:
            ends_s, bits = numbers
            scopes = frozenset(one for place, one in enumerate(_SCOPES) if bits >> place & 1)
            whose = _name_and_tenant(name)
            self.issued[whose] = Grant(*whose, scopes, time_s, ends_s)
        elif any(numbers):
            self.quotas[name] = Quota(*numbers)
        else:
            self.quotas.pop(name, None)


_NO_QUOTA: Final = Quota()


def _name_and_tenant(text: str) -> tuple[str, str]:
    name, _, tenant = text.partition("/")
    return name, tenant


def _outlived_s(key: bytes, value: bytes) -> float:
    time_s, *numbers = _ROWS[key[:1]].unpack_from(value)
    if key[:1] == _ISSUED:
        return float(numbers[0])
    return inf if any(numbers) else time_s + TOKEN_LIFETIME_MAX_S


def _checked(key: bytes, value: bytes) -> Entry:
    """Return an entry if it is well-formed or of another kind. Raises ValueError or TypeError."""
    if not (isinstance(key, bytes) and isinstance(value, bytes)):
        raise TypeError("not an entry of the access book")
    row = _ROWS.get(key[:1])
    if row is None:
        return key, value
    text_max = HOST_LENGTH_MAX if row is _ADDRESS else 0
    names = 2 if row is _GRANTED else 1
    if len(key) > 1 + names * NAME_BYTES_MAX or not row.size <= len(value) <= row.size + text_max:
        raise ValueError("not an entry of the access book")
    key[1:].decode()
    value[row.size :].decode()
    time_s, *numbers = row.unpack_from(value)
    # The bytes of -0.0 would be greater than all.
    if time_s > _TIME_MAX_S or not all(isfinite(one) and copysign(1, one) > 0 for one in numbers):
        raise ValueError("a number in the access book is out of range")
    return key, value
