"""``RegionStates`` stores which regions are active, and which an operator has declared gone.

Each region has a *state*, a counter that operators increment. An even value means that the region
is active. An odd value means that it has been declared gone.

Rules
-----
1. A region's state starts at 0, and nodes keep the larger of two states. States may therefore
   arrive late, twice, out of order or not at all, and one operator cannot accidentally undo
   another's later decision.
2. A state is stored in the same batch as all changes that follow from it
   (``kvnode.services.regions.gone_region_tracker``).
3. A region that is declared back passes through stages (``kvnode.services.regions.readmission``).
   Its *return counter* is twice its state, plus its stage. That counter only grows too, and is
   stored and sent like the state of a region named ``REGION/return``.
4. The stages hold a region back only while another one serves. Otherwise no region could decide.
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

_REGION_STATE_ROW: Final = FixedSizeRowStruct(">Q")


def is_region_declared_gone(declared: int) -> bool:
    """Return whether a region's state counter means that an operator has declared it gone."""
    return declared % 2 == 1


class ReturnStage(IntEnum):
    """How far a region has come since it was declared back."""

    REBUILDING = 0
    CATCHING_UP = 1
    SERVING = 2


_RETURN_SUFFIX: Final = "/return"


def return_counter_name(region: str) -> str:
    """Return the name under which a region's return counter is stored and sent (rule 3)."""
    return region + _RETURN_SUFFIX


def is_return_counter(name: str) -> bool:
    return name.endswith(_RETURN_SUFFIX)


def first_return_counter(state: int) -> int:
    """Return the return counter of a region that has just been declared back with this state."""
    return 2 * state


class RegionStates:
    """Stores for each region whether it is active or an operator has declared it gone."""

    def __init__(self, engine: Engine, own: str, others: Sequence[str]) -> None:
        self._engine = engine
        self._other_regions = tuple(others)
        self.own_region = own
        #: The state and the return counter of each region whose state has ever changed.
        self.state_counters: dict[str, int] = {}
        #: The number of times that ``merge`` has raised a state since this process started.
        self.change_count = 0
        #: The other regions whose majorities requests need: the active ones that are rebuilt.
        self.other_voting_regions = list(others)
        #: Whether this node must reject clients, because its region has yet to finish its return.
        self.is_own_region_returning = False

    def state_counter_of(self, region: str) -> int:
        return self.state_counters.get(region, 0)

    def is_gone(self, region: str) -> bool:
        return is_region_declared_gone(self.state_counter_of(region))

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
        """The regions that were declared back, and have yet to finish their return."""
        regions = self.own_region, *self._other_regions
        return [name for name in regions if self.return_stage_of(name) is not ReturnStage.SERVING]

    @property
    def is_own_region_gone(self) -> bool:
        return self.is_gone(self.own_region)

    @property
    def other_active_regions(self) -> list[str]:
        return [region for region in self._other_regions if not self.is_gone(region)]

    @property
    def gone_regions(self) -> list[str]:
        return [
            region for region in (self.own_region, *self._other_regions) if self.is_gone(region)
        ]

    def merge(self, declared: Mapping[str, int]) -> list[str]:
        """Merge the region states in ``declared``, and return the regions whose state changed.

        A state is a counter that is odd while the region is declared gone. The higher value wins.
        """
        raised = [
            region for region, state in declared.items() if state > self.state_counter_of(region)
        ]
        for region in raised:
            self.state_counters[region] = declared[region]
            self._engine.put(region_state_key(region), _REGION_STATE_ROW.pack(declared[region]))
        self.change_count += bool(raised)
        self._apply_return_stages()
        return raised

    def load_from_disk(self) -> None:
        """Load the regions' state counters from the database."""
        for key, value in scan_prefix(self._engine, REGION_STATE_PREFIX):
            (self.state_counters[node_or_region_in_key(key)],) = _REGION_STATE_ROW.unpack(value)
        self._apply_return_stages()

    def _apply_return_stages(self) -> None:
        """Update the attributes that requests read (rule 4)."""
        returning, others = self.returning_regions, self.other_active_regions
        is_any_serving = bool({self.own_region, *others} - {*returning, *self.gone_regions})
        self.is_own_region_returning = is_any_serving and self.own_region in returning
        self.other_voting_regions = [
            region
            for region in others
            if not is_any_serving or self.return_stage_of(region) is not ReturnStage.REBUILDING
        ]
