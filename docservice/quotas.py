"""Enforces per-tenant rate limits on one node, and counts each tenant's usage.

Rules
-----
1. A quota limits a tenant's requests per second and bytes per second on each node. Both request and
   response bodies count. Each operation of a bulk request counts as a request.
2. A request can be rejected only before it starts. Its actual cost is charged afterwards, so a
   tenant can overdraw its quota, and must then wait longer.
3. The first TENANT_LABELS_MAX tenants get their own metric label. All others are counted together.
"""

import math
from typing import Final
from weakref import WeakValueDictionary

import msgspec

from kvnode.errors import StoreError
from kvnode.runtime.ports import Clock
from kvnode.state.registry import ClusterRegistry
from kvnode.views.nodes import Quota

#: The maximum number of tenants that get their own metric label.
TENANT_LABELS_MAX: Final = 50
#: Labels for the default tenant, and for all tenants without a label of their own. No tenant can
#: have these names.
DEFAULT_TENANT_LABEL: Final = "_default"
OTHER_TENANTS_LABEL: Final = "_other"


class QuotaExceeded(StoreError):
    """The tenant has used up its quota on this node, and must wait ``retry_after_s`` seconds."""

    code = "quota-exceeded"
    retryable = True

    def __init__(self, detail: str, retry_after_s: int) -> None:
        super().__init__(detail)
        self.retry_after_s = retry_after_s


class Usage(msgspec.Struct):
    """Counts of a tenant's requests, bytes and rejections since the process started.

    To limit the number of metric labels, only the first TENANT_LABELS_MAX tenants get their own
    counts. All later tenants are counted together.
    """

    request_count: int = 0
    byte_count: int = 0
    rejected_request_count: int = 0


class _TokenBucket:
    """A token bucket that limits either requests per second or bytes per second."""

    __slots__ = ("_capacity", "_last_refill_s", "_rate_per_s", "_unit_name", "available_tokens")

    def __init__(self, per_s: float, unit: str, now_s: float) -> None:
        self._rate_per_s, self._unit_name = per_s, unit
        self._capacity = self.available_tokens = max(1.0, per_s)
        self._last_refill_s = now_s

    def seconds_until_token(self, now_s: float) -> float:
        """Refill the bucket, and return the seconds to wait until a token is available.

        The result is zero or negative if a token is available now.
        """
        if not self._rate_per_s:
            return -math.inf
        self.available_tokens = min(
            self._capacity, self.available_tokens + (now_s - self._last_refill_s) * self._rate_per_s
        )
        self._last_refill_s = now_s
        return (1.0 - self.available_tokens) / self._rate_per_s

    def __str__(self) -> str:
        return f"{self._rate_per_s:,g} {self._unit_name}"


class QuotaAccount:
    """One tenant's remaining quota on this node."""

    __slots__ = (
        "__weakref__",
        "_byte_bucket",
        "_clock",
        "_has_rate_limit",
        "_request_bucket",
        "_usage",
    )

    def __init__(self, quota: Quota, usage: Usage, clock: Clock) -> None:
        now_s = clock.monotonic_s()
        self._usage, self._clock = usage, clock
        self._request_bucket = _TokenBucket(quota.requests_per_s, "requests", now_s)
        self._byte_bucket = _TokenBucket(quota.bytes_per_s, "bytes", now_s)
        self._has_rate_limit = bool(quota.requests_per_s or quota.bytes_per_s)

    def admit_request(self) -> None:
        """Count one request against the quota, or raise QuotaExceeded if the quota is used up."""
        if self._has_rate_limit:
            now_s = self._clock.monotonic_s()
            if (
                self._request_bucket.seconds_until_token(now_s) > 0
                or self._byte_bucket.seconds_until_token(now_s) > 0
            ):
                raise self._record_rejection(now_s)
        self._usage.request_count += 1
        self._request_bucket.available_tokens -= 1

    def charge(self, size: int, requests: int = 0) -> None:
        """Deduct ``size`` bytes from the tenant's quota.

        ``admit_request`` has already deducted one request. ``requests`` is the number of additional
        requests to deduct, so that a bulk request is charged for its operations.
        """
        usage = self._usage
        usage.byte_count += size
        self._byte_bucket.available_tokens -= size
        if requests:
            usage.request_count += requests
            self._request_bucket.available_tokens -= requests

    def _record_rejection(self, now_s: float) -> QuotaExceeded:
        self._usage.rejected_request_count += 1
        bucket = max(
            self._request_bucket,
            self._byte_bucket,
            key=lambda limit: limit.seconds_until_token(now_s),
        )
        wait_s = math.ceil(bucket.seconds_until_token(now_s))
        return QuotaExceeded(
            f"The tenant's quota on this node is {bucket} per second; retry in {wait_s} s.",
            wait_s,
        )


class Quotas:
    """Tracks the remaining quota and the usage of every tenant on this node."""

    def __init__(self, access: ClusterRegistry, clock: Clock) -> None:
        self._access, self._clock = access, clock
        #: The accounts by tenant. An account is dropped once no cached ``Caller`` refers to it.
        self._accounts: WeakValueDictionary[str, QuotaAccount] = WeakValueDictionary()
        #: The usage of tenants, by metric label.
        self.usage = {DEFAULT_TENANT_LABEL: Usage(), OTHER_TENANTS_LABEL: Usage()}

    def account_for_tenant(self, tenant: str) -> QuotaAccount:
        """Return the tracker of a tenant's remaining quota, and create it if necessary."""
        account = self._accounts.get(tenant)
        if account is None:
            label = tenant or DEFAULT_TENANT_LABEL
            if label not in self.usage and len(self.usage) >= TENANT_LABELS_MAX + 2:
                label = OTHER_TENANTS_LABEL
            usage = self.usage.setdefault(label, Usage())
            account = self._accounts[tenant] = QuotaAccount(
                self._access.quota(tenant), usage, self._clock
            )
        return account

    def reset_rate_limiters(self) -> None:
        """Discard every tenant's rate limiter, so that changed quotas take effect."""
        self._accounts.clear()
