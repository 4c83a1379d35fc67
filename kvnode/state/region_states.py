"""``RegionStates`` stores which regions belong to the cluster, and in what way each takes part.

All of that follows from a few counters for each region, which start at 0.

    name               value
    -----------------  -------------------------------------------------------------------
    REGION             its *state*: even while it is active, odd while it is declared gone
    REGION/return      twice its state, plus the stage of its latest return
    REGION/member      a ``Listing``
    REGION/retirement  three times its cancelled retirements, plus the stage of the next
    REGION/left        1 once it is released, and 2 once it has left

Rules
-----
1. Nodes keep the larger of two values. Counters may therefore arrive late, twice, out of order or
   not at all, and one operator cannot accidentally undo another's later decision.
2. A counter is stored in the same batch as all changes that follow from it
   (``kvnode.services.regions.gone_region_tracker``).
3. A region that is declared back passes through stages (``kvnode.services.regions.readmission``).
   An added region starts as one that has just been declared back.
4. The stages hold a region back only while another one serves. Otherwise no region could decide.
5. The regions are the *founders* in the cluster file and those that are *listed*, except those that
   have left. A node whose own region is neither a founder nor listed is *outside*, and takes no
   part in anything.
6. Leaving is final, and does not change a region's state. So the documents whose home it was are
   not lost (``kvnode.services.regions.retirement``).
"""

from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Final

from kvnode.storage.commit import Engine
from kvnode.storage.keys import (
    REGION_STATE_PREFIX,
    node_or_region_in_key,
    region_state_key,
    scan_prefix,
)
from kvnode.storage.rows import FixedSizeRowStruct
from kvnode.views.regions import DECLARED_GONE_REASON, OUTSIDE_REASON, RetirementStage

_REGION_STATE_ROW: Final = FixedSizeRowStruct(">Q")
_RETURN_SUFFIX: Final = "/return"
_MEMBER_SUFFIX: Final = "/member"
_RETIREMENT_SUFFIX: Final = "/retirement"
_LEFT_SUFFIX: Final = "/left"
#: The state with which an added region starts.
_ADDED_STATE: Final = 2
#: The stages in the counters ``REGION/retirement`` and ``REGION/left``.
_REVERSIBLE_STAGES: Final = RetirementStage.NONE, RetirementStage.DRAINING, RetirementStage.CLOSED
_FINAL_STAGES: Final = RetirementStage.RELEASED, RetirementStage.LEFT


class ReturnStage(IntEnum):
    """How far a region has come since it was declared back."""

    REBUILDING = 0
    CATCHING_UP = 1
    SERVING = 2


class Listing(IntEnum):
    """Why a region belongs to the cluster even for a node whose file does not say so."""

    NONE = 0
    FOUNDER = 1
    ADDED = 2


def is_region_declared_gone(declared: int) -> bool:
    """Return whether a region's state counter means that an operator has declared it gone."""
    return declared % 2 == 1


def return_counter_name(region: str) -> str:
    """Return the name under which a region's return counter is stored and sent (rule 3)."""
    return region + _RETURN_SUFFIX


def is_state_counter(name: str) -> bool:
    """Return whether a counter is a region's state, and so has that region's name."""
    return "/" not in name


def first_return_counter(state: int) -> int:
    """Return the return counter of a region that has just been declared back with this state."""
    return 2 * state


def listed_regions(counters: Mapping[str, int]) -> list[str]:
    """Return the regions that some counters list, except those that have left (rule 5)."""
    listed = (name.partition("/")[0] for name in sorted(counters) if name.endswith(_MEMBER_SUFFIX))
    left = left_regions(counters)
    return [region for region in listed if region not in left]


def left_regions(counters: Mapping[str, int]) -> list[str]:
    return [
        name.partition("/")[0]
        for name, value in sorted(counters.items())
        if name.endswith(_LEFT_SUFFIX) and value >= len(_FINAL_STAGES)
    ]


def read_region_counters(engine: Engine) -> dict[str, int]:
    return {
        node_or_region_in_key(key): _REGION_STATE_ROW.unpack(value)[0]
        for key, value in scan_prefix(engine, REGION_STATE_PREFIX)
    }


