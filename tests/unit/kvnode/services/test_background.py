"""Background work stays within its budget, yields to clients, and stops between steps."""

import asyncio
from collections import Counter
from contextlib import closing
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.rpc.timers import TimerCoalescer
from kvnode.services import background
from kvnode.services.background import BackgroundServices, background_rates
from kvnode.services.background_throttle import (
    _COUNTED_RUN_TIME_MAX_S,
    BACKGROUND_SPEED_FRACTION_MIN,
    BURST_DURATION_S,
    EVENT_LOOP_LAG_TARGET_S,
    EVENT_LOOP_TIME_SHARE,
    BackgroundThrottle,
)
from kvnode.services.id_filter_builder import IdFilterBuilder
from kvnode.services.regions.shipping import CrossRegionShipper
from kvnode.services.runner import PeriodicService, Runner
from kvnode.services.service import RunOutcome
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import AntiEntropySettings, ClusterSettings, HintSettings
from tests.simulation.loop import SimLoop
from tests.support.context import context_of
from tests.support.owners import virtually
from tests.support.rings import rings_with
from tests.support.two_machines import in_loop

RATE = 1000
ITEM_BYTES_MAX = 400
KIND = "handoff"

pauses_s = st.floats(0, 3, allow_nan=False)
lateness_s = st.floats(0, 1, allow_nan=False)


def spend_all(throttle, kind, now_s, item_bytes):
    left_bytes = allowed_bytes = throttle.allowed_bytes(kind, now_s)
    while left_bytes > 0:
        left_bytes -= item_bytes
    throttle.spend_bytes(kind, allowed_bytes - left_bytes)
    return allowed_bytes - left_bytes


def test_exhausted_bandwidth_budget_allows_no_bytes_until_it_refills():
    throttle = BackgroundThrottle({KIND: RATE})
    burst_bytes = int(RATE * BURST_DURATION_S)
    assert throttle.allowed_bytes(KIND, 10.0) == burst_bytes
    throttle.spend_bytes(KIND, burst_bytes + 100)
    left_bytes = [throttle.allowed_bytes(KIND, 10.0 + after_s) for after_s in (0, 0.05, 0.1, 0.125)]
    assert left_bytes == [0, 0, 0, 25]
    assert throttle.allowed_bytes(KIND, 99.0) == burst_bytes


def test_background_work_rate_adapts_to_event_loop_lag():
    """The speed rises by 0.1 without lag, is steady at the target lag, and halves on a stall."""
    throttle = BackgroundThrottle({})
    paces = []
    for late in (0.0, 1.5, 1.0, 99.0, 0.0, 0.5, 2.0, 99.0, 99.0, 99.0, 99.0):
        throttle.adjust_speed_to_event_loop_lag(late * EVENT_LOOP_LAG_TARGET_S)
        paces.append(throttle.speed_factor)
    expected = [
        1.0,
        0.95,
        0.95,
        0.475,
        0.575,
        0.625,
        0.525,
        0.2625,
        0.13125,
        BACKGROUND_SPEED_FRACTION_MIN,
        BACKGROUND_SPEED_FRACTION_MIN,
    ]
    assert paces == pytest.approx(expected)
    throttle = BackgroundThrottle({})
    throttle.adjust_speed_to_event_loop_lag(1.0)
    throttle.adjust_speed_to_event_loop_lag(0.0)
    assert throttle.lag_s == pytest.approx(0.09)


@given(st.lists(st.tuples(pauses_s, st.integers(1, ITEM_BYTES_MAX), lateness_s), min_size=1))
def test_bytes_sent_in_any_interval_stay_within_the_rate_plus_the_burst_size(turns):
    """Rule 1, checked between every pair of steps, including after a long idle period."""
    throttle = BackgroundThrottle({KIND: RATE})
    now_s = 50.0
    sent = []
    for pause_s, item_bytes, late_s in turns:
        now_s += pause_s
        throttle.adjust_speed_to_event_loop_lag(late_s)
        sent.append((now_s, spend_all(throttle, KIND, now_s, item_bytes)))
    for first, (began_s, _) in enumerate(sent):
        total_bytes = 0
        for ended_s, size_bytes in sent[first:]:
            total_bytes += size_bytes
            granted_bytes = RATE * (ended_s - began_s) + RATE * BURST_DURATION_S
            assert total_bytes <= granted_bytes + ITEM_BYTES_MAX + 0.01


