"""Limits on the resources that clients may use: memory, connections and open files."""

import subprocess
import sys
from itertools import count, islice

import msgspec
import pytest
import structlog
from hypothesis import example, given
from hypothesis import strategies as st
from structlog.testing import LogCapture

from cluster.planner import plan_cluster
from kvnode.capacity.capacity import (
    MEMORY_HEADROOM_BYTES,
    SHORTAGE_WARNING_DURATION_S,
    SMALL_BYTES_MAX,
    Capacity,
    MemoryReservation,
    Resource,
)
from kvnode.capacity.heap import RELEASE_INTERVAL_S, HeapTrimmer
from kvnode.capacity.limits import (
    MemoryMonitor,
    cap_connections_to_file_limit,
    cap_request_memory_to_limit,
    connections_within_file_limit,
    fit_write_buffer_to_ballast,
    fit_write_buffer_to_memory_limit,
    overflow_connection_limit,
)
from kvnode.errors import CannotStart
from kvnode.topology.settings import HttpSettings
from kvnode.views.findings import describe_finding, make_finding
from tests.support.capacity import new_capacity, use_up_memory

MIB = 1024 * 1024


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 12)), max_size=40))
def test_large_reservations_never_exceed_three_quarters_of_the_limit(steps):
    """A rejected client keeps its earlier reservation, and all memory is released with it."""
    capacity = Capacity(HttpSettings(memory_bytes_max=28 * MIB), lambda: 0.0)
    holdings = [MemoryReservation(capacity) for _ in range(4)]
    for client, size in ((client, mib * MIB) for client, mib in steps):
        before = [holding.size for holding in holdings]
        held = holdings[client].resize(size)
        assert held == (sum(before) - before[client] + size <= 21 * MIB)
        assert holdings[client].size == (size if held else before[client])
        assert capacity.reserved_bytes == sum(holding.size for holding in holdings) <= 21 * MIB
    holdings.clear()
    assert capacity.reserved_bytes == 0


def test_small_reservation_succeeds_while_memory_is_exhausted():
    capacity = new_capacity()
    forced, small = use_up_memory(capacity, 1.01), MemoryReservation(capacity)
    assert capacity.is_memory_exhausted
    assert small.resize(SMALL_BYTES_MAX)
    assert not small.resize(SMALL_BYTES_MAX + 1)
    del forced
    assert not capacity.is_memory_exhausted


def test_burst_of_reservations_does_not_rely_on_an_old_measurement():
    capacity = Capacity(HttpSettings(), lambda: 0.0)
    capacity.read_available_memory = lambda: 100 * MIB - capacity.reserved_bytes
    capacity.measure_memory()
    burst = [MemoryReservation(capacity) for _ in range(200)]
    assert 30 < sum(memory.resize(MIB) for memory in burst) < 55


def test_freed_memory_returns_to_the_kernel_after_a_burst_or_a_rejection_and_not_otherwise():
    capacity, releases = new_capacity(), []
    capacity.release_free_memory = lambda: releases.append(1)
    trimmer, times_s = (
        HeapTrimmer(capacity),
        count(0, RELEASE_INTERVAL_S),
    )

    def releases_in_five_checks():
        releases.clear()
        for now_s in islice(times_s, 5):
            trimmer.trim_if_due(now_s)
            trimmer.trim_if_due(now_s + 1)
        return len(releases)

    use_up_memory(capacity, 0.01)
    assert releases_in_five_checks() == 0
    memory = use_up_memory(capacity)
    assert releases_in_five_checks() == 0
    del memory
    assert releases_in_five_checks() == 2
    capacity.count_rejection(Resource.MEMORY)
    assert releases_in_five_checks() == 1
    capacity.read_available_memory = lambda: 0 if not releases else 1024 * MIB
    releases.clear()
    capacity.measure_memory()
    assert releases_in_five_checks() == 1
    assert not capacity.is_machine_low_on_memory


