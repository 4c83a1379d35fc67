"""The bounds of each search."""

from typing import NamedTuple

from kvnode.topology.settings import (
    ClusterSettings,
    DocumentSettings,
    LifecycleSettings,
    NodeSettings,
    ReplicationSettings,
)
from tests.model.losses import SAFE_LEVEL_LOSSES, Loss
from tests.model.replicas import CLUSTER_ID
from tests.model.requests import (
    CREATE,
    DELETE,
    ERASE,
    FAILING_DELETE,
    FAILING_TAKE,
    FINISH_REPLAY,
    HOME_TAKE,
    MISDATED_CREATE,
    PUT,
    PUT_AT_ONE,
    REGIONAL_PUT,
    RELEASE,
    RESEND,
    REUSING_PUT,
    START_REPLAY,
    TAKE,
    UNREAD_DELETE,
    WEAK_CREATE,
    WEAK_DELETE,
    WEAK_RELEASE,
)
from tests.model.timeline import BUCKET_MS, RETENTION_MS, SKEW_MS

ONE_REGION, TWO_REGIONS = ("a", "a", "a"), ("a", "b")
ALWAYS, NEVER = (True,), (False,)


class Scope(NamedTuple):
    #: The region of each replica.
    regions: tuple
    #: The kinds that the first request may have, those of the second, and so on.
    turns: list
    #: The last tick. A TTL lasts for one tick, and the retention for two.
    ticks: int
    #: Whether documents have a TTL.
    ttls: tuple = (False, True)
    reuses_deleted_keys: bool = False
    #: The home that all documents name.
    home: str | None = None
    #: Whether a replica leaves, and may miss a purge.
    has_absence: bool = False

    @property
    def is_safe(self):
        """Whether all its requests have the safe level."""
        return all(kind.is_safe for turn in self.turns for kind in turn)

    @property
    def accepted_losses(self):
        return SAFE_LEVEL_LOSSES if self.is_safe else tuple(Loss)

    def with_default_of_one(self):
        """Return the same scope for a cluster in which the first puts of a key may conflict."""
        turns = [[PUT_AT_ONE if kind is PUT else kind for kind in turn] for turn in self.turns]
        return self._replace(turns=turns)

    @property
    def settings(self):
        ports = {"http_port": 1, "rpc_port": 2, "ops_port": 3}
        return ClusterSettings(
            cluster_id=CLUSTER_ID.hex(),
            replication=ReplicationSettings(partitions=1, copies=self.regions.count("a")),
            lifecycle=LifecycleSettings(
                tombstone_retention_s=RETENTION_MS / 1000,
                purge_bucket_s=BUCKET_MS / 1000,
                clock_skew_max_s=SKEW_MS / 1000,
            ),
            documents=DocumentSettings(reuse_deleted_keys=self.reuses_deleted_keys),
            node=tuple(
                NodeSettings(id=f"{region}{at}", region=region, zone=f"zone{at}", **ports)
                for at, region in enumerate(self.regions, 1)
            ),
        )


_USUAL = [PUT, DELETE, TAKE]
_TAKES_AND_ERASURE = [[PUT], [TAKE], [PUT], [TAKE], [ERASE], [PUT]]
_RELEASES = [[PUT, RELEASE, WEAK_RELEASE]] * 4
_BY_PREDECESSOR = [[PUT], [DELETE, TAKE], [REUSING_PUT], [DELETE, RELEASE, TAKE, REUSING_PUT]]
_REPLAY = [
    [PUT, START_REPLAY],
    [PUT, START_REPLAY],
    [PUT, TAKE, FINISH_REPLAY],
    [PUT, FINISH_REPLAY],
]
SCOPES = {
    "majority": Scope(ONE_REGION, [_USUAL] * 4, 3),
    "majority-reuse": Scope(ONE_REGION, [_USUAL] * 3, 3, reuses_deleted_keys=True),
    "majority-erase": Scope(ONE_REGION, _TAKES_AND_ERASURE, 3, NEVER, reuses_deleted_keys=True),
    "predecessor": Scope(ONE_REGION, _BY_PREDECESSOR, 1),
    "creates": Scope(ONE_REGION, [[CREATE, PUT, DELETE]] * 3, 2),
    "release": Scope(ONE_REGION, _RELEASES, 2, ALWAYS),
    "release-reuse": Scope(ONE_REGION, _RELEASES, 2, ALWAYS, reuses_deleted_keys=True),
    "failures": Scope(ONE_REGION, [[PUT, FAILING_TAKE, FAILING_DELETE]] * 3, 2),
    "resend": Scope(ONE_REGION, [[PUT], *[[TAKE, RESEND]] * 3], 1, ALWAYS),
    "weak": Scope(ONE_REGION, [[PUT, WEAK_CREATE, DELETE, WEAK_DELETE, UNREAD_DELETE]] * 3, 2),
    "weak-race": Scope(ONE_REGION, [[PUT, WEAK_CREATE], *[[PUT, WEAK_CREATE, WEAK_DELETE]] * 3], 1),
    "unread": Scope(ONE_REGION, [[PUT, DELETE, UNREAD_DELETE]] * 4, 1, ALWAYS),
    "regions": Scope(TWO_REGIONS, [_USUAL] * 3, 3),
    "regions-reuse": Scope(TWO_REGIONS, [_USUAL] * 4, 1, reuses_deleted_keys=True),
    "homes": Scope(
        TWO_REGIONS, [[PUT, HOME_TAKE]] * 4, 3, ALWAYS, reuses_deleted_keys=True, home="a"
    ),
    "regions-race": Scope(TWO_REGIONS, [[PUT], *[[PUT, DELETE]] * 3], 1),
    "regions-release": Scope(TWO_REGIONS, [[PUT], *[[PUT, RELEASE]] * 3], 1),
    "regions-order": Scope(TWO_REGIONS, [[PUT], *[[PUT, ERASE]] * 2], 1),
    "regional": Scope(TWO_REGIONS, [[REGIONAL_PUT, DELETE]] * 4, 1),
    "regions-erase": Scope(TWO_REGIONS, [[PUT], [PUT], *[[DELETE, ERASE]] * 2, [PUT]], 1),
    "replay": Scope(TWO_REGIONS, _REPLAY, 1, reuses_deleted_keys=True),
    "absent": Scope(ONE_REGION, [[PUT], [PUT], _USUAL, _USUAL], 3, has_absence=True),
    "absent-erase": Scope(
        ONE_REGION, _TAKES_AND_ERASURE, 3, NEVER, reuses_deleted_keys=True, has_absence=True
    ),
    "clock": Scope(TWO_REGIONS, [[MISDATED_CREATE, PUT_AT_ONE, DELETE]] * 3, 1, NEVER),
}
SCOPES |= {
    f"{name}-one": scope.with_default_of_one()
    for name, scope in SCOPES.items()
    if scope.regions == TWO_REGIONS and scope.is_safe
}
