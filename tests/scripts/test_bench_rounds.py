"""Ratios from interleaved bursts: common noise cancels out, and the error bars are accurate."""

import asyncio
from itertools import repeat
from random import Random
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scripts.bench import rounds
from scripts.bench.load import Endpoint
from scripts.bench.operations import lines
from scripts.bench.requests import ROWS, Request, succeeds
from scripts.bench.rounds import CONNECTIONS, Lane, interleave, ratio
from scripts.bench.servers import Servers, Work

speeds = st.lists(st.floats(0.1, 10), min_size=2, max_size=30)


@given(speeds, st.floats(0.1, 10))
def test_throughput_ratio_is_unaffected_if_machine_speed_changes_between_rounds(speeds, true_ratio):
    """Both sides of a round run at the same machine speed, so the ratio has no error."""
    found = ratio([300 * speed * true_ratio for speed in speeds], [300 * speed for speed in speeds])
    assert found.value == pytest.approx(true_ratio)
    assert found.error == pytest.approx(0, abs=1e-9)


def test_confidence_interval_covers_true_ratio_in_95_percent_of_runs():
    """This holds even if one burst in ten includes a compaction."""
    random, true_ratio, runs = Random(1), 0.9, 400

    def bursts(cost_us):
        compactions = (100.0 * (random.random() < 0.1) for _ in range(60))
        return [cost_us * random.lognormvariate(0, 0.1) + extra for extra in compactions]

    found = [ratio(bursts(300 * true_ratio), bursts(300)) for _ in range(runs)]
    near = sum(abs(one.value - true_ratio) <= 2 * one.error for one in found)
    assert 0.92 <= near / runs <= 0.98
    assert all(0.005 < one.error < 0.05 for one in found)


def lane(name, *cpu_us):
    """Return one side's results after some rounds, each of 100 requests in a tenth of a second."""
    took_ms = [float(one) for one in range(1, 101)]
    return SimpleNamespace(name=name, cpu_us=cpu_us, took_ms=took_ms, seconds=0.1)


def test_cpu_spike_in_one_round_does_not_skew_the_ratio_between_versions():
    """Spikes hit only a few bursts, of one version in one round and of another in the next."""
    bare, here, old = lane("bare", *[50] * 10), lane("", *[100] * 9, 600), lane("old", *[100] * 10)
    for row in (ROWS[0], ROWS[-1]):
        first, second = lines(row, bare, here, [old])
        assert (first[""], second[""]) == (row.title, "… old")
        assert (first["CPU us"], first["x bare"], second["x bare"]) == (150, 3, 2)
        assert (first["this tree"], second["this tree"]) == ("", "1.000 ± 0.000")
        assert (first["p50 ms"], first["p99 ms"]) == (50, 99)
        assert first["per second"] == 1000 * row.documents


@pytest.mark.parametrize(("idle_s_max", "times_connected"), [(3600, 1), (-1, 3)])
async def test_benchmark_connections_are_replaced_after_a_long_idle_period(
    monkeypatch, idle_s_max, times_connected
):
    """Regression: HAProxy closed a lane's connections while the other lanes were measured."""
    monkeypatch.setattr(rounds, "_IDLE_S_MAX", idle_s_max)
    transports = []

    class Responder(asyncio.Protocol):
        def connection_made(self, transport):
            self.transport = transport
            transports.append(transport)

        def data_received(self, _):
            self.transport.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    async with await asyncio.get_running_loop().create_server(Responder, "127.0.0.1", 0) as server:
        work = Work([Endpoint(*server.sockets[0].getsockname())], repeat(Request(b"?", succeeds)))
        measured = Lane("lane", Servers([]), work)
        await interleave([measured], 2, 50)
        for transport in transports:
            transport.abort()
    assert len(transports) == times_connected * CONNECTIONS
    assert len(measured.took_ms) == 2 * 50