@settings(max_examples=20)
@given(st.integers(1, ITEM_BYTES_MAX), st.lists(lateness_s, min_size=1))
def test_throttled_service_always_gets_a_minimum_bandwidth(item_bytes, late_s):
    """Rule 4: even at the lowest speed, a minimum share of the rate is available."""
    throttle = BackgroundThrottle({KIND: RATE})
    for_s = 100.0
    sent_bytes = 0
    for tick in range(int(for_s * 10)):
        throttle.adjust_speed_to_event_loop_lag(late_s[tick % len(late_s)])
        sent_bytes += spend_all(throttle, KIND, tick / 10, item_bytes)
    assert sent_bytes >= 0.99 * BACKGROUND_SPEED_FRACTION_MIN * RATE * for_s


def test_each_kind_of_background_work_has_its_own_bandwidth_limit():
    """A backlog of hints must not starve repair, or vice versa."""
    throttle = BackgroundThrottle({KIND: RATE, "antientropy": 3 * RATE})
    sent = {KIND: 0, "antientropy": 0}
    for tick in range(1000):
        for kind in sent:
            sent[kind] += spend_all(throttle, kind, tick / 10, 100)
    assert sent[KIND] == pytest.approx(RATE * 100, rel=0.01)
    assert sent["antientropy"] == pytest.approx(3 * RATE * 100, rel=0.01)


def test_unknown_kind_of_background_work_raises_key_error():
    """A kind without a configured rate is a bug in the node's wiring."""
    with pytest.raises(KeyError):
        BackgroundThrottle({KIND: RATE}).allowed_bytes("scrub", 0.0)


def run_busily(throttle, held_s, until_s):
    """Run always-busy services, and return (seconds of loop time, steps) by kind.

    They share one event loop: a step runs when its pause is over and no other step is running.
    """
    ready_s = dict.fromkeys(held_s, 0.0)
    used = dict.fromkeys(held_s, (0.0, 0))
    now_s = 0.0
    while now_s < until_s:
        kind = min(ready_s, key=lambda name: ready_s[name])
        now_s = max(now_s, ready_s[kind]) + held_s[kind]
        ready_s[kind] = now_s + throttle.required_pause_s(kind, held_s[kind], more=True)
        seconds, units = used[kind]
        used[kind] = (seconds + held_s[kind], units + 1)
    return used


units_s = st.floats(0.001, _COUNTED_RUN_TIME_MAX_S)
services = st.dictionaries(st.sampled_from("abcdef"), units_s, min_size=1)


@settings(max_examples=20)
@given(services, lateness_s)
def test_background_work_stays_within_its_share_of_loop_time(held_s, late_s):
    """Rule 2: however many services there are, the remaining time is left for clients."""
    throttle = BackgroundThrottle({})
    for _ in range(20):
        throttle.adjust_speed_to_event_loop_lag(late_s)
    for_s = 60.0
    used = run_busily(throttle, held_s, for_s)
    together_s = sum(seconds for seconds, _ in used.values())
    # Allow one extra step each, and a first step that ran before all services were known.
    beginning_s = (1 + len(held_s)) * sum(held_s.values())
    assert together_s <= EVENT_LOOP_TIME_SHARE * throttle.speed_factor * for_s + beginning_s + 1e-6


@pytest.mark.slow
@settings(max_examples=20)
@given(services)
def test_busy_services_get_equal_loop_time_regardless_of_step_length(held_s):
    """Services with long steps run less often, so they get no more time."""
    for_s = 100.0
    used = run_busily(BackgroundThrottle({}), held_s, for_s)
    fair_s = EVENT_LOOP_TIME_SHARE * for_s / len(held_s)
    for kind, (seconds, units) in used.items():
        assert units > 10, "starved"
        # Steps queue behind each other, so the error grows slightly with the number of services.
        assert 0.7 * fair_s <= seconds <= 1.1 * fair_s + 2 * held_s[kind]


def test_idle_service_leaves_its_time_share_to_the_others():
    """Scheduling is work-conserving: an idle scrub must not slow down a rebuild."""
    throttle = BackgroundThrottle({})
    alone_s = throttle.required_pause_s("a", 0.01, more=True)
    both_s = throttle.required_pause_s("b", 0.01, more=True)
    assert both_s > 2 * alone_s
    assert throttle.required_pause_s("b", 0.01, more=False) == 0.0
    assert throttle.required_pause_s("a", 0.01, more=True) == alone_s


