"""The states of a process's clock. The first row that applies is the state.

    state      applies if                              writes   new TTLs   erasure orders
    WRONG      most peers' clocks differ               no       no         no
    UNKNOWN    there is no steady time                 yes      no         no
    BEHIND     the wall clock is behind steady time    yes      no         yes
    AHEAD      a running process saw it jump ahead     yes      yes        no
    DOWNTIME   it is ahead, as after downtime          yes      yes        if all nodes agree
    STEADY     it matches the steady time              yes      yes        yes

A TTL that is dated by a slow clock ends early, and an order that is dated by a fast clock blocks
its subject's creates. Removal needs no column: it follows ``ClockGuard.earliest_possible_now_ms``.
"""

from enum import Enum, auto
from typing import Final

from kvnode.clocks.steady import Certainty


class ClockState(Enum):
    WRONG = auto()
    UNKNOWN = auto()
    BEHIND = auto()
    AHEAD = auto()
    DOWNTIME = auto()
    STEADY = auto()


STATES_THAT_REJECT_TTLS: Final = (ClockState.WRONG, ClockState.UNKNOWN, ClockState.BEHIND)


def clock_state(
    certainty: Certainty, jump_ms: int, *, is_outvoted: bool, is_jump_witnessed: bool
) -> ClockState:
    if is_outvoted:
        return ClockState.WRONG
    if certainty is Certainty.UNKNOWN:
        return ClockState.UNKNOWN
    if jump_ms < 0:
        return ClockState.BEHIND
    if jump_ms > 0:
        return ClockState.AHEAD if is_jump_witnessed else ClockState.DOWNTIME
    return ClockState.STEADY
