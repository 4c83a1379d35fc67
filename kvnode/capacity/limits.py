"""What the kernel gives this process: how much more memory, and how many open files.

Rules
-----
1. Memory has three bounds, and the smallest counts: that of the machine, the limits of the control
   groups that the process is in (such as a container's), and those of the process itself. Memory in
   the page cache counts as free, for the kernel gives it back when it is needed.
2. The usual limit of 1,024 open files is a soft one, which only protects programs that use
   ``select``. A process raises it to the hard limit at its start, before it uses LevelDB, which
   reads the limit only once.
3. LevelDB keeps up to a fifth of the limit open for its tables. Peers and the process itself need
   some files too, and the rest is for clients. A node without a free file could not open a table or
   a log, and would end.
4. So the number of connections is bounded by that rest. If it is next to nothing, the process
   refuses to start.

Sources: proc(5), getrlimit(2); the kernel's admin-guide/cgroup-v2.rst and cgroup-v1/memory.rst;
LevelDB, util/env_posix.cc (``MaxOpenFiles``).
"""

import resource
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from kvnode.capacity.capacity import REFUSED_MIN
from kvnode.errors import CannotStart
from kvnode.log import Log
from kvnode.topology.settings import ClusterSettings

_PROC: Final = Path("/proc")
_GROUPS: Final = Path("/sys/fs/cgroup")
#: The lines of ``memory.stat`` with memory that the kernel can't take back: version 2, version 1.
_HELD: Final = ("anon", "shmem", "slab_unreclaimable", "sock")
_HELD_1: Final = ("total_rss",)
#: In version 1, a limit at least this large means that there is none.
_UNLIMITED: Final = 1 << 60
#: LevelDB may use one in this many files for its tables.
_TABLES_PART: Final = 5
#: Files and sockets for logs, the manifest, a compaction, operators, document services, and
#: REFUSED_MIN clients.
_OTHERS: Final = 192
#: As many clients as a listener accepts in one go can be refused at once, if there are files left.
_REFUSED_MAX: Final = 1024
#: A node that can serve fewer clients at once is not worth starting.
_CONNECTIONS_MIN: Final = 16


class MemoryMonitor:
    """Finds the bounds once, at start. After that it only reads how much memory is in use."""

    def __init__(self, proc: Path = _PROC, groups: Path = _GROUPS) -> None:
        self._proc = proc
        #: For each group with a limit: the limit, its ``memory.stat``, and the lines that count.
        self._groups = list(_limited(proc, groups))
        limits = (
            resource.getrlimit(which)[0] for which in (resource.RLIMIT_AS, resource.RLIMIT_DATA)
        )
        self._size_max, self._data_max = limits

    def left(self) -> int | None:
        """Return the number of bytes; None if the system does not tell, because it is not Linux."""
        found = list(self._found())
        return max(0, min(found)) if found else None

    def _found(self) -> Iterator[int]:
        for line in _lines(self._proc / "meminfo"):
            if line.startswith("MemAvailable:"):
                yield int(line.split()[1]) * 1024
        for limit, stat, held in self._groups:
            figures = dict(line.split() for line in _lines(stat))
            yield limit - sum(int(figures.get(name, 0)) for name in held)
        if self._size_max == self._data_max == resource.RLIM_INFINITY:
            return
        size, _, _, _, _, data, _ = map(int, "".join(_lines(self._proc / "self/statm")).split())
        for limit, pages in ((self._size_max, size), (self._data_max, data)):
            if limit != resource.RLIM_INFINITY:
                yield limit - pages * resource.getpagesize()


def _limited(proc: Path, groups: Path) -> Iterator[tuple[int, Path, tuple[str, ...]]]:
    """Yield the process's own group and all groups above it, if they have a limit."""
    for line in _lines(proc / "self/cgroup"):
        _, controllers, path = line.split(":", 2)
        held: tuple[str, ...] = _HELD
        if not controllers:
            top, limit_file = groups, "memory.max"
        elif "memory" in controllers.split(","):
            top, limit_file, held = groups / "memory", "memory.limit_in_bytes", _HELD_1
        else:
            continue
        group = top / path.lstrip("/")
        if not group.is_dir():
            # In a container the path may be that of the host.
            group = top
        for one in (group, *group.parents):
            limit = "".join(_lines(one / limit_file))
            if limit.isdigit() and int(limit) < _UNLIMITED:
                yield int(limit), one / "memory.stat", held
            if one == top:
                break


def _lines(path: Path) -> list[str]:
    try:
        return path.read_text().splitlines()
    except OSError:
        return []


def raise_file_limit() -> int:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return hard


def connections_within(limit: int, peers: int, *, tables: bool) -> int:
    """Return how many clients can be connected at once; 0 or less means that there is no room."""
    return limit - (limit // _TABLES_PART if tables else 0) - peers - _OTHERS


def refusals_within(settings: ClusterSettings, limit: int, *, tables: bool) -> int:
    """Return how many clients can be refused at once, beside all that are served."""
    room = connections_within(limit, len(settings.node), tables=tables)
    return min(_REFUSED_MAX, REFUSED_MIN + max(0, room - settings.http.connections_max))


def fit_to_file_limit(
    settings: ClusterSettings, limit: int, log: Log, *, tables: bool
) -> ClusterSettings:
    """Return the settings with no more connections than there is room for (rule 4).

    Raises:
        CannotStart: there is next to no room.
    """
    wanted = settings.http.connections_max
    room = connections_within(limit, len(settings.node), tables=tables)
    if room >= wanted:
        return settings
    needed = limit + wanted - room
    if tables:
        # LevelDB takes its part of the files that are added, too.
        needed = limit + -(-(wanted - room) * _TABLES_PART // (_TABLES_PART - 1)) + 1
    remedy = (
        f"http.connections_max = {wanted} needs {needed}: run `ulimit -n {needed}` as root in the "
        f"shell that starts it, or set LimitNOFILE={needed} in its systemd unit"
    )
    if room < min(wanted, _CONNECTIONS_MIN):
        raise CannotStart(
            f"this process may open {limit} files, which leaves no room for clients; {remedy}"
        )
    detail = f"this process may open {limit} files, so {room} clients can be connected; {remedy}"
    log.warning("connections.bounded", limit=limit, connections_max=room, detail=detail)
    http = msgspec.structs.replace(settings.http, connections_max=room)
    return msgspec.structs.replace(settings, http=http)
