"""Crashes operations at successive steps. ``make faults NAME=crash-points`` tries every step."""

import os

import pytest

from tests.simulation.crash_points import (
    OPERATIONS,
    Point,
    cut,
    point_of,
    points_of,
    steps_of,
    strikes_on,
)

#: The stride between crash points for all operations. With 0, each uses its own.
_STRIDE = int(os.environ.get("STELE_STRIDE", "0"))
#: ``make test-slow`` runs one in this many of the crash points of ``make test-long``.
_ONE_OF = 8


def _operations():
    for name, one in OPERATIONS.items():
        if _STRIDE:
            yield name, _STRIDE
        else:
            yield pytest.param(name, one.stride, marks=pytest.mark.long)
            if not one.long:
                yield name, _ONE_OF * one.stride


@pytest.mark.parametrize(("operation", "stride"), [*_operations()])
def test_invariants_hold_after_a_crash_at_any_step(operation, stride):
    """This holds whichever node is killed or loses power, and when all do at once."""
    points = list(points_of(operation, stride))
    assert {point.strike for point in points} == set(strikes_on(operation))
    for point in points:
        cut(point)


@pytest.mark.skipif("STELE_CUT" not in os.environ, reason="no point is to be played again")
def test_replay_of_the_crash_point_named_in_the_environment_violates_no_invariant():
    """A failing crash point prints the command that runs this test."""
    cut(point_of(os.environ["STELE_CUT"]))


@pytest.mark.parametrize("operation", ["create W=3", "keyed create", "delete W=2"])
def test_crash_points_cover_the_entire_operation(operation):
    """At the first point nothing has happened yet, and at the last the client has its answer."""
    steps, everywhere = steps_of(operation), strikes_on(operation)[0]
    assert len(steps) > 20
    assert not cut(Point(operation, everywhere, steps[0]))
    assert cut(Point(operation, everywhere, steps[-1]))
