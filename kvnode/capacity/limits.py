"""Reads the kernel's limits on this process: available memory and open files.

Rules
-----
1. Three things limit the available memory: the machine, the process's cgroups (such as a
   container's), and the process's rlimits. The tightest limit applies. The page cache counts as
   free, because the kernel reclaims it on demand.
2. The usual limit of 1,024 open files is a soft limit that only protects programs that use
   ``select``. At start-up, a process raises the soft limit to the hard limit. It must do so before
   it uses LevelDB, because LevelDB reads the limit only once.
3. LevelDB uses up to a fifth of the file limit for its tables. Peers and the process itself need
   some more, and the rest is for clients. A node without a free descriptor could not open a table
   or a log, and would exit.
4. The connection limit is therefore capped at the number of descriptors left for clients. If very
   few are left, the process does not start.
5. In a container, the write buffer and ``http.memory_bytes_max`` are lowered to fit its memory
   limit. Measuring the free memory is not enough: a slow upload uses its reservation only later.

Sources: proc(5), getrlimit(2); the kernel's admin-guide/cgroup-v2.rst and cgroup-v1/memory.rst;
LevelDB, util/env_posix.cc (``MaxOpenFiles``).
"""

import os
import resource
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from kvnode.capacity.capacity import MEMORY_HEADROOM_BYTES, OVERFLOW_CONNECTIONS_MIN
from kvnode.errors import CannotStart
from kvnode.runtime.log import Log
from kvnode.runtime.paths import is_dir
from kvnode.topology.settings import ClusterSettings

_PROC_DIRECTORY: Final = Path("/proc")
_CGROUP_DIRECTORY: Final = Path("/sys/fs/cgroup")
#: The ``memory.stat`` entries that the kernel cannot reclaim, for cgroup v2 and v1.
_CGROUP_V2_USED_MEMORY_KEYS: Final = ("anon", "shmem", "slab_unreclaimable", "sock")
_CGROUP_V1_USED_MEMORY_KEYS: Final = ("total_rss",)
#: In cgroup v1, a limit of at least this size means unlimited.
_CGROUP_UNLIMITED_BYTES: Final = 1 << 60
#: LevelDB may use a fifth of the process's limit on open files for its table files.
_LEVELDB_OPEN_FILES_SHARE_DIVISOR: Final = 5
#: The descriptors reserved for logs, the manifest, a compaction, operators, document services, and
#: OVERFLOW_CONNECTIONS_MIN rejected clients.
_RESERVED_FILE_DESCRIPTORS: Final = 192
#: The limit on rejected connections that stay open to receive an error. It equals the listen
#: backlog, so that all waiting clients can be rejected at once.
_OVERFLOW_CONNECTIONS_MAX: Final = 1024
#: A node that cannot serve this many concurrent clients does not start.
_CONNECTION_LIMIT_MIN: Final = 16
_MIB: Final = 1024 * 1024
#: The memory of a process without requests and write buffers, with its connections and caches.
_PROCESS_BYTES: Final = 192 * _MIB
#: A write buffer takes at most this fraction of the memory limit. A node may hold two.
_WRITE_BUFFER_FRACTION_MAX: Final = 1 / 8
#: LevelDB's own default. A small ballast shrinks a write buffer no further.
_WRITE_BUFFER_BYTES_MIN: Final = 4 * _MIB
#: ``http.memory_bytes_max`` is never lowered below this, which the largest request needs.
_REQUEST_MEMORY_BYTES_MIN: Final = 32 * _MIB


