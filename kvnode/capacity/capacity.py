"""Accounts for the connections and memory that clients use, and rejects clients over the limits.

Rules
-----
1. One limit (``[http] memory_bytes_max``) covers the memory that requests cause: their bodies, the
   records that this process holds for them as a coordinator or a replica, and unsent responses to
   clients and peers. Connections, parsed requests, small records, events and spans are not counted,
   because they are small and limited in number.
2. A large reservation fails beyond three quarters of the limit. The rest is for memory that cannot
   be denied: small reservations, and whatever a request needs after it has had an effect, such as
   the response to a take (``MemoryReservation.force``). If that exceeds the limit, memory is
   *exhausted*, and clients that do not read their responses are disconnected.
3. When the machine is low on memory, large reservations fail, and the connection limit drops to
   LOW_MEMORY_CONNECTIONS_MAX, regardless of the settings. Otherwise the kernel would kill the
   process, which would close all connections. Existing connections are still served.
4. A shortage raises a warning but does not fail the health check. A shortage may hit all nodes at
   once. If they failed the check, the load balancer would remove them all, and even connected
   clients would get no service.
"""

from collections.abc import Callable
from enum import Enum
from math import inf
from typing import Final

from kvnode.errors import ShortOfMemory
from kvnode.topology.settings import HttpSettings
from kvnode.views.formatting import format_count
from kvnode.views.nodes import ClientCapacityView

#: This many connections are accepted however low memory is, so that reads remain possible.
LOW_MEMORY_CONNECTIONS_MAX: Final = 128
#: At least this many connections beyond the limit can stay open to receive an error response.
OVERFLOW_CONNECTIONS_MIN: Final = 64
#: The memory reserve for untracked uses, such as the database's write buffers and the allocator.
MEMORY_HEADROOM_BYTES: Final = 64 * 1024 * 1024
#: A reservation, message or record up to this size is *small*. A small reservation always succeeds:
#: rejecting its request would cost as much, and the number of requests is limited.
SMALL_BYTES_MAX: Final = 64 * 1024
#: Records up to this size are not counted, which keeps the common request cheap.
UNCOUNTED_RECORD_BYTES_MAX: Final = 8 * 1024
#: A request holds a record in encoded and decoded form, or in decoded form and as a response.
_COPIES_PER_RECORD: Final = 2
#: The fraction of the limit that large reservations may use.
_LARGE_FRACTION: Final = 3 / 4
#: The available memory is measured again after this much was reserved. A burst could otherwise use
#: up the headroom between two periodic measurements.
_MEASURE_AFTER_BYTES: Final = MEMORY_HEADROOM_BYTES // 4
#: How long a rejection keeps its warning active.
SHORTAGE_WARNING_DURATION_S: Final = 30.0
_MIB: Final = 1024 * 1024


class Resource(Enum):
    """A limited resource that clients use."""

    CONNECTIONS = "connections"
    MEMORY = "memory"