@given(st.floats(0, 1e6))
def test_process_suspension_does_not_cause_a_long_backoff(held_s):
    """After a suspension a step may seem to have taken an hour, which must not count as work."""
    throttle = BackgroundThrottle({})
    longest_s = throttle.required_pause_s("a", _COUNTED_RUN_TIME_MAX_S, more=True)
    assert throttle.required_pause_s("a", held_s, more=True) <= longest_s


INTERVAL_S = 1.0


class VirtualTime:
    """The loop's clock, plus the time that simulated work has blocked the loop."""

    def __init__(self, loop):
        self._loop = loop
        self.worked_s = 0.0

    def wall_ms(self):
        return int(self.monotonic_s() * 1000)

    now_ms = wall_ms

    def monotonic_s(self):
        return self._loop.time() + self.worked_s


class Even:
    """Randomness without jitter: it returns the middle of the requested range."""

    def random_bytes(self, count):
        return bytes(count)

    def uniform(self, low, high):
        assert 0 < high - low < 0.2 * high, "nodes are to drift apart, and no more"
        return (low + high) / 2


class Scripted:
    """A service that returns scripted results and records when it was called."""

    name = "scripted"
    interval_s = INTERVAL_S

    def __init__(self, clock, finds, *, held_s=0.0):
        self._clock = clock
        self._finds = iter(finds)
        self._held_s = held_s
        self.began_s = []
        self.ended_s = []

    async def run_once(self):
        """Block the loop for a while, await something for a second, then block it again."""
        self.began_s.append(asyncio.get_running_loop().time())
        self._clock.worked_s += self._held_s / 2
        await asyncio.sleep(1.0)
        self._clock.worked_s += self._held_s / 2
        self.ended_s.append(asyncio.get_running_loop().time())
        return next(self._finds, RunOutcome.IDLE)

    def pauses_s(self):
        return [b - a for a, b in zip(self.ended_s, self.began_s[1:], strict=False)]


def run_for(seconds, services, throttle=None, coalescing=None):
    async def main():
        clock = VirtualTime(loop)
        runner = Runner(clock, Even(), coalescing)
        running = services(clock)
        loop.call_later(seconds, runner.stop)
        await runner.run(running, throttle or BackgroundThrottle({}))
        return running

    with closing(SimLoop(0)) as loop:
        return loop.run(main())


def test_busy_service_reruns_at_once_and_idle_service_waits_for_its_interval():
    """A backlog is processed step by step, without waiting for the interval."""
    finds = [RunOutcome.BUSY, RunOutcome.BUSY, RunOutcome.IDLE, RunOutcome.IDLE]
    (service,) = run_for(8.5, lambda clock: [Scripted(clock, finds)])
    assert service.pauses_s() == pytest.approx([0.0, 0.0, INTERVAL_S, INTERVAL_S])


def test_idle_services_wake_up_together_on_shared_timer_ticks():
    def services(clock):
        running = [Scripted(clock, []) for _ in range(3)]
        for number, service in enumerate(running, 1):
            service.interval_s = 0.37 * number
        return [*running, Scripted(clock, [RunOutcome.BUSY] * 99)]

    coalescing = TimerCoalescer(phase_s=0.03)
    throttle = SimpleNamespace(
        adjust_speed_to_event_loop_lag=lambda _: None, required_pause_s=lambda *_, more: 0.27 * more
    )
    *running, busy = run_for(30.0, services, throttle, coalescing)
    assert busy.pauses_s() == pytest.approx([0.27] * len(busy.pauses_s()))
    began_s = [at_s for service in running for at_s in service.began_s]
    assert len(began_s) > 40
    assert began_s == pytest.approx(
        [coalescing.round_down_to_interval(at_s + 1e-6) for at_s in began_s]
    )


def test_throttled_service_retries_sooner_than_its_interval():
    """Otherwise the interval, and not the rate limit, would determine the throughput."""
    (service,) = run_for(4.0, lambda clock: [Scripted(clock, [RunOutcome.THROTTLED] * 9)])
    assert max(service.pauses_s()) < INTERVAL_S
    assert min(service.pauses_s()) > 0


def test_pause_between_steps_is_proportional_to_event_loop_time_used():
    held_s = 0.04
    (service,) = run_for(9.0, lambda clock: [Scripted(clock, [RunOutcome.BUSY] * 9, held_s=held_s)])
    required_pause_s = held_s / EVENT_LOOP_TIME_SHARE - held_s
    assert service.pauses_s() == pytest.approx([required_pause_s] * (len(service.began_s) - 1))