@pytest.mark.slow
def test_release_shrinks_a_fragmented_heap():
    """Runs in a subprocess, whose heap is tuned as a node's is."""
    program = """
from kvnode.capacity.heap import release_free_memory
from kvnode.storage.leveldb import _tune_malloc
def resident_mib():
    return int(open("/proc/self/statm").read().split()[1]) // 256
_tune_malloc()
blocks = [b"x" * (1_000_000 + number) for number in range(100)]
del blocks[:-1]
before = resident_mib()
release_free_memory()
print(before - resident_mib())
"""
    assert int(subprocess.check_output([sys.executable, "-c", program])) > 80


@pytest.mark.parametrize(
    ("limit_mib", "write_buffer_mib", "requests_mib"),
    [(None, 64, 256), (4096, 64, 256), (640, 64, 256), (512, 64, 128), (256, 32, 32)],
)
def test_buffers_are_fitted_to_the_memory_limit_of_a_container(
    limit_mib, write_buffer_mib, requests_mib
):
    limit, logged = limit_mib and limit_mib * MIB, LogCapture()
    write_buffer = fit_write_buffer_to_memory_limit(64 * MIB, limit)
    log = structlog.wrap_logger(None, processors=[logged])
    http = cap_request_memory_to_limit(PLAN, limit, write_buffer, log).http
    assert (write_buffer, http.memory_bytes_max) == (write_buffer_mib * MIB, requests_mib * MIB)
    assert [line["event"] for line in logged.entries] == ["memory.bounded"] * (requests_mib < 256)


@pytest.mark.parametrize(
    ("ballast_mib", "write_buffer_mib"), [(0, 64), (160, 64), (128, 64), (20, 10), (1, 4)]
)
def test_two_write_buffers_fit_into_the_ballast(ballast_mib, write_buffer_mib):
    assert fit_write_buffer_to_ballast(64 * MIB, ballast_mib * MIB) == write_buffer_mib * MIB


def test_node_warns_for_a_limited_time_after_it_rejects_a_client_for_lack_of_capacity():
    now_s = [100.0]
    capacity = Capacity(HttpSettings(connections_max=7), lambda: now_s[0])
    assert capacity.shortage_warnings == {}
    capacity.count_rejection(Resource.CONNECTIONS)
    ((missing, why),) = capacity.shortage_warnings.items()
    assert why == "recently rejected new clients: the limit of 7 connections was reached"
    assert "connections_max" in describe_finding(make_finding(missing.value, "a1", why=why)).advice
    now_s[0] += SHORTAGE_WARNING_DURATION_S
    assert capacity.shortage_warning_text == ""
    assert capacity.usage_report().rejections_by_resource == {"connections": 1, "memory": 0}


def test_low_memory_is_reported_until_it_clears():
    left = [MEMORY_HEADROOM_BYTES + MIB]
    capacity = Capacity(HttpSettings(), lambda: 0.0, lambda: left[0])
    capacity.measure_memory()
    assert MemoryReservation(capacity).resize(MIB)
    left[0] = MEMORY_HEADROOM_BYTES - 1
    capacity.measure_memory()
    assert "only 63 MiB of memory are left" in capacity.shortage_warning_text
    assert capacity.usage_report().exhausted_resources == ["memory"]
    assert not MemoryReservation(capacity).resize(MIB)
    assert MemoryReservation(capacity).resize(1024)
    left[0] = MEMORY_HEADROOM_BYTES
    capacity.measure_memory()
    assert capacity.shortage_warning_text == ""


