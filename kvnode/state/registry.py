"""``ClusterRegistry`` replicates the tokens, quotas, addresses and settings that operators manage.

The registry contains the issued and revoked tokens, tenant quotas, the addresses of nodes that have
moved, the disks that have left the cluster, the state of its backups, and the values of
``stele config set``. Operators can change it on any node. Nodes gossip it
(``kvnode.services.access``), and document services poll it.

Rules
-----
1. An entry is a key and a value. Conflicts are resolved by last-writer-wins: a value starts with
   its timestamp, and the greater value wins. All registries therefore converge, even if entries
   arrive late, twice, in any order or through other nodes.
2. An operator's change gets a later timestamp than the entry that it replaces, even if the node's
   clock is behind.
3. Tokens are revoked by name. A revocation covers all tokens with that name that were issued up to
   a cutoff time. The cutoff is the current time plus the allowed clock skew, because a node with a
   fast clock may just have issued a token. Tokens that are issued after the cutoff are valid
   (``next_token_issue_time_s``).
4. ``kvnode.state.registry_kinds`` defines the encoding, expiry and limit of each kind of entry.
5. Entries of unknown kinds come from a later release. They are ignored and not stored: the node
   receives them again once it runs that release.
6. A registry that has reached its size limit rejects only operators' changes. If it also rejected
   entries from other nodes, the registries would diverge permanently. Every node has the same
   limit, so few extra entries can arrive.
"""

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf
from typing import Final

from msgspec.structs import asdict, replace

from kvnode.errors import AdminRequestRefused, CorruptBlock, Unavailable
from kvnode.security.identity import HostIdentity
from kvnode.security.tokens import TOKEN_LIFETIME_MAX_S, Grant
from kvnode.state.registry_kinds import (
    BACKUP_CLOSURE,
    ENDED_SESSION,
    FOLLOWED_BACKUP,
    FOLLOWED_TIME,
    INSTANCE_ID,
    ISSUED_TOKENS,
    KINDS,
    NODE_ADDRESS,
    QUOTA,
    REVOCATION,
    SCOPES_IN_BIT_ORDER,
    SETTING,
    Kind,
    RegistryEntry,
    RegistryValues,
    expiry_time_s,
    validate_entry,
)
from kvnode.storage.commit import Engine
from kvnode.storage.keys import ACCESS_CONTROL_PREFIX, scan_prefix
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import NodeSettings
from kvnode.views.backup import (
    RESTORE_TOKEN_QUOTA_ENTRIES_MAX,
)
from kvnode.views.follower import Closure
from kvnode.views.former_disks import (
    FormerDisk,
    encode_former_disk,
)
from kvnode.views.nodes import NodeAddress, Quota

#: The number of entries per message, which is then at most about 400 KB.
ENTRIES_PER_PAGE: Final = RESTORE_TOKEN_QUOTA_ENTRIES_MAX