class RegionStates:
    """One node's counters of all regions, and what follows from them.

    Args:
        is_founder: Whether the node's file makes its own region a founder.
    """

    def __init__(
        self, engine: Engine, own: str, others: Sequence[str], *, is_founder: bool = True
    ) -> None:
        self._engine = engine
        self._other_regions = tuple(others)
        self._is_founder = is_founder
        self.own_region = own
        #: The counters that are not 0.
        self.state_counters: dict[str, int] = {}
        #: The number of times that ``merge`` has raised a counter since this process started.
        self.change_count = 0
        #: The other regions whose majorities requests need: those rebuilt and not released.
        self.other_voting_regions = list(others)
        #: Whether this node must reject clients, because its region has yet to finish its return.
        self.is_own_region_returning = False
        #: Whether it must reject clients because it is outside, or its region retires.
        self.is_own_region_closed = not is_founder
        #: ``is_gone`` of this node's region.
        self.is_own_region_gone = not is_founder

    def state_counter_of(self, region: str) -> int:
        return self.state_counters.get(region, 0)

    def is_declared_gone(self, region: str) -> bool:
        return is_region_declared_gone(self.state_counter_of(region))

    def is_gone(self, region: str) -> bool:
        """Return whether a region is declared gone, has left, or is not in the cluster yet."""
        if self.is_outside if region == self.own_region else region not in self._other_regions:
            return True
        return self.is_declared_gone(region) or self.has_left(region)

    @property
    def other_active_regions(self) -> list[str]:
        return [region for region in self._other_regions if not self.is_gone(region)]

    @property
    def gone_regions(self) -> list[str]:
        """The regions that are declared gone, and that no operator has made the cluster forget."""
        return list(filter(self.is_declared_gone, (self.own_region, *self._other_regions)))

    # Returns

    def return_counter_of(self, region: str) -> int:
        return self.state_counter_of(return_counter_name(region))

    def return_stage_of(self, region: str) -> ReturnStage:
        """Return a region's stage, which is SERVING unless a return is in progress (rule 3)."""
        state = self.state_counter_of(region)
        stage = self.return_counter_of(region) - first_return_counter(state)
        is_returning = state and not self.is_gone(region) and 0 <= stage < ReturnStage.SERVING
        return ReturnStage(stage) if is_returning else ReturnStage.SERVING

    @property
    def returning_regions(self) -> list[str]:
        """The regions that were added or declared back, and have yet to serve."""
        regions = self.own_region, *self._other_regions
        return [name for name in regions if self.return_stage_of(name) is not ReturnStage.SERVING]

    # Additions

    def listing_of(self, region: str) -> Listing:
        return Listing(min(self.state_counter_of(region + _MEMBER_SUFFIX), Listing.ADDED))

    @property
    def is_outside(self) -> bool:
        return not (self._is_founder or self.listing_of(self.own_region))

    def first_state_of(self, region: str) -> int:
        """Return the state that a region has until it is first declared gone."""
        return _ADDED_STATE if self.listing_of(region) is Listing.ADDED else 0

    def is_being_added(self, region: str) -> bool:
        """Return whether a region has yet to serve for the first time."""
        is_first = self.state_counter_of(region) == self.first_state_of(region)
        return is_first and self.return_stage_of(region) is not ReturnStage.SERVING

    def has_own_writes(self, region: str) -> bool:
        """Return False if the other regions have all that a region has: it is new, or released."""
        if self.is_outside and region == self.own_region:
            return False
        is_rebuilding = self.return_stage_of(region) is ReturnStage.REBUILDING
        return not (self.is_released(region) or (is_rebuilding and self.is_being_added(region)))

    def was_ever_known(self, region: str) -> bool:
        names = self.own_region, *self._other_regions, *self.state_counters
        return any(name.partition("/")[0] == region for name in names)

    def counters_that_list_founders(self) -> dict[str, int]:
        """Return the counters that list all active regions.

        A region that is declared gone may have been forgotten by all files, so it is not listed.
        """
        regions = self.own_region, *self.other_active_regions
        return {region + _MEMBER_SUFFIX: Listing.FOUNDER.value for region in regions}

    def counters_that_add(self, region: str) -> dict[str, int]:
        return self.counters_that_list_founders() | {
            region + _MEMBER_SUFFIX: Listing.ADDED.value,
            region: _ADDED_STATE,
            return_counter_name(region): first_return_counter(_ADDED_STATE),
        }

    def counters_that_declare(self, region: str, *, gone: bool) -> dict[str, int]:
        """Return the counters that declare an active region gone, or such a region back."""
        counters = {region: self.state_counter_of(region) + 1}
        if not gone:
            counters[return_counter_name(region)] = first_return_counter(counters[region])
            if listed_regions(self.state_counters):
                counters[region + _MEMBER_SUFFIX] = Listing.FOUNDER.value
        return counters

    # Retirements

    def retirement_stage_of(self, region: str) -> RetirementStage:
        if final := self.state_counter_of(region + _LEFT_SUFFIX):
            return _FINAL_STAGES[min(final, len(_FINAL_STAGES)) - 1]
        counter = self.state_counter_of(region + _RETIREMENT_SUFFIX)
        return _REVERSIBLE_STAGES[counter % len(_REVERSIBLE_STAGES)]

    def has_left(self, region: str) -> bool:
        return self.retirement_stage_of(region) is RetirementStage.LEFT

    def is_released(self, region: str) -> bool:
        return self.retirement_stage_of(region) in _FINAL_STAGES

    def is_closed(self, region: str) -> bool:
        """Return whether a region has stopped serving clients and deciding takes, to retire."""
        return self.is_released(region) or (
            self.retirement_stage_of(region) is RetirementStage.CLOSED
        )

    def has_retired(self, region: str) -> bool:
        """Return whether a region has left after handing over its data, and was not lost."""
        counter = self.state_counter_of(region + _RETIREMENT_SUFFIX)
        was_closed = _REVERSIBLE_STAGES[counter % len(_REVERSIBLE_STAGES)] is RetirementStage.CLOSED
        return was_closed and self.has_left(region) and not self.is_declared_gone(region)

    @property
    def retiring_regions(self) -> dict[str, RetirementStage]:
        """The stage of each region that has started to retire, and has not left."""
        regions = self.own_region, *self._other_regions
        stages = {region: self.retirement_stage_of(region) for region in regions}
        unchanging = RetirementStage.NONE, RetirementStage.LEFT
        return {region: stage for region, stage in stages.items() if stage not in unchanging}

    def successors_of(self, region: str) -> list[str]:
        """Return the regions besides ``region`` that serve clients, and are not retiring."""
        return [
            name
            for name in (self.own_region, *self._other_regions)
            if name != region
            and not self.is_gone(name)
            and self.return_stage_of(name) is ReturnStage.SERVING
            and self.retirement_stage_of(name) is RetirementStage.NONE
        ]

    def counters_for_stage(self, region: str, stage: RetirementStage) -> dict[str, int]:
        """Return the counters that take a region to a later stage. NONE cancels its retirement."""
        if stage in _FINAL_STAGES:
            return {region + _LEFT_SUFFIX: _FINAL_STAGES.index(stage) + 1}
        name, count = region + _RETIREMENT_SUFFIX, len(_REVERSIBLE_STAGES)
        counter = self.state_counter_of(name)
        return {name: counter + (_REVERSIBLE_STAGES.index(stage) - counter) % count}

    def describe_own_problem(self) -> str:
        """Return why clients should not use this node's region, or ""."""
        own = self.own_region
        if self.is_outside:
            return f"region {own} {OUTSIDE_REASON}"
        if self.is_declared_gone(own):
            return f"{DECLARED_GONE_REASON} {own} gone"
        if self.has_left(own):
            return f"region {own} has retired"
        # Two regions that start to retire at once must not both turn their clients away.
        if self.is_closed(own) or (own in self.retiring_regions and self.successors_of(own)):
            return f"region {own} is retiring"
        is_rebuilt = self.return_stage_of(own) is not ReturnStage.REBUILDING
        activity = "catching up after its rebuild" if is_rebuilt else "being rebuilt"
        return f"region {own} is {activity}" if self.is_own_region_returning else ""

    # Changes

    def merge(self, declared: Mapping[str, int]) -> list[str]:
        """Merge counters (rule 1), and return the names of those that have changed."""
        raised = [name for name, value in declared.items() if value > self.state_counter_of(name)]
        for name in raised:
            self.state_counters[name] = declared[name]
            self._engine.put(region_state_key(name), _REGION_STATE_ROW.pack(declared[name]))
        self.change_count += bool(raised)
        self._apply_stages()
        return raised

    def set_other_regions(self, others: Sequence[str]) -> None:
        """Follow the node's rings, after the counters have added a region or removed one."""
        self._other_regions = tuple(others)
        self.change_count += 1
        self._apply_stages()

    def load_from_disk(self) -> None:
        self.state_counters |= read_region_counters(self._engine)
        self._apply_stages()

    def _apply_stages(self) -> None:
        """Update the attributes that requests read (rule 4)."""
        own, returning = self.own_region, self.returning_regions
        self.is_own_region_gone = self.is_gone(own)
        self.is_own_region_closed = self.is_outside or self.is_closed(own)
        staying = [
            region
            for region in (own, *self._other_regions)
            if not (self.is_gone(region) or self.is_released(region))
        ]
        is_any_serving = any(region not in returning for region in staying)
        self.is_own_region_returning = is_any_serving and own in returning
        self.other_voting_regions = [
            region
            for region in staying
            if region != own
            and (not is_any_serving or self.return_stage_of(region) is not ReturnStage.REBUILDING)
        ]