@pytest.mark.parametrize(
    ("line", "folder", "limit", "stat"),
    [
        ("0::/pod/node", "pod", "memory.max", "anon {0}\nfile 999999999\n"),
        ("0::/elsewhere", "", "memory.max", "anon {0}\nfile 999999999\n"),
        (
            "4:cpu:/\n7:memory:/pod/node",
            "memory/pod",
            "memory.limit_in_bytes",
            "total_rss {0}\ntotal_cache 9\n",
        ),
    ],
)
def test_memory_monitor_uses_the_tightest_cgroup_limit(tmp_path, line, folder, limit, stat):
    """The limit may be set on a parent cgroup. In a container the cgroup's path may not exist."""
    proc, groups = tmp_path / "proc", tmp_path / "groups"
    (proc / "self").mkdir(parents=True)
    (proc / "meminfo").write_text(f"MemTotal: 9 kB\nMemAvailable:   {900 * 1024} kB\n")
    (proc / "self/cgroup").write_text(f"{line}\n")
    assert MemoryMonitor(proc, groups).available_bytes() == 900 * MIB
    for name in ("pod/node", "memory/pod/node"):
        if "elsewhere" not in line:
            (groups / name).mkdir(parents=True)
            (groups / name / limit).write_text("max\n" if "max" in limit else f"{1 << 62}\n")
    (groups / folder).mkdir(parents=True, exist_ok=True)
    (groups / folder / limit).write_text(f"{512 * MIB}\n")
    (groups / folder / "memory.stat").write_text(stat.format(500 * MIB))
    assert MemoryMonitor(proc, groups).available_bytes() == 12 * MIB
    assert MemoryMonitor(proc, groups).container_limit_bytes == 512 * MIB


def test_free_memory_is_unknown_without_proc_or_cgroup_files(tmp_path):
    assert MemoryMonitor(tmp_path, tmp_path).available_bytes() is None


PLAN = plan_cluster(cluster_id="0" * 32, nodes=3, regions=2, port_base=20_000, config=None)


def wanting(connections):
    return msgspec.structs.replace(PLAN, http=HttpSettings(connections_max=connections))


@example(limit=170, wanted=1024, tables=True)
@given(limit=st.integers(1, 2**31), wanted=st.integers(1, 100_000), tables=st.booleans())
def test_low_open_file_limit_lowers_the_connection_limit_and_node_suggests_a_sufficient_ulimit(
    limit, wanted, tables
):
    """Applying the suggested ulimit must make the message go away.

    Rejecting excess clients uses only file descriptors that nothing else needs.
    """
    told = LogCapture()
    log = structlog.wrap_logger(None, processors=[told])
    room = connections_within_file_limit(limit, len(PLAN.node), tables=tables)
    try:
        found = cap_connections_to_file_limit(wanting(wanted), limit, log, tables=tables)
    except CannotStart as refusal:
        assert room < min(wanted, 16)
        said = str(refusal)
    else:
        assert found == wanting(min(wanted, room))
        refused = overflow_connection_limit(found, limit, tables=tables)
        assert 64 <= refused <= 1024
        assert found.http.connections_max + refused - 64 <= room
        if room >= wanted:
            assert told.entries == []
            return
        said = told.entries[0]["detail"]
    assert f"may open {limit} files" in said
    needed = int(said.rpartition("LimitNOFILE=")[2].split()[0])
    assert needed > limit
    assert cap_connections_to_file_limit(wanting(wanted), needed, log, tables=tables) == wanting(
        wanted
    )
    assert connections_within_file_limit(needed - 3, len(PLAN.node), tables=tables) < wanted


def test_default_settings_fit_the_default_file_limit():
    """Linux's default hard limit must allow 1,024 clients and as many rejected connections."""
    assert (
        connections_within_file_limit(4096, len(PLAN.node), tables=True)
        > HttpSettings().connections_max
    )
    assert overflow_connection_limit(PLAN, 4096, tables=True) == 1024


def test_soft_file_limit_is_raised_to_the_hard_limit():
    """Runs in a subprocess, so that the changed limit does not affect other tests."""
    program = (
        "import resource; from kvnode.capacity.limits import raise_open_file_limit;"
        "resource.setrlimit(resource.RLIMIT_NOFILE, (100, 900)); print(raise_open_file_limit());"
        "print(*resource.getrlimit(resource.RLIMIT_NOFILE))"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert done.stdout.split() == ["900", "900", "900"]