class Capacity:
    """Tracks and limits the connections and memory that a process's clients are using.

    Args:
        read_available_memory: Returns how many more bytes the process can allocate, or None if that
            is unknown.
        rejection_slots_max: How many connections beyond the limit may stay open just long enough to
            receive an error response.
        release_free_memory: Returns the process's free memory to the kernel.
    """

    def __init__(
        self,
        http: HttpSettings,
        now_s: Callable[[], float],
        read_available_memory: Callable[[], int | None] = lambda: None,
        rejection_slots_max: int = OVERFLOW_CONNECTIONS_MIN,
        release_free_memory: Callable[[], None] = lambda: None,
    ) -> None:
        self.connections_max = http.connections_max
        self.rejection_slots_max = rejection_slots_max
        self.reserved_bytes_max = http.memory_bytes_max
        self.reserved_bytes = 0
        #: The highest value of ``reserved_bytes`` since ``kvnode.capacity.heap`` last reset it.
        self.reserved_bytes_peak = 0
        self._reserved_since_measurement_bytes = 0
        #: How many more large records may be read before new requests must wait for their turn.
        #: ``kvnode.capacity.scheduler`` refills it.
        self.large_records_left = 0
        #: Returns the number of connections, including those that are being rejected or closed. The
        #: listener sets this.
        self.connection_count: Callable[[], int] = lambda: 0
        #: Given the time and the pause before the listener's next check, returns a similar pause
        #: that ends when the process wakes up anyway. The node sets this.
        self.align_pause_s: Callable[[float, float], float] = lambda _, pause_s: pause_s
        self.evicted_connection_count = 0
        self.rejection_counts = dict.fromkeys(Resource, 0)
        self._last_rejection_at_s = dict.fromkeys(Resource, -inf)
        self._now_s = now_s
        self.read_available_memory = read_available_memory
        self.release_free_memory = release_free_memory
        self._available_memory_bytes = read_available_memory()

    def measure_memory(self) -> None:
        self._available_memory_bytes = self.read_available_memory()
        self._reserved_since_measurement_bytes = 0

    @property
    def is_machine_low_on_memory(self) -> bool:
        return not self._has_available_memory(0)

    @property
    def is_memory_exhausted(self) -> bool:
        """Whether memory must be taken back from clients that do not read (rule 2)."""
        return self.reserved_bytes > self.reserved_bytes_max or self.is_machine_low_on_memory

    @property
    def effective_connections_max(self) -> int:
        """The current connection limit, which is lower while the machine is low on memory."""
        if self._has_available_memory(0):
            return self.connections_max
        return min(self.connections_max, LOW_MEMORY_CONNECTIONS_MAX)

    def has_free_memory(self, size: int) -> bool:
        """Return whether a large reservation may grow by ``size`` bytes."""
        if self._reserved_since_measurement_bytes > _MEASURE_AFTER_BYTES:
            self.measure_memory()
        return (
            self.reserved_bytes + size <= self.reserved_bytes_max * _LARGE_FRACTION
            and self._has_available_memory(size)
        )

    def reserve_for_record(self, size: int) -> MemoryReservation | None:
        """Reserve memory for a request that has read a record of ``size`` bytes.

        The caller must keep the result for as long as it keeps the record. The result is None if
        the record is too small to be counted. Raises ShortOfMemory.
        """
        if size <= UNCOUNTED_RECORD_BYTES_MAX:
            return None
        if size > SMALL_BYTES_MAX and self.large_records_left:
            self.large_records_left -= 1
        memory = MemoryReservation(self)
        if not memory.resize(_COPIES_PER_RECORD * size):
            raise ShortOfMemory
        return memory

    def count_record(self, size: int) -> MemoryReservation | None:
        """Like ``reserve_for_record``, for a request that can no longer be rejected (rule 2)."""
        if size <= UNCOUNTED_RECORD_BYTES_MAX:
            return None
        memory = MemoryReservation(self)
        memory.size = size
        self.count_memory(size)
        return memory

    def count_memory(self, size: int) -> None:
        self.reserved_bytes += size
        self._reserved_since_measurement_bytes += size
        if self.reserved_bytes > self.reserved_bytes_peak:  # noqa: PLR1730 (half the time of a call)
            self.reserved_bytes_peak = self.reserved_bytes

    def release_memory(self, size: int) -> None:
        self.reserved_bytes -= size
        assert self.reserved_bytes >= 0

    def count_rejection(self, resource: Resource) -> None:
        self.rejection_counts[resource] += 1
        # A machine-wide shortage is reported by ``shortage_warnings`` for as long as it lasts.
        if resource is not Resource.MEMORY or self._has_available_memory(0):
            self._last_rejection_at_s[resource] = self._now_s()

    @property
    def shortage_warnings(self) -> dict[Resource, str]:
        """A warning message for each resource that is running out."""
        since_s, warnings = self._now_s() - SHORTAGE_WARNING_DURATION_S, {}
        if not self._has_available_memory(0):
            warnings[Resource.MEMORY] = (
                "is rejecting large requests and new clients: only "
                f"{(self._available_memory_bytes or 0) // _MIB:,} MiB of memory are left"
            )
        elif self._last_rejection_at_s[Resource.MEMORY] > since_s:
            warnings[Resource.MEMORY] = (
                "recently rejected large requests: clients reached their memory limit of "
                f"{self.reserved_bytes_max // _MIB:,} MiB"
            )
        if self._last_rejection_at_s[Resource.CONNECTIONS] > since_s:
            warnings[Resource.CONNECTIONS] = (
                "recently rejected new clients: "
                f"the limit of {format_count(self.connections_max, 'connection')} was reached"
            )
        return warnings

    @property
    def shortage_warning_text(self) -> str:
        return ", and ".join(self.shortage_warnings.values())

    def usage_report(self) -> ClientCapacityView:
        troubles = self.shortage_warnings
        return ClientCapacityView(
            connections=self.connection_count(),
            connections_max=self.connections_max,
            buffered_bytes=self.reserved_bytes,
            buffered_bytes_max=self.reserved_bytes_max,
            memory_left_bytes=self._available_memory_bytes,
            rejections_by_resource={
                resource.value: count for resource, count in self.rejection_counts.items()
            },
            closed_idle_connections=self.evicted_connection_count,
            client_rejection_reason=self.shortage_warning_text,
            exhausted_resources=[resource.value for resource in Resource if resource in troubles],
        )

    def _has_available_memory(self, size: int) -> bool:
        return (
            self._available_memory_bytes is None
            or self._available_memory_bytes >= MEMORY_HEADROOM_BYTES + size
        )


class MemoryReservation:
    """The memory that is reserved for a buffer or a record. The amount can grow and shrink.

    The memory is released when this object is freed. A request can therefore store the reservation
    beside its record, and no path can forget to release it.
    """

    __slots__ = ("_capacity", "size")

    def __init__(self, capacity: Capacity) -> None:
        self._capacity = capacity
        self.size = 0

    def __del__(self) -> None:
        self._capacity.release_memory(self.size)

    def resize(self, size: int) -> bool:
        """Resize the reservation to ``size`` bytes. Returns False if it cannot grow that far.

        A failure is counted as a rejection for lack of memory.
        """
        capacity, growth = self._capacity, size - self.size
        if growth > 0 and size > SMALL_BYTES_MAX and not capacity.has_free_memory(growth):
            capacity.count_rejection(Resource.MEMORY)
            return False
        self.force(size)
        return True

    def force(self, size: int) -> None:
        """Resize the reservation even beyond the limit, because the memory is already in use."""
        growth, self.size = size - self.size, size
        if growth > 0:
            self._capacity.count_memory(growth)
        elif growth:
            self._capacity.release_memory(-growth)