def test_event_loop_lag_slows_background_work():
    throttle = BackgroundThrottle({})

    class Hog(Scripted):
        async def run_once(self):
            asyncio.get_running_loop().call_later(0.05, self._hold)
            return RunOutcome.IDLE

        def _hold(self):
            self._clock.worked_s += 10 * INTERVAL_S

    run_for(10.0, lambda clock: [Hog(clock, [])], throttle)
    assert throttle.speed_factor < 0.2


def test_stop_waits_for_the_running_step_and_starts_no_new_one():
    """The resources that a step uses may be closed as soon as the services have returned."""
    idle, busy = run_for(
        2.5, lambda clock: [Scripted(clock, []), Scripted(clock, [RunOutcome.BUSY] * 99)]
    )
    for service in (idle, busy):
        assert len(service.began_s) == len(service.ended_s)
    assert (idle.began_s, idle.ended_s) == ([1.0], [2.0])
    assert busy.began_s[-1] < 2.5 <= busy.ended_s[-1]


def test_throttled_service_keeps_its_share_of_event_loop_time_while_it_waits():
    """Otherwise the other services would take its share, and leave none when it resumes."""
    told = []
    throttle = SimpleNamespace(
        adjust_speed_to_event_loop_lag=lambda _: None,
        required_pause_s=lambda *_, more: told.append(more) or 0.0,
    )
    finds = [RunOutcome.BUSY, RunOutcome.THROTTLED, RunOutcome.IDLE, RunOutcome.FINISHED]
    (service,) = run_for(99.0, lambda clock: [Scripted(clock, finds)], throttle)
    assert told == [True, True, False, False]
    assert len(service.began_s) == 4, "it is never called again"


@in_loop
async def test_pause_between_service_steps_ends_on_time_or_when_the_runner_is_stopped(loop):
    runner, ran, began_s = Runner(VirtualTime(loop), Even()), [], loop.time()

    async def pause(seconds):
        await runner._pause(PeriodicService("idle", seconds, bool), seconds)
        return loop.time() - began_s

    loop.call_soon(ran.append, 1)
    assert ([await pause(0.0) for _ in range(20)], ran) == ([0.0] * 20, [1])
    assert not loop._timers_made
    loop.call_later(5.0, runner.stop)
    ended_s = await asyncio.gather(*map(pause, (1.0, 9.0, 99.0)))
    left = len(loop._timers)
    ended_s.append(await pause(99.0))
    assert ended_s == pytest.approx([1.0] + [5.0] * 3)
    assert runner._pause_futures == {}
    assert len(loop._timers) == left
    assert all(timer.cancelled() for *_, timer in loop._timers)


async def test_periodic_service_calls_its_function_on_every_run():
    called = []
    service = PeriodicService("periodic", 3.0, lambda: called.append(1))
    assert [await service.run_once() for _ in range(2)] == [RunOutcome.IDLE] * 2
    assert (called, service.interval_s) == ([1, 1], 3.0)


def test_sleeping_service_runs_soon_after_it_is_woken():
    """Wake-ups in quick succession cause one run. Stopping does not wait for the sleep to end."""

    class Sleeper(Scripted):
        async def run_once(self):
            await super().run_once()
            loop = asyncio.get_running_loop()
            woken = loop.create_future()
            loop.call_later(20.0, lambda: woken.done() or woken.set_result(None))
            return woken

    (service,) = run_for(50.0, lambda clock: [Sleeper(clock, [])])
    assert service.pauses_s() == pytest.approx([20.0 + INTERVAL_S / 2] * 2)


def test_exception_in_one_service_stops_all_services():
    """A bug must be reported, and must not leave half a node running."""

    class Broken(Scripted):
        async def run_once(self):
            raise AssertionError("a bug")

    with pytest.raises(ExceptionGroup) as caught:
        run_for(10.0, lambda clock: [Scripted(clock, []), Broken(clock, [])])
    assert caught.group_contains(AssertionError, match="a bug")


def test_exception_of_an_awaited_future_reaches_the_service():
    """The wrapper that times a step must be transparent to whatever the step awaits."""
    heard = []

    class Disappointed(Scripted):
        async def run_once(self):
            loop = asyncio.get_running_loop()
            answer = loop.create_future()
            loop.call_soon(answer.set_exception, ValueError("no"))
            try:
                await answer
            except ValueError as error:
                heard.append(str(error))
            return RunOutcome.IDLE

    run_for(1.5, lambda clock: [Disappointed(clock, [])])
    assert heard == ["no"]


def region(name, count):
    return [NodeId(f"{name}{number}") for number in range(1, count + 1)]