class MemoryMonitor:
    """Measures the memory available to this process. It reads the limits only once, at start-up."""

    def __init__(self, proc: Path = _PROC_DIRECTORY, groups: Path = _CGROUP_DIRECTORY) -> None:
        self._proc_directory = proc
        self._meminfo = proc / "meminfo"
        #: For each cgroup with a limit: the limit, its ``memory.stat``, and the entries that count.
        self._cgroup_limits = list(_cgroups_with_memory_limit(proc, groups))
        limits = (
            resource.getrlimit(which)[0] for which in (resource.RLIMIT_AS, resource.RLIMIT_DATA)
        )
        self._address_space_bytes_max, self._data_segment_bytes_max = limits

    @property
    def container_limit_bytes(self) -> int | None:
        """The tightest memory limit of this process's cgroups, or None if there is none."""
        return min((limit for limit, _, _ in self._cgroup_limits), default=None)

    def available_bytes(self) -> int | None:
        """Return the available memory in bytes; None if the system is not Linux."""
        available = list(self._available_bytes_per_limit())
        return max(0, min(available)) if available else None

    def _available_bytes_per_limit(self) -> Iterator[int]:
        for line in _read_lines(self._meminfo):
            if line.startswith("MemAvailable:"):
                yield int(line.split()[1]) * 1024
                break
        for limit, stat, entries in self._cgroup_limits:
            usage = dict(line.split() for line in _read_lines(stat))
            yield limit - sum(int(usage.get(name, 0)) for name in entries)
        if self._address_space_bytes_max == self._data_segment_bytes_max == resource.RLIM_INFINITY:
            return
        size, _, _, _, _, data, _ = map(
            int, "".join(_read_lines(self._proc_directory / "self/statm")).split()
        )
        for limit, pages in (
            (self._address_space_bytes_max, size),
            (self._data_segment_bytes_max, data),
        ):
            if limit != resource.RLIM_INFINITY:
                yield limit - pages * resource.getpagesize()


def _cgroups_with_memory_limit(
    proc: Path, groups: Path
) -> Iterator[tuple[int, Path, tuple[str, ...]]]:
    """Yield each cgroup with a memory limit, from the process's own up to the root.

    Each item is the limit in bytes, the path of ``memory.stat``, and the entries of that file that
    count as used memory.
    """
    for line in _read_lines(proc / "self/cgroup"):
        _, controllers, path = line.split(":", 2)
        entries: tuple[str, ...] = _CGROUP_V2_USED_MEMORY_KEYS
        if not controllers:
            top, limit_file = groups, "memory.max"
        elif "memory" in controllers.split(","):
            top, limit_file, entries = (
                groups / "memory",
                "memory.limit_in_bytes",
                _CGROUP_V1_USED_MEMORY_KEYS,
            )
        else:
            continue
        group = top / path.lstrip("/")
        if not is_dir(group):
            # In a container the path may be that of the host.
            group = top
        for ancestor in (group, *group.parents):
            limit = "".join(_read_lines(ancestor / limit_file))
            if limit.isdigit() and int(limit) < _CGROUP_UNLIMITED_BYTES:
                yield int(limit), ancestor / "memory.stat", entries
            if ancestor == top:
                break


def _read_lines(path: Path) -> list[str]:
    try:
        # An idle node does this every second, and a buffered text file costs more than the read.
        with path.open("rb", buffering=0) as file:
            return os.fsdecode(file.read()).splitlines()
    except OSError:
        return []


def fit_write_buffer_to_memory_limit(wanted_bytes: int, limit_bytes: int | None) -> int:
    """Return the size of a write buffer in a container with a memory limit of ``limit_bytes``."""
    if limit_bytes is None:
        return wanted_bytes
    return min(wanted_bytes, int(limit_bytes * _WRITE_BUFFER_FRACTION_MAX))


