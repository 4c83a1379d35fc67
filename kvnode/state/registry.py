"""``ClusterRegistry`` replicates the tokens, quotas, addresses and settings that operators manage.

The registry contains the issued and revoked tokens, tenant quotas, the addresses of nodes that have
moved, the disks that have left the cluster, the time of the latest backup, and the values of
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
4. Active quotas, addresses, former disks and settings are kept forever. The other entries expire:
   - A revocation expires after TOKEN_LIFETIME_MAX_S, which is why no token may live longer.
   - The entries for a removed quota and for the backup time expire after the same period.
   - The entry that describes a name's issued tokens expires with the last of those tokens.
5. Entries of unknown kinds come from a later release. They are ignored and not stored: the node
   receives them again once it runs that release.
6. A registry that has reached its size limit rejects only operators' changes. If it also rejected
   entries from other nodes, the registries would diverge permanently. Every node has the same
   limit, so few extra entries can arrive.
"""

import hashlib
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import copysign, inf, isfinite
from typing import Final

import msgspec
from msgspec.structs import asdict, replace

from kvnode.errors import AdminRequestRefused, CorruptBlock, Unavailable
from kvnode.security.identity import HostIdentity
from kvnode.security.tokens import TOKEN_LIFETIME_MAX_S, Grant, Scope
from kvnode.storage.commit import Engine
from kvnode.storage.keys import ACCESS_CONTROL_PREFIX, scan_prefix
from kvnode.storage.rows import FixedSizeRowStruct
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import NodeSettings
from kvnode.views.backup import (
    LAST_BACKUP_TIME_KEY,
    RESTORE_TOKEN_QUOTA_ENTRIES_MAX,
    RESTORED_COPIES_KEY,
)
from kvnode.views.former_disks import (
    FORMER_DISK_KEY_PREFIX,
    REMAINS_BYTES_MAX,
    FormerDisk,
    encode_former_disk,
)
from kvnode.views.nodes import HOST_LENGTH_MAX, NodeAddress, Quota

#: The limit on a token or tenant name, in UTF-8 bytes.
NAME_BYTES_MAX: Final = 128
#: The limits on revoked names, tenant quotas and moved nodes.
REVOKED_TOKEN_NAMES_MAX: Final = 10_000
QUOTAS_MAX: Final = 1_000
NODE_ADDRESS_OVERRIDES_MAX: Final = 1_000
#: The limit on names whose issued tokens are tracked. Untracked tokens are still valid.
TRACKED_TOKEN_NAMES_MAX: Final = 10_000
#: The limit on a setting's value, as JSON. Only the three lists of ``[http]`` can come near it.
SETTING_VALUE_BYTES_MAX: Final = 8192
#: The number of entries per message, which is then at most about 400 KB.
ENTRIES_PER_PAGE: Final = RESTORE_TOKEN_QUOTA_ENTRIES_MAX

