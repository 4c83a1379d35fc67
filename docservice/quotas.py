"""Enforces per-tenant rate limits on one node, and counts each tenant's usage.

Rules
-----
1. A quota applies to one node: how many requests, and how many bytes of bodies in both directions,
   a tenant may use each second. Each operation of a bulk request counts as a request.
2. A request can be rejected only before it starts. Its actual cost is charged afterwards, so a
   tenant can overdraw its quota, and must then wait longer.
3. The first TENANTS_NAMED tenants get their own metric label. All others are counted together.
"""

import math
from typing import Final
from weakref import WeakValueDictionary

import msgspec

from kvnode.errors import StoreError
from kvnode.ports import Clock
from kvnode.replica.access import AccessRegistry
from kvnode.views.nodes import Quota

TENANTS_NAMED: Final = 50
#: Labels for the default tenant, and for all tenants without a label of their own. No tenant can
#: have these names.
DEFAULT: Final = "_default"
OTHER: Final = "_other"


class QuotaExceeded(StoreError):
    """The tenant has used up its quota on this node, and must wait ``retry_after_s`` seconds."""

    code = "quota-exceeded"
    retryable = True

    def __init__(self, detail: str, retry_after_s: int) -> None:
        super().__init__(detail)
        self.retry_after_s = retry_after_s


class Usage(msgspec.Struct):
    """Counts of a tenant's requests, bytes and rejections since the process started.

    Tenants beyond the first TENANTS_NAMED share one instance.
    """

    request_count: int = 0
    byte_count: int = 0
    refused_count: int = 0


class _Bucket:
    """A token bucket that limits either requests per second or bytes per second."""

    __slots__ = ("_filled_s", "_per_s", "_size", "_unit", "left")

    def __init__(self, per_s: float, unit: str, now_s: float) -> None:
        self._per_s, self._unit = per_s, unit
        self._size = self.left = max(1.0, per_s)
        self._filled_s = now_s

    def wait_s(self, now_s: float) -> float:
        """Refill the bucket, and return the seconds until a token is available (<= 0: now)."""
        if not self._per_s:
            return -math.inf
        self.left = min(self._size, self.left + (now_s - self._filled_s) * self._per_s)
        self._filled_s = now_s
        return (1.0 - self.left) / self._per_s

    def __str__(self) -> str:
        return f"{self._per_s:,g} {self._unit}"


class Account:
    """One tenant's remaining quota on this node."""

    __slots__ = ("__weakref__", "_bytes", "_clock", "_is_limited", "_requests", "_usage")

    def __init__(self, quota: Quota, usage: Usage, clock: Clock) -> None:
        now_s = clock.monotonic_s()
        self._usage, self._clock = usage, clock
        self._requests = _Bucket(quota.requests_per_s, "requests", now_s)
        self._bytes = _Bucket(quota.bytes_per_s, "bytes", now_s)
        self._is_limited = bool(quota.requests_per_s or quota.bytes_per_s)

    def admit(self) -> None:
        """Count one request against the quota, or raise QuotaExceeded if the quota is used up."""
        if self._is_limited:
            now_s = self._clock.monotonic_s()
            if self._requests.wait_s(now_s) > 0 or self._bytes.wait_s(now_s) > 0:
                raise self._reject(now_s)
        self._usage.request_count += 1
        self._requests.left -= 1

    def charge(self, size: int, requests: int = 0) -> None:
        """Count ``size`` bytes and ``requests`` extra requests against the tenant's quota."""
        usage = self._usage
        usage.byte_count += size
        self._bytes.left -= size
        if requests:
            usage.request_count += requests
            self._requests.left -= requests

    def _reject(self, now_s: float) -> QuotaExceeded:
        self._usage.refused_count += 1
        bucket = max(self._requests, self._bytes, key=lambda limit: limit.wait_s(now_s))
        wait_s = math.ceil(bucket.wait_s(now_s))
        return QuotaExceeded(
            f"The tenant's quota on this node is {bucket} per second; retry in {wait_s} s.",
            wait_s,
        )


class Quotas:
    """Tracks the remaining quota and the usage of every tenant on this node."""

    def __init__(self, access: AccessRegistry, clock: Clock) -> None:
        self._access, self._clock = access, clock
        #: An account lives as long as a token of its tenant is cached.
        self._accounts: WeakValueDictionary[str, Account] = WeakValueDictionary()
        #: The usage of tenants, by metric label.
        self.usage = {DEFAULT: Usage(), OTHER: Usage()}

    def account(self, tenant: str) -> Account:
        """Return the tracker of a tenant's remaining quota, and create it if necessary."""
        account = self._accounts.get(tenant)
        if account is None:
            label = tenant or DEFAULT
            if label not in self.usage and len(self.usage) >= TENANTS_NAMED + 2:
                label = OTHER
            usage = self.usage.setdefault(label, Usage())
            account = self._accounts[tenant] = Account(
                self._access.quota(tenant), usage, self._clock
            )
        return account

    def reset(self) -> None:
        """Discard every tenant's rate limiter, so that changed quotas take effect."""
        self._accounts.clear()