def fit_write_buffer_to_ballast(wanted_bytes: int, ballast_bytes: int) -> int:
    """Return the size of a write buffer, two of which fit into the disk's reserved space.

    After a full disk, LevelDB flushes one buffer, and the deletes that follow need another.
    """
    if not ballast_bytes:
        return wanted_bytes
    return min(wanted_bytes, max(ballast_bytes // 2, _WRITE_BUFFER_BYTES_MIN))


def cap_request_memory_to_limit(
    settings: ClusterSettings, limit_bytes: int | None, write_buffer_bytes: int, log: Log
) -> ClusterSettings:
    """Return the settings with ``http.memory_bytes_max`` lowered to fit a container's limit."""
    if limit_bytes is None:
        return settings
    other_bytes = _PROCESS_BYTES + 2 * write_buffer_bytes + MEMORY_HEADROOM_BYTES
    fitting = max(_REQUEST_MEMORY_BYTES_MIN, limit_bytes - other_bytes)
    if fitting >= settings.http.memory_bytes_max:
        return settings
    detail = (
        f"this process may use {limit_bytes // _MIB:,} MiB of memory, so requests get "
        f"{fitting // _MIB:,} MiB instead of the "
        f"{settings.http.memory_bytes_max // _MIB:,} MiB of http.memory_bytes_max; if they are "
        "rejected for lack of memory, raise the container's limit"
    )
    log.info("memory.bounded", limit=limit_bytes, memory_bytes_max=fitting, detail=detail)
    http = msgspec.structs.replace(settings.http, memory_bytes_max=fitting)
    return msgspec.structs.replace(settings, http=http)


def raise_open_file_limit() -> int:
    """Raise the soft limit on open files to the hard limit, and return it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return hard


def connections_within_file_limit(limit: int, peers: int, *, tables: bool) -> int:
    """Return how many client connections fit within ``limit`` open files. It may be negative.

    Args:
        peers: The number of file descriptors to reserve for connections to other nodes.
        tables: Whether to reserve file descriptors for LevelDB's table files.
    """
    return (
        limit
        - (limit // _LEVELDB_OPEN_FILES_SHARE_DIVISOR if tables else 0)
        - peers
        - _RESERVED_FILE_DESCRIPTORS
    )


def overflow_connection_limit(settings: ClusterSettings, limit: int, *, tables: bool) -> int:
    """Return how many rejected connections may stay open long enough to receive an error.

    These connections are in addition to ``http.connections_max``.

    Args:
        limit: The process's limit on open files.
        tables: Whether to reserve file descriptors for LevelDB's table files.
    """
    available = connections_within_file_limit(limit, len(settings.node), tables=tables)
    return min(
        _OVERFLOW_CONNECTIONS_MAX,
        OVERFLOW_CONNECTIONS_MIN + max(0, available - settings.http.connections_max),
    )


def cap_connections_to_file_limit(
    settings: ClusterSettings, limit: int, log: Log, *, tables: bool
) -> ClusterSettings:
    """Return the settings with ``http.connections_max`` lowered to fit the limit on open files.

    Args:
        tables: Whether to reserve file descriptors for LevelDB's table files.

    Raises:
        CannotStart: The limit on open files leaves almost no file descriptors for clients.
    """
    wanted = settings.http.connections_max
    available = connections_within_file_limit(limit, len(settings.node), tables=tables)
    if available >= wanted:
        return settings
    needed = limit + wanted - available
    if tables:
        # LevelDB also takes its share of any additional descriptors.
        needed = (
            limit
            + -(
                -(wanted - available)
                * _LEVELDB_OPEN_FILES_SHARE_DIVISOR
                // (_LEVELDB_OPEN_FILES_SHARE_DIVISOR - 1)
            )
            + 1
        )
    how_to_raise_limit = (
        f"http.connections_max = {wanted} needs {needed} files: run `ulimit -n {needed}` as root "
        f"in the shell that starts the process, or set LimitNOFILE={needed} in its systemd unit"
    )
    if available < min(wanted, _CONNECTION_LIMIT_MIN):
        raise CannotStart(
            f"this process may open {limit} files, which is too few to serve clients; "
            f"{how_to_raise_limit}"
        )
    detail = (
        f"this process may open {limit} files, so {available} clients can be connected; "
        f"{how_to_raise_limit}"
    )
    log.warning("connections.bounded", limit=limit, connections_max=available, detail=detail)
    http = msgspec.structs.replace(settings.http, connections_max=available)
    return msgspec.structs.replace(settings, http=http)