def shipping(node, here, there):
    rings = rings_with({"a": [tuple(region("a", here))], "b": [tuple(region("b", there))]})
    rings.region_of[NodeId("a9")] = "a"
    parts = SimpleNamespace(outbox=None, connected=lambda _: True)
    return CrossRegionShipper(context_of(node, rings=rings, replica=parts, transport=parts), "b")


@pytest.mark.parametrize("here", [1, 2, 3, 5])
@pytest.mark.parametrize("there", [1, 2, 3])
def test_cross_region_senders_spread_evenly_over_the_remote_nodes(here, there):
    """Each sender has its own first target, and tries all others after failures."""
    firsts = Counter()
    for node in [*region("a", here), NodeId("a9")]:
        service, targets = shipping(node, here, there), []
        for _ in range(there):
            targets.append(service._choose_target_node())
            service._failure_count += 1
        assert sorted(targets) == region("b", there)
        firsts[targets[0]] += node != "a9"
    assert max(firsts.values()) - min(firsts[one] for one in region("b", there)) <= 1


def test_bandwidth_limits_follow_the_settings_and_scrub_gets_a_small_share():
    """The scrub rereads all records continuously, and at the full rate would slow clients down."""
    hints, repair = HintSettings(rate_bytes_per_s=4000), AntiEntropySettings(rate_bytes_per_s=8000)
    settings = ClusterSettings(cluster_id="0" * 32, node=(), hints=hints, antientropy=repair)
    throttle = BackgroundThrottle(background_rates(settings))
    kinds = ("handoff", "anti-entropy", "reclaim", "scrub")
    *allowed, reading = [throttle.allowed_bytes(kind, 0.0) / BURST_DURATION_S for kind in kinds]
    assert allowed == [4000, 8000, 8000]
    assert 4 * reading < 8000


@pytest.mark.parametrize(
    ("refuse", "hints", "linked_s", "handed"),
    [
        ([], ["a2"], [], ("itself", 1.5, 0.0)),
        (["a2", "a3"], [], [0.5, 1.0], ("itself", 1.5, 0.0)),
        (
            ["a2", "a3"],
            ["a2"],
            [0.5, 1.0],
            ("a client", background.FINAL_HINT_FLUSH_TIMEOUT_S, 1.0),
        ),
        (
            ["a2", "a3"],
            ["a2"],
            [0.5, 9.0],
            ("a client", background.FINAL_HINT_FLUSH_TIMEOUT_S, 2.0),
        ),
    ],
)
@virtually
async def test_stopping_node_hands_off_its_hints(monkeypatch, refuse, hints, linked_s, handed):
    """Peers that reject its node id get them too, once all are connected or after a short wait."""
    loop, done, linked = asyncio.get_running_loop(), [], set()

    def handing(name):
        async def flush(within_s):
            done.append((name, within_s, loop.time() - began_s))

        return SimpleNamespace(flush=flush)

    def new_client_transport(look):
        def dial_all():
            for node, after_s in zip(refuse, linked_s, strict=True):
                loop.call_later(after_s, lambda node=node: linked.add(node) or look(node))

        async def close():
            done.append("closed")

        return SimpleNamespace(connected=linked.__contains__, dial_all=dial_all, close=close)

    monkeypatch.setattr(background, "Handoff", lambda _: handing("a client"))
    node = SimpleNamespace(
        handoff=handing("itself"),
        _replica=SimpleNamespace(hints=SimpleNamespace(target_nodes_with_stats=lambda: hints)),
        _transport=SimpleNamespace(new_client_transport=new_client_transport),
        _context=context_of(),
    )
    began_s = loop.time()
    await BackgroundServices.flush_hints(node, 1.5, refuse)
    assert done == [handed, "closed"][: 1 + (handed[0] == "a client")]


async def test_id_filter_is_filled_in_the_background_after_startup():
    left = [False, True, True]
    records = SimpleNamespace(
        load_next_page_into_id_filter=lambda _: left.pop(),
        renew_id_filter=lambda _: False,
        is_loading_id_filter=True,
        missed_lookup_count=0,
    )
    guard = SimpleNamespace(now_ms=int, tolerance_ms=0, is_reliable=False)
    builder = IdFilterBuilder(
        context_of(
            replica=SimpleNamespace(records=records), node_state=SimpleNamespace(clock_guard=guard)
        )
    )
    assert [await builder.run_once() for _ in range(3)] == [
        RunOutcome.BUSY,
        RunOutcome.BUSY,
        RunOutcome.IDLE,
    ]
