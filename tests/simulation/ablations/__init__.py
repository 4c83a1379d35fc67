"""Ablations: each removes one production safeguard, and states which failure must follow.

An ablation that needs a random history searches seeds in order, so it depends on no single seed.
"""

import re
from collections.abc import Callable
from functools import partial, partialmethod, update_wrapper
from importlib import import_module
from inspect import signature
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from docservice.sessions.rules import SessionRules
from kvnode.errors import StoreError
from kvnode.replica.partition_states import PartitionStates
from kvnode.services.repair.antientropy import AntiEntropy
from kvnode.services.repair.catchup import CatchUp
from kvnode.services.service import RunOutcome
from tests.simulation.checker.history import Refused
from tests.simulation.histories import random_history
from tests.simulation.swarm import PRESETS, SHARES

#: The search gives up after these seeds.
_SEEDS = range(60)


class Ablation(NamedTuple):
    """The removal of one safeguard, and the check that must then fail."""

    patch: Any
    #: A regular expression that the message of the failure must match.
    caught_as: str
    #: The check that must fail.
    check: Callable[[], object]

    @property
    def failures(self):
        """Return the exception types of a failed check. Their notes list any further violations."""
        return AssertionError, pytest.fail.Exception, StoreError, Refused

    def must_be_caught(self, monkeypatch):
        """Check that the missing safeguard is caught, and for the right reason."""
        self.patch(monkeypatch)
        with pytest.raises(self.failures, match=self.caught_as):
            self.check(*[self.caught_as] * ("caught_as" in signature(self.check).parameters))


ABLATIONS = []


def collect_tests(path):
    """Return the tests of a file by name, for an ablation to run as its check.

    The file's other names are left out, because shared helpers belong in a support module. A test
    that is called this way gets no fixtures.
    """
    module = import_module(path.removesuffix(".py").replace("/", "."))
    tests = {name: test for name, test in vars(module).items() if name.startswith("test_")}
    return SimpleNamespace(**tests)


def ablation(caught_as, check):
    """Register the removal of a safeguard."""

    def register(patch):
        ABLATIONS.append(Ablation(patch, caught_as, check))
        return patch

    return register


def instead(target, name, caught_as, check):
    """Register a replacement for a safeguard.

    If the replacement has a parameter named ``original``, it receives the real safeguard there.
    """

    def register(other):
        def patch(monkeypatch):
            changed, original = other, getattr(target, name)
            if "original" in signature(other).parameters:
                bind = partialmethod if isinstance(target, type) else partial
                changed = bind(other, original)
            monkeypatch.setattr(target, name, changed)

        return ablation(caught_as, check)(update_wrapper(patch, other))

    return register


def played(kind, **shares):
    """Return a check that runs random histories until one fails in the expected way.

    They have transient faults, the features that the kind always has, and those in ``shares``.
    """
    always = {name: PRESETS[kind].get(name) == 1 for name in SHARES}
    shares = always | {"transient": 1, "more_nodes": 0.5} | shares

    def check(caught_as):
        for seed in _SEEDS:
            try:
                random_history(kind, seed, **shares)
            except (AssertionError, StoreError) as error:
                report = "\n".join([str(error), *getattr(error, "__notes__", ())])
                if re.search(caught_as, report):
                    raise

    return check


def without_comparing(patch):
    """Stop anti-entropy, which would repair what the missing safeguard breaks."""

    async def idle(self):
        return RunOutcome.IDLE

    patch.setattr(AntiEntropy, "run_once", idle)


def trusting_replicas(check):
    """Return a check in which no node catches up or has its reads confirmed.

    Those safeguards would hide the stale replica that another missing safeguard produces.
    """

    def without_them():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(CatchUp, "_await_repairs", lambda *_: None)
            patch.setattr(PartitionStates, "read_caveat", lambda *_: None)
            check()

    return without_them


def first_failing(test, seeds=6):
    """Return a check that runs a test with several seeds, since a race may hide the failure."""

    def check():
        for seed in range(seeds):
            test(seed)

    return check


def misjudging(caught_as, check):
    """Register a change to the verdicts of the session's judge.

    The decorated function gets the real verdict, the entry, the record and the stage.
    """

    def register(change):
        def judge(self, original, document_id, entry, record, stage):
            return change(original(self, document_id, entry, record, stage), entry, record, stage)

        judge.__name__, judge.__doc__ = change.__name__, change.__doc__
        judge.__module__ = change.__module__
        return instead(SessionRules, "judge", caught_as, check)(judge)

    return register