#: The first byte of a key is the entry's kind, and the name follows.
_REVOCATION_KEY_PREFIX: Final = b"t"
_QUOTA_KEY_PREFIX: Final = b"q"
_NODE_ADDRESS_KEY_PREFIX: Final = b"n"
_ISSUED_TOKENS_KEY_PREFIX: Final = b"i"
_SETTING_KEY_PREFIX: Final = b"s"
#: The revocation cutoff: tokens with the entry's name that were issued up to this time are revoked.
_REVOCATION_ROW: Final = FixedSizeRowStruct(">Q")
#: The timestamp, requests per second and bytes per second. Positive floats sort by their bytes in
#: numeric order.
_QUOTA_ROW: Final = FixedSizeRowStruct(">Qdd")
#: The timestamp and the three ports. The host follows as text.
_NODE_ADDRESS_ROW: Final = FixedSizeRowStruct(">QHHH")
#: The newest token's issue time, the latest expiry, and a bit for each scope. The key is
#: "name/tenant"; neither part can contain a slash.
_ISSUED_TOKENS_ROW: Final = FixedSizeRowStruct(">QQB")
#: The time up to which the latest complete backup covers all writes.
_LAST_BACKUP_TIME_ROW: Final = FixedSizeRowStruct(">Q")
#: The timestamp, and the replication factor of a restored backup; 0 once fewer were accepted.
_RESTORED_COPIES_ROW: Final = FixedSizeRowStruct(">QB")
#: When the disk was wiped, or 0. What remains on it follows as text.
_FORMER_DISK_ROW: Final = FixedSizeRowStruct(">Q")
#: The timestamp. The setting's value follows as JSON, unless the setting was unset.
_SETTING_ROW: Final = FixedSizeRowStruct(">Q")
#: A former disk's key: its node, region, cause and number.
_FORMER_DISK_KEY_PATTERN: Final = re.compile(rb"w([a-z0-9-]+)/([a-z0-9-]+)/([a-z]+)/([0-9]+)")
ROW_FORMAT_BY_KEY_PREFIX: Final = {
    FORMER_DISK_KEY_PREFIX: _FORMER_DISK_ROW,
    _REVOCATION_KEY_PREFIX: _REVOCATION_ROW,
    _QUOTA_KEY_PREFIX: _QUOTA_ROW,
    _NODE_ADDRESS_KEY_PREFIX: _NODE_ADDRESS_ROW,
    _ISSUED_TOKENS_KEY_PREFIX: _ISSUED_TOKENS_ROW,
    LAST_BACKUP_TIME_KEY: _LAST_BACKUP_TIME_ROW,
    _SETTING_KEY_PREFIX: _SETTING_ROW,
    RESTORED_COPIES_KEY: _RESTORED_COPIES_ROW,
}
_TEXT_BYTES_MAX_BY_KEY_PREFIX: Final = {
    _NODE_ADDRESS_KEY_PREFIX: HOST_LENGTH_MAX,
    FORMER_DISK_KEY_PREFIX: REMAINS_BYTES_MAX,
    _SETTING_KEY_PREFIX: SETTING_VALUE_BYTES_MAX,
}
_KINDS_THAT_NO_CACHE_DEPENDS_ON: Final = _ISSUED_TOKENS_KEY_PREFIX, FORMER_DISK_KEY_PREFIX
#: The scopes in the order of their bits. Add new ones only at the end.
_SCOPES_IN_BIT_ORDER: Final = (
    *(Scope.CREATE, Scope.READ, Scope.DELETE, Scope.OPERATE, Scope.METRICS),
    Scope.READ_SUBJECTS,
)
#: No real clock is this far ahead. An entry with a later timestamp could never be overwritten.
_ENTRY_TIMESTAMP_MAX_S: Final = 1 << 40

#: The key and value of an entry. Both are the same on disk and on the wire.
RegistryEntry = tuple[bytes, bytes]


