"""The admin API's types for adding and retiring regions."""

from enum import StrEnum
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from kvnode.topology.settings import COPIES_MAX, NODES_MAX, NodeSettings

#: The start of the reason why a node of a region that was declared gone is not ready.
DECLARED_GONE_REASON: Final = "an operator has declared region"
#: Follows a region's name in the reason why its node is not ready before ``stele add``.
OUTSIDE_REASON: Final = "has not been added to the cluster"


class RetirementStage(StrEnum):
    """How far a region has come in leaving (``kvnode.services.regions.retirement``)."""

    NONE = "none"
    DRAINING = "draining"
    CLOSED = "closed"
    RELEASED = "released"
    LEFT = "left"


class NewRegion(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``POST /admin/regions``: the running nodes of a region, and its copies."""

    nodes: Annotated[tuple[NodeSettings, ...], Meta(min_length=1, max_length=NODES_MAX)]
    copies: Annotated[int, Meta(ge=1, le=COPIES_MAX)]
    #: Whether to run only the checks that need no new node, and add nothing.
    dry_run: bool = False
