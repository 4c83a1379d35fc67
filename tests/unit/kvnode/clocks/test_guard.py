"""Confirmed time never exceeds true time, and a clock counts as wrong if peers outvote it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.clocks.guard import (
    JUMP_CONFIRMATION_WAIT_MAX_S,
    PEER_JUMP_REPORT_TIMEOUT_MS,
    SKEW_MEASUREMENT_TTL_MS,
    ClockGuard,
)
from kvnode.topology.settings import LifecycleSettings
from tests.support.guarded_clock import Machine

HOUR_MS = 3_600_000
TOLERANCE_MS = 5_000


_wrong_ms = st.integers(60_000, 10**11) | st.integers(-(10**11), -60_000)


@given(st.lists(st.tuples(_wrong_ms, st.integers(0, 59), st.booleans()), max_size=5))
def test_temporary_clock_jump_is_never_trusted_even_across_restarts(faults):
    machine = Machine()
    for ahead_ms, lasts_s, restarts in faults:
        machine.ahead_ms = ahead_ms
        if restarts:
            machine.restart()
        machine.run(1000 * lasts_s)
        assert (
            machine.guard.earliest_possible_now_ms()
            <= machine.true_ms
            <= machine.guard.latest_possible_now_ms()
        )
        machine.ahead_ms = 0
        machine.run(1000)
        assert machine.guard.earliest_possible_now_ms() == machine.true_ms
        assert not machine.guard.is_wrong_or_jumped_back


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize(
    ("size_ms", "wait_s"), [(20_000, 20), (10**10, JUMP_CONFIRMATION_WAIT_MAX_S)]
)
def test_node_accepts_a_clock_jump_after_waiting_for_the_length_of_the_jump_or_at_most_a_day(
    sign, size_ms, wait_s
):
    machine = Machine()
    machine.ahead_ms = sign * size_ms
    machine.guard.check_for_jump()
    assert machine.guard.seconds_until_jump_accepted == wait_s
    machine.run(int(1000 * wait_s) - 2000, 2000)
    assert machine.guard.jump_ms == sign * size_ms
    machine.restart()
    machine.run(2000)
    assert machine.guard.jump_ms == 0


def test_second_clock_jump_restarts_the_waiting_period():
    machine = Machine()
    machine.ahead_ms = 20_000
    machine.run(19_000)
    machine.ahead_ms += HOUR_MS
    machine.run(10_000)
    assert machine.guard.jump_ms == HOUR_MS


def test_waiting_period_after_a_clock_jump_excludes_time_in_which_the_process_was_paused():
    machine = Machine()
    machine.ahead_ms = HOUR_MS
    machine.run(1000)
    machine.run(2 * HOUR_MS, 2 * HOUR_MS)
    assert machine.guard.jump_ms == HOUR_MS


def test_slow_drift_is_not_treated_as_a_jump():
    machine = Machine()
    for _ in range(2000):
        machine.ahead_ms += 10
        machine.run(1000)
        assert machine.guard.jump_ms == 0


@pytest.mark.parametrize(
    ("peers_ahead_ms", "is_wrong"),
    [
        ([], False),
        ([TOLERANCE_MS, TOLERANCE_MS], False),
        ([TOLERANCE_MS + 5, -TOLERANCE_MS - 5], True),
        ([0, HOUR_MS], False),
        # A tie in which this clock did not jump, then a case in which no peer ever agreed with it.
        ([0, HOUR_MS, HOUR_MS], False),
        ([HOUR_MS], True),
        ([0, HOUR_MS, HOUR_MS, HOUR_MS], True),
    ],
)
def test_local_clock_counts_as_wrong_if_most_peers_disagree_with_it(peers_ahead_ms, is_wrong):
    machine = Machine()
    machine.hear(*peers_ahead_ms)
    assert (machine.guard.is_wrong, bool(machine.guard.wrong_clock_message)) == (is_wrong, is_wrong)
    assert machine.guard.earliest_possible_now_ms() == (0 if is_wrong else machine.true_ms)


def test_clock_jump_on_one_node_is_detected_at_once_and_not_trusted():
    machine = Machine()
    machine.hear(0, 0)
    machine.ahead_ms = 20_000
    assert machine.guard.earliest_possible_now_ms() == 0
    assert machine.guard.wrong_clock_message == "its clock is 20 s ahead of those of most peers"
    machine.run(SKEW_MEASUREMENT_TTL_MS - 1000)
    assert (machine.guard.is_wrong, machine.guard.jump_ms) == (True, 20_000)
    machine.run(1000)
    assert not machine.guard.is_wrong, "peers that are gone have no vote"


def test_clock_is_not_treated_as_wrong_if_the_skew_limit_is_set_to_zero():
    machine = Machine(clock_skew_max_s=0)
    machine.hear(500, 500)
    assert (len(machine.guard.skewed_peers), machine.guard.is_wrong) == (2, False)


def test_node_adopts_a_peers_smaller_clock_jump_estimate_if_their_clocks_agree():
    machine = Machine()
    machine.restart(HOUR_MS)
    machine.hear(0, 0, 0)
    machine.probe(None)
    machine.probe(2 * HOUR_MS)
    machine.probe(0, ahead_ms=-HOUR_MS)
    assert machine.guard.jump_ms == HOUR_MS
    machine.probe(60_000)
    assert machine.guard.jump_ms == 60_000
    machine.probe()
    assert machine.guard.jump_ms == 0, "an older release vouches for downtime"


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 5)), max_size=5))
def test_restarts_do_not_shrink_a_backward_jump(runs):
    machine = Machine()
    machine.ahead_ms = -60_000
    machine.guard.check_for_jump()
    for down_s, up_s in runs:
        machine.restart(1000 * down_s)
        machine.run(1000 * up_s)
        assert machine.guard.latest_possible_now_ms() == machine.true_ms
    machine.ahead_ms = 0
    machine.restart()
    assert not machine.guard.is_wrong_or_jumped_back, "corrected while the node was down"


@pytest.mark.parametrize("down_s", [10, 30, 50, 70, 3600])
def test_downtime_of_a_peer_does_not_hide_a_backward_jump(down_s):
    witness, absent = Machine(), Machine()
    witness.run(1000 * down_s)
    witness.ahead_ms = -40_000
    witness.guard.check_for_jump()
    witness.restart()
    saved = absent.guard.state_to_save()
    absent.true_ms, absent.ahead_ms = witness.true_ms, witness.ahead_ms
    absent.guard = ClockGuard(absent, LifecycleSettings())
    absent.guard.restore_saved_state(saved)
    for asking, asked in ((witness, absent), (absent, witness)):
        asking.probe(asked.guard.jump_size_to_report_ms(), asked.guard.has_jumped_while_running)
        assert asking.guard.jump_ms == -40_000
    witness.guard.accept_current_time()
    witness.probe(absent.guard.jump_size_to_report_ms(), True)
    absent.probe(witness.guard.jump_size_to_report_ms(), False)
    assert witness.guard.jump_ms == absent.guard.jump_ms == 0, "a confirmation still spreads"


def test_new_node_remembers_a_backward_jump_although_no_peer_has_verified_its_clock():
    machine = Machine()
    machine.restart(wiped=True)
    assert machine.guard.state_to_save() is None
    machine.ahead_ms = -HOUR_MS
    machine.run(1000)
    saved = machine.guard.state_to_save()
    assert (saved.has_jumped_while_running, saved.may_have_missed_jump) == (False, True)
    machine.restart(1000)
    assert machine.guard.is_wrong_or_jumped_back
    assert machine.guard.jump_size_to_report_ms() is None, "it may have started ahead"
    machine.probe(0)
    assert not machine.guard.is_wrong_or_jumped_back


def test_new_node_has_no_confirmed_time_while_it_has_only_heard_of_a_jump():
    machine = Machine()
    machine.ahead_ms = HOUR_MS
    machine.restart(wiped=True)
    machine.probe(None, True)
    assert machine.guard.earliest_possible_now_ms() <= machine.true_ms
    machine.probe(HOUR_MS, True)
    assert machine.guard.earliest_possible_now_ms() == machine.true_ms


def test_node_with_a_new_disk_distrusts_its_clock_until_peers_agree():
    machine = Machine()
    machine.restart(wiped=True)
    machine.run(2 * PEER_JUMP_REPORT_TIMEOUT_MS)
    assert (machine.guard.state_to_save(), machine.guard.jump_size_to_report_ms()) == (None, None)
    assert not machine.guard.is_in_future(machine.true_ms + HOUR_MS)
    machine.probe(None)
    assert machine.guard.is_in_future(machine.true_ms + HOUR_MS)
    machine.guard.assume_new_cluster()
    assert machine.guard.jump_size_to_report_ms() is None
    machine.run(PEER_JUMP_REPORT_TIMEOUT_MS)
    assert machine.guard.jump_size_to_report_ms() == 0


@pytest.mark.parametrize("has_heard_of_jump", [False, True])
def test_new_disk_that_may_have_missed_a_jump_waits_as_long_as_any_jump_would(has_heard_of_jump):
    machine = Machine(tombstone_retention_s=60)
    machine.restart(wiped=True)
    machine.probe(None, has_heard_of_jump)
    if has_heard_of_jump:
        machine.guard.assume_new_cluster()
    machine.run(59_000)
    assert machine.guard.state_to_save().may_have_missed_jump
    assert machine.guard.jump_size_to_report_ms() is None
    assert not machine.guard.is_wrong_or_jumped_back
    machine.run(1000)
    assert machine.guard.jump_size_to_report_ms() == 0