class ClusterRegistry:
    """One process's copy of the cluster's token revocations, quotas and node addresses.

    It is stored on disk if an engine is given.
    """

    def __init__(self, engine: Engine | None = None) -> None:
        self._engine = engine
        #: Returns a time that has certainly passed (``kvnode.clocks.guard``).
        self.certainly_passed_s: Callable[[], float] = lambda: inf
        #: Whether the revocations are known. A document service must first fetch them from a node.
        self.is_synced = True
        self._entries: dict[bytes, bytes] = {}
        self._digest: bytes | None = None
        #: When the next entry expires.
        self._next_expiry_s = inf
        #: The revocation cutoff of each token name.
        self.revocation_cutoffs_s: dict[str, int] = {}
        #: The quota of each tenant that has one.
        self.quotas: dict[str, Quota] = {}
        #: By name and tenant, the combined scopes and the latest expiry of the issued tokens.
        self.issued_grants: dict[tuple[str, str], Grant] = {}
        #: By node id, the addresses that override those in the cluster file.
        self.addresses: dict[str, NodeAddress] = {}
        #: The disks that have left the cluster, by the key of their entry.
        self.former_disks: dict[bytes, FormerDisk] = {}
        #: The time up to which the latest complete backup covers all writes; 0 if unknown.
        self.backup_complete_until_s = 0
        #: The replication factor of a backup that was restored into fewer copies, or else 0.
        self.restored_copies = 0
        #: The values of ``stele config set``, by key (``kvnode.config.overrides``).
        self.setting_overrides: dict[str, object] = {}
        #: Callbacks that run after each change, so that caches can be invalidated.
        self.change_callbacks: list[Callable[[], None]] = []

    def require_revocations_fetched(self) -> None:
        """Raise Unavailable if this process has not fetched the token revocations yet."""
        if not self.is_synced:
            raise Unavailable(
                "this service does not know yet which tokens were revoked, because it has not "
                "reached any node; check that the nodes are running and reachable, then retry"
            )

    def is_revoked(self, name: str, issued_s: int) -> bool:
        """Return whether a token with this name and issue time is revoked.

        Raises Unavailable if this process has not fetched the revocations yet.
        """
        self.require_revocations_fetched()
        return issued_s <= self.revocation_cutoffs_s.get(name, -1)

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
        return at if _NODE_ADDRESS_ROW.unpack_from(value)[0] > certificate.issued_at_s else None

    def entries_for_node_address(self, node: str) -> list[RegistryEntry]:
        """Return a list with the registry entry for a node's new address, or [] if it has none."""
        key = _NODE_ADDRESS_KEY_PREFIX + node.encode()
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
        key = self._make_entry_key_within_limits(
            _REVOCATION_KEY_PREFIX, name, now_s, REVOKED_TOKEN_NAMES_MAX, "revoked tokens"
        )
        return self.merge(
            [(key, _REVOCATION_ROW.pack(self._next_entry_timestamp_s(key, now_s + skew_s)))], now_s
        )

    def record_issued_token(self, grant: Grant, now_s: int) -> list[RegistryEntry]:
        """Record a newly issued token. Returns the entries to send to other nodes."""
        key = _ISSUED_TOKENS_KEY_PREFIX + f"{grant.name}/{grant.tenant}".encode()
        before = self.issued_grants.get((grant.name, grant.tenant))
        count = sum(known.startswith(_ISSUED_TOKENS_KEY_PREFIX) for known in self._entries)
        if before is None and count >= TRACKED_TOKEN_NAMES_MAX:
            return []
        expires_s, scopes = grant.expires_at_s, grant.scopes
        if before is not None and before.issued_at_s > self.revocation_cutoffs_s.get(
            grant.name, -1
        ):
            expires_s, scopes = max(expires_s, before.expires_at_s), scopes | before.scopes
        bits = sum(1 << bit for bit, scope in enumerate(_SCOPES_IN_BIT_ORDER) if scope in scopes)
        row = _ISSUED_TOKENS_ROW.pack(
            self._next_entry_timestamp_s(key, grant.issued_at_s), expires_s, bits
        )
        return self.merge([(key, row)], now_s)

    def set_quota(self, tenant: str, quota: Quota, now_s: int) -> list[RegistryEntry]:
        """Set or remove a tenant's quota. Returns the entries to send to other nodes."""
        key = self._make_entry_key_within_limits(
            _QUOTA_KEY_PREFIX, tenant, now_s, QUOTAS_MAX, "tenant quotas"
        )
        # ``abs`` only normalises -0.0.
        numbers = abs(quota.requests_per_s), abs(quota.bytes_per_s)
        return self.merge(
            [(key, _QUOTA_ROW.pack(self._next_entry_timestamp_s(key, now_s), *numbers))], now_s
        )

    def set_address(self, node: str, address: NodeAddress, now_s: int) -> list[RegistryEntry]:
        """Set a node's new address. Returns the entries to send to other nodes."""
        key = self._make_entry_key_within_limits(
            _NODE_ADDRESS_KEY_PREFIX, node, now_s, NODE_ADDRESS_OVERRIDES_MAX, "node addresses"
        )
        ports = address.http_port, address.rpc_port, address.ops_port
        row = (
            _NODE_ADDRESS_ROW.pack(self._next_entry_timestamp_s(key, now_s), *ports)
            + address.host.encode()
        )
        return self.merge([(key, row)], now_s)

    def set_former_disk(self, disk: FormerDisk, now_s: int) -> list[RegistryEntry]:
        """Record a former disk, unless it is known to be wiped. Returns the entries to send."""
        return self.merge([encode_former_disk(disk)], now_s)

    def override_settings(self, values: Mapping[str, bytes], now_s: int) -> list[RegistryEntry]:
        """Store settings as JSON; an empty value unsets one. Returns the entries to send."""
        by_key = {_SETTING_KEY_PREFIX + name.encode(): value for name, value in values.items()}
        entries = [
            (key, _SETTING_ROW.pack(self._next_entry_timestamp_s(key, now_s)) + value)
            for key, value in by_key.items()
        ]
        return self.merge(entries, now_s)

    def _make_entry_key_within_limits(
        self, kind: bytes, name: str, now_s: int, limit: int, plural_noun: str
    ) -> bytes:
        self.drop_expired(now_s)
        key = kind + name.encode()
        if len(key) > 1 + NAME_BYTES_MAX:
            raise ValueError(
                f"the name is too long ({len(key) - 1} bytes); use at most {NAME_BYTES_MAX} bytes"
            )
        count = sum(known.startswith(kind) for known in self._entries)
        if key not in self._entries and count >= limit:
            raise AdminRequestRefused(
                f"the cluster already has {count} {plural_noun}, and the limit is {limit}; retry "
                "when obsolete entries have expired (an entry expires "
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
        checked = [_validate_entry(*entry) for entry in entries]
        self.drop_expired(now_s)
        merged = []
        for key, value in checked:
            if key[:1] not in ROW_FORMAT_BY_KEY_PREFIX or value <= self._entries.get(key, b""):
                continue
            if _entry_expiry_time_s(key, value) <= min(now_s, self.certainly_passed_s()):
                continue
            merged.append((key, value))
            self._set_entry(key, value)
            if self._engine is not None:
                self._engine.put(ACCESS_CONTROL_PREFIX + key, value)
        if any(key[:1] not in _KINDS_THAT_NO_CACHE_DEPENDS_ON for key, _ in merged):
            for call in self.change_callbacks:
                call()
        return merged

    def page_of_entries(self, after: bytes = b"") -> list[RegistryEntry]:
        """Return up to ENTRIES_PER_PAGE entries whose keys follow ``after``, in key order."""
        keys = sorted(key for key in self._entries if key > after)
        return [(key, self._entries[key]) for key in keys[:ENTRIES_PER_PAGE]]

    def token_and_quota_entries(self) -> list[RegistryEntry]:
        """Return the token and quota entries, which stay valid after a restore from backup."""
        kinds = _REVOCATION_KEY_PREFIX, _QUOTA_KEY_PREFIX, _ISSUED_TOKENS_KEY_PREFIX
        return [entry for entry in sorted(self._entries.items()) if entry[0][:1] in kinds]

    @property
    def digest(self) -> bytes:
        """An 8-byte hash of all entries, for comparing two registries."""
        if self._digest is None:
            hasher = hashlib.blake2b(digest_size=8)
            for key in sorted(self._entries):
                hasher.update(bytes((len(key),)) + key + self._entries[key])
            self._digest = hasher.digest()
        return self._digest

    def load_from_disk(self, now_s: int) -> None:
        """Load the registry from the database, and drop the entries that have expired."""
        assert self._engine is not None
        for row_key, value in scan_prefix(self._engine, ACCESS_CONTROL_PREFIX):
            try:
                key, _ = _validate_entry(row_key[len(ACCESS_CONTROL_PREFIX) :], value)
            except ValueError as error:
                raise CorruptBlock(
                    "the stored list of tokens, quotas and node addresses (access registry) has a "
                    f"corrupt entry: {error}"
                ) from error
            if key[:1] in ROW_FORMAT_BY_KEY_PREFIX:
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
        for key in [key for key, value in known if _entry_expiry_time_s(key, value) <= now_s]:
            del self._entries[key]
            if key.startswith(_REVOCATION_KEY_PREFIX):
                del self.revocation_cutoffs_s[key[1:].decode()]
            if key.startswith(_ISSUED_TOKENS_KEY_PREFIX):
                self.issued_grants.pop(_split_name_and_tenant(key[1:].decode()), None)
            if self._engine is not None:
                self._engine.delete(ACCESS_CONTROL_PREFIX + key)
        self._digest = None
        self._next_expiry_s = min(
            (_entry_expiry_time_s(key, value) for key, value in known), default=inf
        )

    def _set_entry(self, key: bytes, value: bytes) -> None:
        self._entries[key] = value
        self._digest = None
        self._next_expiry_s = min(self._next_expiry_s, _entry_expiry_time_s(key, value))
        kind, name = key[:1], key[1:].decode()
        time_s, *numbers = ROW_FORMAT_BY_KEY_PREFIX[kind].unpack_from(value)
        if kind == _REVOCATION_KEY_PREFIX:
            self.revocation_cutoffs_s[name] = time_s
        elif kind == LAST_BACKUP_TIME_KEY:
            self.backup_complete_until_s = time_s
        elif kind == RESTORED_COPIES_KEY:
            (self.restored_copies,) = numbers
        elif kind == _SETTING_KEY_PREFIX:
            self.setting_overrides.pop(name, None)
            if text := value[_SETTING_ROW.size :]:
                self.setting_overrides[name] = _decode_setting(text)
        elif kind == FORMER_DISK_KEY_PREFIX:
            node, region, cause, number = name.split("/")
            remains = value[_FORMER_DISK_ROW.size :].decode()
            self.former_disks[key] = FormerDisk(node, region, cause, int(number), remains, time_s)
        elif kind == _NODE_ADDRESS_KEY_PREFIX:
            self.addresses[name] = NodeAddress(value[_NODE_ADDRESS_ROW.size :].decode(), *numbers)
        elif kind == _ISSUED_TOKENS_KEY_PREFIX:
            expires_s, bits = numbers
            scopes = frozenset(
                scope for bit, scope in enumerate(_SCOPES_IN_BIT_ORDER) if bits >> bit & 1
            )
            identity = _split_name_and_tenant(name)
            self.issued_grants[identity] = Grant(*identity, scopes, time_s, expires_s)
        elif any(numbers):
            self.quotas[name] = Quota(*numbers)
        else:
            self.quotas.pop(name, None)


_NO_QUOTA: Final = Quota()


def is_needed_without_tokens(entry: RegistryEntry) -> bool:
    return entry[0][:1] in (
        FORMER_DISK_KEY_PREFIX,
        LAST_BACKUP_TIME_KEY,
        RESTORED_COPIES_KEY,
        _SETTING_KEY_PREFIX,
    )


def _decode_setting(text: bytes) -> object:
    """Decode a setting's value. Raises ValueError."""
    return msgspec.json.decode(text, type=bool | int | float | str | list[str] | None)


def _split_name_and_tenant(text: str) -> tuple[str, str]:
    name, _, tenant = text.partition("/")
    return name, tenant


def _entry_expiry_time_s(key: bytes, value: bytes) -> float:
    time_s, *numbers = ROW_FORMAT_BY_KEY_PREFIX[key[:1]].unpack_from(value)
    if key[:1] == _ISSUED_TOKENS_KEY_PREFIX:
        return float(numbers[0])
    if any(numbers) or key[:1] in (FORMER_DISK_KEY_PREFIX, _SETTING_KEY_PREFIX):
        return inf
    return float(time_s + TOKEN_LIFETIME_MAX_S)


def _validate_entry(key: bytes, value: bytes) -> RegistryEntry:
    """Return a registry entry unchanged, or raise ValueError or TypeError if it is malformed.

    An entry of an unknown kind is accepted, because it may come from a later release.
    """
    if not (isinstance(key, bytes) and isinstance(value, bytes)):
        raise TypeError(
            "invalid token, quota or node address entry (access registry): "
            "its key and its value must be bytes"
        )
    row = ROW_FORMAT_BY_KEY_PREFIX.get(key[:1])
    if row is None:
        return key, value
    text_max = _TEXT_BYTES_MAX_BY_KEY_PREFIX.get(key[:1], 0)
    names = 2 if row is _ISSUED_TOKENS_ROW else 1
    if len(key) > 1 + names * NAME_BYTES_MAX or not row.size <= len(value) <= row.size + text_max:
        raise ValueError(
            "invalid token, quota or node address entry (access registry): "
            f"its key ({len(key)} bytes) or its value ({len(value)} bytes) has the wrong size"
        )
    if row is _FORMER_DISK_ROW and not _FORMER_DISK_KEY_PATTERN.fullmatch(key):
        raise ValueError(f"invalid key of a former disk (access registry): {key!r}")
    key[1:].decode()
    if value[row.size :].decode() and row is _SETTING_ROW:
        _decode_setting(value[row.size :])
    time_s, *numbers = row.unpack_from(value)
    # The sign bit is checked because -0.0 would sort above every other value.
    if time_s > _ENTRY_TIMESTAMP_MAX_S or not all(
        isfinite(number) and copysign(1, number) > 0 for number in numbers
    ):
        raise ValueError(
            "invalid token, quota or node address entry (access registry): "
            "a timestamp or a quota in it is out of range"
        )
    return key, value
