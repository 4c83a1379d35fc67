"""The messages for adding and retiring regions. PROTOCOL.md describes them."""

from typing import Annotated

from msgspec import Meta

from kvnode.rpc.schema import FieldStruct
from kvnode.topology.settings import CurrentRegions


class RegionLayoutOffer(FieldStruct):
    """REGION_LAYOUT."""

    encoded_layout: bytes


class RetirementProgress(FieldStruct):
    """A node's response to RETIREMENT."""

    #: A digest of the region counters and layouts for which the node reports.
    membership: bytes
    #: What the node has yet to do in its region's stage; empty if it has finished.
    remaining_work: str


class RegionsReport(FieldStruct):
    """A node's response to REGIONS."""

    region: str
    is_outside: bool
    #: Why clients should not use the node's region; empty if they may.
    problem: str
    names: tuple[str, ...]
    retired_names: tuple[str, ...]
    replica_count: Annotated[int, Meta(ge=0)]

    @property
    def current_regions(self) -> CurrentRegions:
        return CurrentRegions(self.names, self.retired_names, self.replica_count)
