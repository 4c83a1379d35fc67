"""Takes single safeguards out of the production code, and states which failure must follow.

Histories are played with all faults under the usual conditions, which a few seeds are enough for.
"""

from collections.abc import Callable
from functools import partial, partialmethod, update_wrapper
from inspect import signature
from typing import Any, NamedTuple

import pytest

from kvnode.errors import StoreError
from kvnode.services.repair.antientropy import AntiEntropy
from kvnode.services.service import Work
from tests.simulation.plan import FAULTS, Plan

#: Further histories to try, beginning with the one that caught it when this was written.
_SEEDS = range(16)


class Ablation(NamedTuple):
    """A safeguard that is taken out."""

    patch: Any
    #: A regular expression that the message of the failure must match.
    caught_as: str
    #: The check that must fail.
    check: Callable[[], object]

    @property
    def failures(self):
        """The exceptions by which it may fail. Further broken promises are in their notes."""
        return AssertionError, pytest.fail.Exception, StoreError

    def must_be_caught(self, monkeypatch):
        """Check that the missing safeguard is caught, and for the right reason."""
        self.patch(monkeypatch)
        with pytest.raises(self.failures, match=self.caught_as):
            self.check()


ABLATIONS = []


def ablation(caught_as, check):
    """Register the removal of a safeguard."""

    def register(patch):
        ABLATIONS.append(Ablation(patch, caught_as, check))
        return patch

    return register


def instead(target, name, caught_as, check):
    """Register what stands in the place of a safeguard. As ``original`` it gets the safeguard."""

    def register(other):
        def patch(monkeypatch):
            changed, original = other, getattr(target, name)
            if "original" in signature(other).parameters:
                bind = partialmethod if isinstance(target, type) else partial
                changed = bind(other, original)
            monkeypatch.setattr(target, name, changed)

        return ablation(caught_as, check)(update_wrapper(patch, other))

    return register


def played(play, seed, faults=FAULTS):
    """A check of some random histories, beginning with this seed."""

    def check():
        for each in (seed, *_SEEDS):
            play(each, Plan(faults))

    return check


def without_comparing(patch):
    """Stop anti-entropy, which would repair what the missing safeguard breaks."""

    async def idle(self):
        return Work.IDLE

    patch.setattr(AntiEntropy, "run_once", idle)


def first_failing(test, seeds=6):
    """A check that runs a test over several seeds, for with some a race hides the failure."""

    def check():
        for seed in range(seeds):
            test(seed)

    return check
