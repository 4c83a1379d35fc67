"""``Admission`` decides whether this node's own condition lets it coordinate a request.

``kvnode.replica.partition_states`` decides the same for its replica of one partition.

    rejected while           CREATE  READ  DELETE  TAKE  SECRET_STATUS  SUBJECT  ERASE  WRITE
    -----------------------  ------  ----  ------  ----  -------------  -------  -----  -----
    its clock is wrong       x       (1)   (2)     x     (2)                     (2)
    its disk is low          x
    its disk is full         (3)           x       x                             x
    its region is returning  x       x     x       x     x                       x
    its region is closed     x       x     x       x     x              x        x
    its backup may be ahead  x       x     x       x     x              x
    its region is gone                                   x                              x
    it joins or leaves                                                                  x
    its disk is unconfirmed                                                             x

SUBJECT is an application's listing or erasure of a subject, or its poll of that erasure. ERASE is
an operator's erasure of a document, which a restore may replay. WRITE is the last step of every
create, delete and take, and also stores other regions' records.

(1) Only if the result depends on the time (``kvnode.coordinator.clock_checks``). (2) Rejected just
before the clock is used; every request that may have waited repeats that check. (3) A full disk
counts as low from the next disk check on.

A region is closed before it is added, and from a late stage of its retirement. Its nodes also
start no search for an operator's erasure (SEARCH).

Native reads bypass this table. They need the replica's right to answer alone, which a wrong clock,
a returning or closed region and a backup that may be ahead all withdraw. An erasure needs a
majority, which only its own search can show (``kvnode.services.removal.erasure_coordinator``, rule
12).
"""

from collections.abc import Callable
from typing import Final

from kvnode.coordinator.clock_checks import wrong_clock_error
from kvnode.coordinator.context import CoordinatorContext
from kvnode.errors import DiskLow, NotActiveMember, StoreError, Unavailable


class Admission:
    """The conditions under which a node coordinates no requests of some kind."""

    def __init__(self, context: CoordinatorContext) -> None:
        self._context = context
        self._regions = context.node_state.region_states
        #: Whether this node may coordinate writes. It may not while it is joining or leaving its
        #: region (``kvnode.services.layout.phases``, rule 5).
        self.may_coordinate = True

    def rejection(self, request: RequestKind) -> StoreError | None:
        """Return the error for a request of this kind, or None if the node may coordinate it."""
        for condition in request:
            if (error := condition(self)) is not None:
                return error
        return None

    def require(self, request: RequestKind) -> None:
        """Raise the error of ``rejection``, if there is one."""
        if (error := self.rejection(request)) is not None:
            try:
                raise error
            finally:
                # The error's traceback holds this frame.
                del error

    # The conditions. Each returns its error while it holds.

    def wrong_clock(self) -> StoreError | None:
        guard = self._context.clock_guard
        return wrong_clock_error(guard) if guard.is_wrong else None

    def low_disk(self) -> StoreError | None:
        return self._disk_error() if self._context.replica.disk_low else None

    def full_disk(self) -> StoreError | None:
        return self._disk_error() if self._context.replica.disk.out_of_space else None

    def returning_region(self) -> StoreError | None:
        if not self._regions.is_own_region_returning:
            return None
        return Unavailable(
            f"region {self._regions.own_region} serves no clients until it has been rebuilt "
            "and has caught up: use another region, or wait until `stele status` shows it as ready"
        ).blaming_this_node()

    def closed_region(self) -> StoreError | None:
        if not self._regions.is_own_region_closed:
            return None
        problem = self._regions.describe_own_problem()
        return Unavailable(f"{problem}: use another region").blaming_this_node()

    def backup_ahead(self) -> StoreError | None:
        if not (reason := self._context.replica.states.closed_reason()):
            return None
        return Unavailable(
            f"this node serves no clients ({reason}): an operator must run `stele doctor`"
        ).blaming_this_node()

    def gone_region(self) -> StoreError | None:
        if not self._regions.is_own_region_gone:
            return None
        return self.closed_region() or self.gone_region_error()

    def joining_or_leaving(self) -> StoreError | None:
        if self.may_coordinate:
            return None
        return NotActiveMember("this node is joining or leaving its region: use another node")

    def unconfirmed_disk(self) -> StoreError | None:
        if not self._context.node_state.is_layout_unconfirmed:
            return None
        return Unavailable(
            "this node is waiting for another node of its region to confirm its disk"
        ).blaming_this_node()

    def gone_region_error(self) -> Unavailable:
        region = self._regions.own_region
        return Unavailable(
            f"an operator has declared region {region} gone: use another region, or run "
            f"`stele region back {region}`"
        ).blaming_this_node()

    def _disk_error(self) -> DiskLow:
        state = "full" if self._context.replica.disk.out_of_space else "nearly full"
        return DiskLow(
            f"the disk of node {self._context.node} is {state}: remove other files from it, or "
            "enlarge it; deleting documents frees no space until their tombstones are purged"
        )


#: A kind of request, as the conditions that reject it. The first that holds gives the error.
RequestKind = tuple[Callable[[Admission], StoreError | None], ...]

CREATE: Final[RequestKind] = (
    Admission.closed_region,
    Admission.backup_ahead,
    Admission.returning_region,
    Admission.wrong_clock,
    Admission.low_disk,
)
READ: Final[RequestKind] = (
    Admission.closed_region,
    Admission.backup_ahead,
    Admission.returning_region,
)
DELETE: Final[RequestKind] = (
    Admission.closed_region,
    Admission.backup_ahead,
    Admission.full_disk,
    Admission.returning_region,
)
TAKE: Final[RequestKind] = (
    Admission.closed_region,
    Admission.backup_ahead,
    Admission.wrong_clock,
    Admission.full_disk,
    Admission.returning_region,
)
SECRET_STATUS: Final[RequestKind] = (
    Admission.closed_region,
    Admission.backup_ahead,
    Admission.gone_region,
    Admission.returning_region,
)
SUBJECT: Final[RequestKind] = (
    Admission.closed_region,
    Admission.backup_ahead,
)
ERASE: Final[RequestKind] = (
    Admission.closed_region,
    Admission.full_disk,
    Admission.returning_region,
)
SEARCH: Final[RequestKind] = (Admission.closed_region,)
WRITE: Final[RequestKind] = (
    Admission.gone_region,
    Admission.joining_or_leaving,
    Admission.unconfirmed_disk,
)
