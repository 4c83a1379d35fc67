"""A memory limit for components that are tested without a listener."""

from types import SimpleNamespace

from kvnode.capacity import capacity
from kvnode.capacity.capacity import Capacity, MemoryReservation
from kvnode.runtime.waits import PauseMeter
from kvnode.topology.settings import HttpSettings


def new_capacity():
    return Capacity(HttpSettings(), lambda: 0.0)


#: Stands in for the listener of a connection that is never opened.
LISTENER = SimpleNamespace(pauses=PauseMeter(None), check_for_pause=float, capacity=new_capacity())


def use_up_memory(capacity, fraction=3 / 4):
    """Return a reservation that fills ``fraction`` of the limit, as slow clients would.

    The default leaves memory only for small requests.
    """
    memory = MemoryReservation(capacity)
    memory.force(int(capacity.reserved_bytes_max * fraction))
    return memory


def count_every_record_as_large(monkeypatch):
    monkeypatch.setattr(capacity, "UNCOUNTED_RECORD_BYTES_MAX", 0)
    monkeypatch.setattr(capacity, "SMALL_BYTES_MAX", 0)