class ClusterRegistry(RegistryValues):
    """One process's copy of the cluster's token revocations, quotas and node addresses.

    It is stored on disk if an engine is given.
    """

    def __init__(self, engine: Engine | None = None) -> None:
        super().__init__()
        self._engine = engine
        #: Returns a time that has certainly passed (``kvnode.clocks.guard``).
        self.certainly_passed_s: Callable[[], float] = lambda: inf
        #: Whether the revocations are known. A document service must first fetch them from a node.
        self.is_synced = True
        self._entries: dict[bytes, bytes] = {}
        self._digest: bytes | None = None
        #: When the next entry expires.
        self._next_expiry_s = inf
        #: Callbacks that run after each change, so that caches can be invalidated.
        self.change_callbacks: list[Callable[[], None]] = []

    def require_revocations_fetched(self) -> None:
        """Raise Unavailable if this process has not fetched the token revocations yet."""
        if not self.is_synced:
            raise Unavailable(
                "this service does not know yet which tokens were revoked, because it has not "
                "reached any node; check that the nodes are running and reachable, then retry"
            )

    def is_revoked(self, name: str, issued_s: int, session: str = "") -> bool:
        """Return whether a token with this name and issue time is revoked, or its session ended.

        Raises Unavailable if this process has not fetched the revocations yet.
        """
        self.require_revocations_fetched()
        return issued_s <= self.revocation_cutoffs_s.get(name, -1) or session in self.ended_sessions

    def quota(self, tenant: str) -> Quota:
        return self.quotas.get(tenant, _NO_QUOTA)

    @property
    def rpc_addresses(self) -> dict[NodeId, tuple[str, int]]:
        return {NodeId(node): (at.host, at.rpc_port) for node, at in self.addresses.items()}

    def node_address_if_moved(self, node: str, certificate: HostIdentity) -> NodeAddress | None:
        """Return a node's new address if the node has moved since its certificate was issued.

        Returns None if no address is registered, or if the certificate already lists that host. An
        address that was registered before the certificate was issued is ignored, because the node
        may have moved again since.
        """
        at = self.addresses.get(node)
        if at is None or certificate.has_host(at.host):
            return None
        ((_, value),) = self.entries_for_node_address(node)
        return at if NODE_ADDRESS.row.unpack_from(value)[0] > certificate.issued_at_s else None

    def entries_for_node_address(self, node: str) -> list[RegistryEntry]:
        """Return a list with the registry entry for a node's new address, or [] if it has none."""
        key = NODE_ADDRESS.key(node)
        return [(key, self._entries[key])] if key in self._entries else []

    def node_with_current_address(self, node: NodeSettings) -> NodeSettings:
        """Return a node's settings with its current address."""
        at = self.addresses.get(node.id)
        return node if at is None else replace(node, **asdict(at))

    def next_token_issue_time_s(self, name: str, now_s: int) -> int:
        """Return the issue time for a new token called ``name``.

        That is ``now_s``, or later if a revocation of the name would otherwise cover the new token.
        """
        return max(now_s, self.revocation_cutoffs_s.get(name, -1) + 1)

    def revoke(self, name: str, now_s: int, skew_s: int) -> list[RegistryEntry]:
        """Revoke all existing tokens with a name. Returns the entries to send to other nodes."""
        key = self._make_entry_key_within_limits(REVOCATION, name, now_s)
        return self.merge(
            [(key, REVOCATION.row.pack(self._next_entry_timestamp_s(key, now_s + skew_s)))], now_s
        )

    def end_session(self, grant: Grant, now_s: int) -> list[RegistryEntry]:
        """End the console session of a grant. Returns the entries to send to other nodes."""
        entry = ENDED_SESSION.key(grant.session), ENDED_SESSION.row.pack(grant.expires_at_s)
        return self.merge([entry], now_s)

    def record_issued_token(self, grant: Grant, now_s: int) -> list[RegistryEntry]:
        """Record a newly issued token. Returns the entries to send to other nodes."""
        key = ISSUED_TOKENS.key(f"{grant.name}/{grant.tenant}")
        before = self.issued_grants.get((grant.name, grant.tenant))
        if before is None and self._count(ISSUED_TOKENS) >= ISSUED_TOKENS.count_max:
            return []
        expires_s, scopes = grant.expires_at_s, grant.scopes
        if before is not None and before.issued_at_s > self.revocation_cutoffs_s.get(
            grant.name, -1
        ):
            expires_s, scopes = max(expires_s, before.expires_at_s), scopes | before.scopes
        bits = sum(1 << bit for bit, scope in enumerate(SCOPES_IN_BIT_ORDER) if scope in scopes)
        row = ISSUED_TOKENS.row.pack(
            self._next_entry_timestamp_s(key, grant.issued_at_s), expires_s, bits
        )
        return self.merge([(key, row)], now_s)

    def set_quota(self, tenant: str, quota: Quota, now_s: int) -> list[RegistryEntry]:
        """Set or remove a tenant's quota. Returns the entries to send to other nodes."""
        key = self._make_entry_key_within_limits(QUOTA, tenant, now_s)
        # ``abs`` only normalises -0.0.
        numbers = abs(quota.requests_per_s), abs(quota.bytes_per_s)
        return self.merge(
            [(key, QUOTA.row.pack(self._next_entry_timestamp_s(key, now_s), *numbers))], now_s
        )

    def set_address(self, node: str, address: NodeAddress, now_s: int) -> list[RegistryEntry]:
        """Set a node's new address. Returns the entries to send to other nodes."""
        key = self._make_entry_key_within_limits(NODE_ADDRESS, node, now_s)
        ports = address.http_port, address.rpc_port, address.ops_port
        row = (
            NODE_ADDRESS.row.pack(self._next_entry_timestamp_s(key, now_s), *ports)
            + address.host.encode()
        )
        return self.merge([(key, row)], now_s)

    def set_former_disk(self, disk: FormerDisk, now_s: int) -> list[RegistryEntry]:
        """Record a former disk, unless it is known to be wiped. Returns the entries to send."""
        return self.merge([encode_former_disk(disk)], now_s)

    def override_settings(self, values: Mapping[str, bytes], now_s: int) -> list[RegistryEntry]:
        """Store settings as JSON; an empty value unsets one. Returns the entries to send."""
        by_key = {SETTING.key(name): value for name, value in values.items()}
        entries = [
            (key, SETTING.row.pack(self._next_entry_timestamp_s(key, now_s)) + value)
            for key, value in by_key.items()
        ]
        return self.merge(entries, now_s)

    def set_followed_backup(self, backup_id: str, now_s: int) -> list[RegistryEntry]:
        """Name the followed backup, or none with "". Returns the entries to send to other nodes."""
        key = FOLLOWED_BACKUP.prefix
        row = FOLLOWED_BACKUP.row.pack(self._next_entry_timestamp_s(key, now_s), now_s)
        return self.merge([(key, row + backup_id.encode())], now_s)

    def set_followed_time(self, node: str, backup_id: str, at_ms: int, now_s: int) -> None:
        """Replace a node's followed time. No other node needs it, so nothing is sent."""
        key = FOLLOWED_TIME.key(node)
        row = FOLLOWED_TIME.row.pack(self._next_entry_timestamp_s(key, now_s), at_ms)
        self.merge([(key, row + backup_id.encode())], now_s)

    def adopt_instance_id(self, instance: str, now_s: int) -> list[RegistryEntry]:
        """Store a first instance id, which overrides no later one. Returns the entries to send."""
        row = INSTANCE_ID.row.pack(0)
        return self.merge([(INSTANCE_ID.prefix, row + instance.encode())], now_s)

    def set_instance_id(self, instance: str, now_s: int) -> list[RegistryEntry]:
        """Replace the instance id. Returns the entries to send to other nodes."""
        key = INSTANCE_ID.prefix
        row = INSTANCE_ID.row.pack(self._next_entry_timestamp_s(key, now_s))
        return self.merge([(key, row + instance.encode())], now_s)

    def set_backup_closure(self, closure: Closure, now_s: int) -> list[RegistryEntry]:
        """Replace the closure. Returns the entries to send to other nodes."""
        key = BACKUP_CLOSURE.prefix
        row = BACKUP_CLOSURE.row.pack(self._next_entry_timestamp_s(key, now_s), closure.commit)
        return self.merge([(key, row + (closure.backup_id + closure.instance).encode())], now_s)

    def _count(self, kind: Kind) -> int:
        return sum(known.startswith(kind.prefix) for known in self._entries)

    def _make_entry_key_within_limits(self, kind: Kind, name: str, now_s: int) -> bytes:
        self.drop_expired(now_s)
        key, count = kind.key(name), self._count(kind)
        if len(key) > 1 + kind.name_bytes_max:
            raise ValueError(
                f"the name is too long ({len(key) - 1} bytes); use at most "
                f"{kind.name_bytes_max} bytes"
            )
        if key not in self._entries and count >= kind.count_max:
            raise AdminRequestRefused(
                f"the cluster already has {count} {kind.plural_noun}, and the limit is "
                f"{kind.count_max}; retry when obsolete entries have expired (an entry expires "
                f"{TOKEN_LIFETIME_MAX_S // 86_400} days after its last change)"
            )
        return key

    def _next_entry_timestamp_s(self, key: bytes, now_s: int) -> int:
        before = self._entries.get(key)
        return now_s if before is None else max(now_s, int.from_bytes(before[:8], "big") + 1)

    def merge(self, entries: Iterable[Sequence[bytes]], now_s: int) -> list[RegistryEntry]:
        """Merge registry entries, and return those that were newer than the stored ones.

        Raises ValueError or TypeError if any entry is malformed, in which case none is merged.
        """
        checked = [validate_entry(*entry) for entry in entries]
        self.drop_expired(now_s)
        merged = []
        for key, value in checked:
            if key[:1] not in KINDS or value <= self._entries.get(key, b""):
                continue
            if expiry_time_s(key, value) <= min(now_s, self.certainly_passed_s()):
                continue
            merged.append((key, value))
            self._set_entry(key, value)
            if self._engine is not None:
                self._engine.put(ACCESS_CONTROL_PREFIX + key, value)
        if any(KINDS[key[:1]].invalidates_caches for key, _ in merged):
            for call in self.change_callbacks:
                call()
        return merged

    def page_of_entries(self, after: bytes = b"") -> list[RegistryEntry]:
        """Return up to ENTRIES_PER_PAGE entries whose keys follow ``after``, in key order."""
        keys = sorted(key for key in self._entries if key > after)
        return [(key, self._entries[key]) for key in keys[:ENTRIES_PER_PAGE]]

    def token_and_quota_entries(self) -> list[RegistryEntry]:
        """Return the token and quota entries, which stay valid after a restore from backup."""
        return [
            entry for entry in sorted(self._entries.items()) if KINDS[entry[0][:1]].is_backed_up
        ]

    @property
    def digest(self) -> bytes:
        """An 8-byte hash of the entries that rarely change, for comparing two registries."""
        if self._digest is None:
            hasher = hashlib.blake2b(digest_size=8)
            for key in sorted(self._entries):
                if not KINDS[key[:1]].changes_constantly:
                    hasher.update(bytes((len(key),)) + key + self._entries[key])
            self._digest = hasher.digest()
        return self._digest

    def load_from_disk(self, now_s: int) -> None:
        """Load the registry from the database, and drop the entries that have expired."""
        assert self._engine is not None
        for row_key, value in scan_prefix(self._engine, ACCESS_CONTROL_PREFIX):
            try:
                key, _ = validate_entry(row_key[len(ACCESS_CONTROL_PREFIX) :], value)
            except ValueError as error:
                raise CorruptBlock(
                    "the stored list of tokens, quotas and node addresses (access registry) has a "
                    f"corrupt entry: {error}"
                ) from error
            if key[:1] in KINDS:
                self._set_entry(key, value)
        self.drop_expired(now_s)

    def drop_expired(self, now_s: int) -> None:
        """Drop expired entries, such as revocations whose tokens have all expired."""
        # Use confirmed time: dropping a revocation while the clock is ahead would revive its
        # tokens.
        now_s = int(min(now_s, self.certainly_passed_s()))
        if now_s < self._next_expiry_s:
            return
        known = self._entries.items()
        for key in [key for key, value in known if expiry_time_s(key, value) <= now_s]:
            del self._entries[key]
            if remove := KINDS[key[:1]].remove:
                remove(self, key[1:].decode())
            if self._engine is not None:
                self._engine.delete(ACCESS_CONTROL_PREFIX + key)
        self._digest = None
        self._next_expiry_s = min((expiry_time_s(key, value) for key, value in known), default=inf)

    def _set_entry(self, key: bytes, value: bytes) -> None:
        self._entries[key] = value
        self._next_expiry_s = min(self._next_expiry_s, expiry_time_s(key, value))
        kind = KINDS[key[:1]]
        if not kind.changes_constantly:
            self._digest = None
        kind.apply(self, kind.decode(key, value))


_NO_QUOTA: Final = Quota()
