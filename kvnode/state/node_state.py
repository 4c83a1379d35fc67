"""``NodeState`` is the durable state that describes a node and its cluster, not its documents.

It shares the storage engine with the replica. So a change here and a related change of the replica
are committed in one batch, if there is no ``await`` between them.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from kvnode.clocks.guard import ClockGuard
from kvnode.clocks.steady import SavedClockState
from kvnode.state.cluster_state import ClusterFormat, Incarnations
from kvnode.state.region_states import RegionStates
from kvnode.storage.keys import CLOCK_CHECKPOINT_KEY, CLOCK_JUMPED_KEY, layout_key
from kvnode.storage.rows import FixedSizeRowStruct
from kvnode.storage.sealing.engine import SealingEngine
from kvnode.topology.layout import Layout

#: The state that detects clock jumps across restarts (``ClockGuard.state_to_save``).
_CLOCK_CHECKPOINT_ROW: Final = FixedSizeRowStruct(">qqQ")
#: The wait of a new disk. It has its own row, because release 0.5 requires the size of the other.
_NEW_DISK_WAIT_KEY: Final = CLOCK_JUMPED_KEY + b"?"
_NEW_DISK_WAIT_ROW: Final = FixedSizeRowStruct(">qQ")
#: The values of ``CLOCK_JUMPED_KEY``.
_JUMP_SEEN: Final = b""
_JUMP_UNKNOWN: Final = b"?"


class NodeState:
    """A node's data format, incarnations, region states and clock guard.

    Args:
        region: This node's region.
        regions: All other regions.
        is_founder: Whether the cluster file makes ``region`` a founder.
    """

    def __init__(
        self,
        engine: SealingEngine,
        clock: ClockGuard,
        *,
        region: str,
        regions: Sequence[str],
        is_founder: bool = True,
    ) -> None:
        self._engine = engine
        #: Whether this node waits to learn if its region still keeps only one copy
        #: (``kvnode.services.membership.lease_manager``, rule 11).
        self.is_layout_unconfirmed = False
        self.clock_guard = clock
        self._stored_jump_mark: bytes | None = None
        self.format = ClusterFormat(engine)
        self.incarnations = Incarnations(engine)
        self.region_states = RegionStates(engine, region, regions, is_founder=is_founder)

    def load_from_disk(self) -> None:
        """Load the state from the database. Call this once, before the replica is loaded."""
        self._engine.ensure_key_files()
        checkpoint = self._engine.get(CLOCK_CHECKPOINT_KEY)
        if checkpoint is not None:
            trusted_ms, jump_ms, waited_ms = _CLOCK_CHECKPOINT_ROW.unpack(checkpoint)
            self._stored_jump_mark = mark = self._engine.get(CLOCK_JUMPED_KEY)
            flags = mark == _JUMP_SEEN, mark == _JUMP_UNKNOWN
            row = self._engine.get(_NEW_DISK_WAIT_KEY) if mark == _JUMP_UNKNOWN else None
            wait = () if row is None else _NEW_DISK_WAIT_ROW.unpack(row)
            self.clock_guard.restore_saved_state(
                SavedClockState(trusted_ms, jump_ms, waited_ms, *flags, *wait)
            )
        self.incarnations.load_from_disk()
        self.region_states.load_from_disk()

    def store_clock_checkpoint(self) -> None:
        """Save the state that detects clock jumps across restarts, in the current batch."""
        *times_ms, has_jumped, is_unknown, since_ms, waited_ms = msgspec.structs.astuple(
            self.clock_guard.state_to_save()
        )
        if is_unknown:
            self._engine.put(_NEW_DISK_WAIT_KEY, _NEW_DISK_WAIT_ROW.pack(since_ms, waited_ms))
        elif self._stored_jump_mark == _JUMP_UNKNOWN:
            self._engine.delete(_NEW_DISK_WAIT_KEY)
        self._engine.put(CLOCK_CHECKPOINT_KEY, _CLOCK_CHECKPOINT_ROW.pack(*times_ms))
        mark = _JUMP_UNKNOWN if is_unknown else _JUMP_SEEN if has_jumped else None
        if mark != self._stored_jump_mark:
            if mark is None:
                self._engine.delete(CLOCK_JUMPED_KEY)
            else:
                self._engine.put(CLOCK_JUMPED_KEY, mark)
            self._stored_jump_mark = mark

    def put_layout(self, layout: Layout) -> None:
        """Store a region's layout in the current batch."""
        self._engine.put(layout_key(layout.region), layout.encoded)
