"""Describes the cluster under test, and what a kind of request needs from it."""

import msgspec


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """All that the workload knows about a cluster. Paths are those of the workload's process."""

    #: The URLs of nodes or load balancers, by region.
    http: dict[str, list[str]]
    #: The Redis ports as HOST:PORT, by region. They must have the default consistency settings.
    redis: dict[str, list[str]] = {}
    #: The file with the CA certificate, if the cluster uses TLS.
    ca: str | None = None
    #: The token file of each tenant.
    tokens: dict[str, str] = {}
    #: The consistency level of the Python client's requests. None is the cluster's default.
    consistency: str | None = None
    #: Each client's pause between two rounds of requests.
    pause_s: float = 0.05
    #: Whether the URLs belong to a load balancer that repeats requests.
    load_balancer: bool = False
    #: The cluster's ``lifecycle.tombstone_retention_s`` and ``lifecycle.clock_skew_max_s``.
    retention_s: float = 30 * 86_400.0
    clock_skew_s: float = 5.0
    #: The cluster's ``documents.reuse_deleted_keys``.
    reuses_deleted_keys: bool = False
    #: Whether requests that name no level have the safe level, which no node of release 0.9 has.
    has_safe_level: bool = False
    #: Whether each region has three nodes and three copies, so that any two nodes are a majority.
    has_three_nodes: bool = False

    @property
    def tenants(self) -> list[str]:
        return list(self.tokens) or [""]


class Needs(msgspec.Struct, frozen=True, kw_only=True):
    """The requirements of a kind of request."""

    subjects: bool = False
    secrets: bool = False
    redis: bool = False
    safe_level: bool = False
    tenants: int = 1
    regions: int = 1

    def unmet_by(self, target: Target) -> str:
        """Return the reason why a target cannot serve the request, or "" if it can."""
        if self.redis and not target.redis:
            return "no Redis port"
        if self.safe_level and not target.has_safe_level:
            return "needs the safe level on every node"
        if len(target.tenants) < self.tenants:
            return f"needs the tokens of {self.tenants} tenants"
        if len(target.http) < self.regions:
            return f"needs {self.regions} regions"
        return ""
