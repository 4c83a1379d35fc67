"""Counts the connections and the memory that clients use, and refuses clients beyond the bounds.

Rules
-----
1. There is one bound on all memory that grows with the data that clients send, or do not read
   (``[http] memory_bytes_max``). A client that would exceed it is refused, and no other is
   affected. Everything else is small, and bounded by its number: connections, parsed requests,
   events, spans.
2. When the machine has little memory left, large requests are refused whatever the settings say,
   and so are new connections beyond a few. Otherwise the kernel would end the process, and all its
   connections with it. Existing connections are still served.
3. A shortage is a warning, and no reason for a load balancer to leave out the node. Connected
   clients are still served, and if all nodes were left out at once, no client would be.
"""

from collections.abc import Callable
from enum import Enum
from math import inf
from typing import Final

from kvnode.topology.settings import HttpSettings
from kvnode.views.nodes import CapacityView

#: A process accepts this many connections however little memory is left, so that reads stay
#: possible.
CONNECTIONS_MIN: Final = 128
#: A process can always refuse this many connections at once, beside those that it serves.
REFUSED_MIN: Final = 64
#: How much memory is kept for what is not counted here: write buffers of the database, the
#: allocator.
SPARE_BYTES: Final = 64 * 1024 * 1024
#: Requests up to this size are accepted however little memory is left. A refusal would cost as
#: much.
SMALL_BYTES: Final = 64 * 1024
#: How long ``trouble`` mentions a refusal.
WARNING_TTL_S: Final = 30.0
_MIB: Final = 1024 * 1024


class Resource(Enum):
    CONNECTIONS = "connections"
    MEMORY = "memory"


class Capacity:
    """The connections and the memory that the clients of a process use.

    Args:
        memory_left: Returns how many more bytes the process can have, or None if that is unknown.
        refused_max: How many connections may be open at once only because they are being refused.
    """

    def __init__(
        self,
        http: HttpSettings,
        now_s: Callable[[], float],
        memory_left: Callable[[], int | None] = lambda: None,
        refused_max: int = REFUSED_MIN,
    ) -> None:
        self.connections_max = http.connections_max
        self.refused_max = refused_max
        self.held_bytes_max = http.memory_bytes_max
        self.held_bytes = 0
        #: Returns the current number of connections, including those that are being refused or
        #: closed. Set by the listener.
        self.connection_count: Callable[[], int] = lambda: 0
        self.evicted_count = 0
        self.refused_count = dict.fromkeys(Resource, 0)
        self._refused_s = dict.fromkeys(Resource, -inf)
        self._now_s = now_s
        self.memory_left = memory_left
        self._left_bytes: int | None = None

    def measure_memory(self) -> None:
        self._left_bytes = self.memory_left()

    @property
    def admitted_max(self) -> int:
        """How many connections there may be at the moment (rule 2)."""
        if self._is_left(0):
            return self.connections_max
        return min(self.connections_max, CONNECTIONS_MIN)

    def take(self, size: int) -> bool:
        """Take memory for a client. If there is no room, count a refusal and return False."""
        if self.held_bytes + size > self.held_bytes_max or (
            size > SMALL_BYTES and not self._is_left(size)
        ):
            self.refuse(Resource.MEMORY)
            return False
        self.held_bytes += size
        return True

    def release(self, size: int) -> None:
        self.held_bytes -= size
        assert self.held_bytes >= 0

    def refuse(self, missing: Resource) -> None:
        self.refused_count[missing] += 1
        # If the machine itself lacks memory, ``troubles`` says so for as long as that lasts.
        if missing is not Resource.MEMORY or self._is_left(0):
            self._refused_s[missing] = self._now_s()

    @property
    def troubles(self) -> dict[Resource, str]:
        """Why clients were refused lately, to be read behind a node's name; empty if none were."""
        since_s, told = self._now_s() - WARNING_TTL_S, {}
        if not self._is_left(0):
            told[Resource.MEMORY] = (
                "refuses large requests and new clients: only "
                f"{(self._left_bytes or 0) // _MIB:,} MiB of memory are left"
            )
        elif self._refused_s[Resource.MEMORY] > since_s:
            told[Resource.MEMORY] = (
                "refused large requests lately: all clients together may hold "
                f"{self.held_bytes_max // _MIB:,} MiB of its memory"
            )
        if self._refused_s[Resource.CONNECTIONS] > since_s:
            told[Resource.CONNECTIONS] = (
                f"refused new clients lately: all {self.connections_max:,} connections were in use"
            )
        return told

    @property
    def trouble(self) -> str:
        return ", and ".join(self.troubles.values())

    def view(self) -> CapacityView:
        troubles = self.troubles
        return CapacityView(
            connections=self.connection_count(),
            connections_max=self.connections_max,
            held_bytes=self.held_bytes,
            held_bytes_max=self.held_bytes_max,
            memory_left_bytes=self._left_bytes,
            refused={missing.value: count for missing, count in self.refused_count.items()},
            made_room=self.evicted_count,
            trouble=self.trouble,
            short_of=[missing.value for missing in Resource if missing in troubles],
        )

    def _is_left(self, size: int) -> bool:
        return self._left_bytes is None or self._left_bytes >= SPARE_BYTES + size


class MemoryReservation:
    __slots__ = ("_capacity", "size")

    def __init__(self, capacity: Capacity) -> None:
        self._capacity = capacity
        self.size = 0

    def hold(self, size: int) -> bool:
        """Use ``size`` bytes from now on. Returns False if there is no room for more."""
        more = size - self.size
        if more > 0:
            if not self._capacity.take(more):
                return False
        elif more:
            self._capacity.release(-more)
        self.size = size
        return True
