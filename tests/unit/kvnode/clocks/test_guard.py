"""Confirmed time never exceeds true time, and a clock counts as wrong if peers outvote it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.clocks.guard import (
    JUMP_CONFIRMATION_WAIT_MAX_S,
    PRESUMED_AFTER_MS,
    SKEW_MEASUREMENT_TTL_MS,
)
from kvnode.clocks.states import ClockState
from kvnode.clocks.steady import Certainty
from tests.support.guarded_clock import START_MS, Machine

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
        assert machine.guard.earliest_possible_now_ms() <= machine.true_ms <= machine.guard.now_ms()
        machine.ahead_ms = 0
        machine.run(1000)
        assert machine.guard.earliest_possible_now_ms() == machine.true_ms
        assert not machine.guard.rejects_ttls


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
    assert machine.guard.seconds_until_confirmed == wait_s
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


@given(st.lists(st.tuples(st.integers(-(10**11), 0) | st.integers(-9000, 0), st.integers(0, 2))))
def test_time_never_runs_backward_while_a_step_back_is_unconfirmed(steps):
    machine = Machine()
    times_ms = [machine.guard.now_ms()]
    for step_ms, wait_ms in steps:
        machine.ahead_ms += step_ms
        machine.true_ms += wait_ms
        times_ms.append(machine.guard.now_ms())
    assert times_ms == sorted(times_ms)
    assert machine.true_ms - TOLERANCE_MS <= times_ms[-1] <= machine.true_ms


def test_time_follows_a_forward_jump_and_its_correction_at_once():
    machine = Machine()
    machine.ahead_ms = HOUR_MS
    assert machine.guard.now_ms() == machine.true_ms + HOUR_MS
    machine.ahead_ms = 0
    assert machine.guard.now_ms() == machine.true_ms


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 5)), max_size=5))
def test_restarts_do_not_shorten_the_wait_after_a_backward_jump(runs):
    machine = Machine()
    machine.ahead_ms = -60_000
    machine.guard.check_for_jump()
    left_s, downtime_ms = 60, 0
    for down_s, up_s in runs:
        machine.restart(1000 * down_s)
        machine.run(1000 * up_s)
        left_s, downtime_ms = left_s - up_s, downtime_ms + 1000 * down_s
        assert machine.guard.seconds_until_confirmed == left_s
        assert machine.guard.rejects_ttls
        assert machine.guard.now_ms() == machine.true_ms - downtime_ms
    machine.ahead_ms = 0
    machine.restart()
    assert not machine.guard.rejects_ttls, "corrected while the node was down"


@given(st.integers(0, HOUR_MS), st.integers(0, 2 * HOUR_MS))
def test_correction_during_downtime_never_moves_the_time_past_the_true_time(corrected_ms, down_ms):
    machine = Machine()
    machine.ahead_ms = -HOUR_MS
    machine.run(70_000)
    stopped_ms = machine.true_ms
    machine.ahead_ms += corrected_ms
    machine.restart(down_ms)
    assert stopped_ms - TOLERANCE_MS <= machine.guard.now_ms() <= machine.true_ms


def test_peer_that_stopped_later_does_not_shorten_the_wait_after_a_backward_jump():
    early, late = Machine(), Machine()
    early.ahead_ms = late.ahead_ms = -HOUR_MS
    early.run(1000)
    late.run(11_000)
    early.restart(3_010_000)
    late.restart(3_000_000)
    early.ask(late)
    assert early.guard.now_ms() == late.guard.now_ms()
    assert early.guard.seconds_until_confirmed == 3600


@pytest.mark.parametrize("down_s", [10, 30, 40, 70, 3600])
def test_downtime_of_a_peer_does_not_hide_a_backward_jump(down_s):
    witness, absent = Machine(), Machine()
    witness.run(1000 * down_s)
    witness.ahead_ms = absent.ahead_ms = -40_000
    absent.restart(1000 * down_s)
    for asking, asked in ((witness, absent), (absent, witness)):
        asking.ask(asked)
        assert asking.guard.jump_ms == -40_000
    witness.guard.accept_current_time()
    witness.ask(absent)
    absent.ask(witness)
    assert witness.guard.jump_ms == absent.guard.jump_ms == 0, "a confirmation still spreads"


def test_restarted_node_learns_of_a_jump_from_a_witness_that_distrusts_its_own_clock():
    witness, absent = Machine(), Machine()
    witness.hear(0, 0)
    witness.ahead_ms = absent.ahead_ms = HOUR_MS
    absent.restart()
    absent.ask(witness)
    assert witness.guard.is_wrong
    assert absent.guard.state is ClockState.AHEAD


def test_new_node_takes_the_steady_time_of_a_peer_whose_wall_clock_differs():
    peer, new = Machine(), Machine()
    peer.ahead_ms, new.ahead_ms = HOUR_MS, -HOUR_MS
    new.restart(wiped=True)
    new.ask(peer)
    assert new.guard.now_ms() == new.true_ms


def test_exact_steady_time_is_not_moved_by_a_peer():
    machine, fast = Machine(), Machine()
    fast.true_ms += HOUR_MS
    machine.ask(fast)
    assert machine.guard.jump_ms == 0


def test_slow_reply_passes_on_no_steady_time():
    peer, new = Machine(), Machine()
    new.restart(wiped=True)
    reply, sent_ms = peer.guard.clock_probe_reply(b""), new.wall_ms()
    new.run(2 * TOLERANCE_MS)
    new.guard.record_clock_probe_reply("a0", sent_ms, reply)
    assert new.guard.state is ClockState.UNKNOWN


def new_pair(**settings):
    """Return two machines on new disks, of which the first has probed the second."""
    pair = Machine(**settings), Machine(**settings)
    for machine in pair:
        machine.restart(wiped=True)
    pair[0].ask(pair[1])
    return pair


def test_new_disk_stays_unknown_while_it_reaches_no_peer():
    machine = Machine(tombstone_retention_s=60)
    machine.restart(wiped=True)
    machine.run(120_000)
    machine.restart()
    assert machine.guard.rejects_ttls
    assert machine.guard.earliest_possible_now_ms() == 0
    assert not machine.guard.is_in_future(machine.true_ms + HOUR_MS)


def test_cluster_has_a_proven_time_as_soon_as_all_members_are_new():
    machine, _ = new_pair()
    assert machine.guard.new_peers == {"a0"}
    machine.guard.record_new_cluster(has_all_members=True)
    assert machine.guard.earliest_possible_now_ms() == machine.true_ms


def test_presumed_time_serves_requests_but_removes_nothing_until_the_longest_wait_ends():
    machine, _ = new_pair(tombstone_retention_s=60)
    machine.guard.record_new_cluster(has_all_members=False)
    assert machine.guard.rejects_ttls, "the other members may still connect"
    machine.run(PRESUMED_AFTER_MS)
    machine.guard.record_new_cluster(has_all_members=False)
    machine.run(59_000 - PRESUMED_AFTER_MS)
    guard = machine.guard
    assert (guard.rejects_ttls, guard.earliest_possible_now_ms()) == (False, 0)
    assert (guard.seconds_until_confirmed, guard.state_to_save().is_unproven) == (1, True)
    machine.run(1000)
    assert guard.certainty is Certainty.EXACT


def test_presumed_time_confirms_no_jump_and_yields_to_an_older_disk():
    (new, _), old = new_pair(), Machine()
    old.true_ms -= HOUR_MS
    old.restart(wiped=True)
    old.guard.accept_current_time()
    old.ahead_ms = HOUR_MS
    new.run(PRESUMED_AFTER_MS)
    new.guard.record_new_cluster(has_all_members=False)
    old.run(PRESUMED_AFTER_MS)
    old.ask(new)
    new.ask(old, "a1")
    assert old.guard.jump_ms == new.guard.jump_ms == HOUR_MS


def presume(machine):
    machine.hear(0)
    machine.run(PRESUMED_AFTER_MS)
    machine.guard.record_new_cluster(has_all_members=False)


@pytest.mark.parametrize("down_ms", [0, 30_000])
def test_wait_of_a_new_disk_ends_although_its_node_keeps_restarting(down_ms):
    machine, _ = new_pair(tombstone_retention_s=60)
    for left_s in range(60, 0, -10):
        assert (machine.guard.is_proven, machine.guard.earliest_possible_now_ms()) == (False, 0)
        assert down_ms or machine.guard.seconds_until_confirmed == left_s
        presume(machine)
        machine.run(10_000 - PRESUMED_AFTER_MS)
        machine.restart(down_ms)
    assert START_MS < machine.guard.earliest_possible_now_ms() <= machine.true_ms


@given(st.integers(0, 10**8), st.integers(0, 30), st.booleans())
def test_presumed_time_applies_only_to_later_documents_and_ignores_jumps(jump_ms, run_s, restarts):
    machine, _ = new_pair()
    assert machine.guard.earliest_possible_now_for(machine.true_ms) == 0
    presume(machine)
    since_ms = machine.true_ms
    machine.run(1000 * run_s)
    if restarts:
        machine.restart()
        presume(machine)
    machine.ahead_ms = jump_ms
    machine.hear(jump_ms)
    passed_ms = machine.guard.earliest_possible_now_for(since_ms)
    assert machine.true_ms <= passed_ms <= machine.true_ms + TOLERANCE_MS
    assert machine.guard.earliest_possible_now_for(since_ms - TOLERANCE_MS - 1) == 0
