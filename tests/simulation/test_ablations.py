"""Proves that the tests find bugs: removing any one safeguard violates an invariant."""

import re
from inspect import isfunction, signature
from pathlib import Path

import pytest

from tests.simulate.corpus import entries
from tests.simulation.ablations import (
    ABLATIONS,
    aging,
    applications,
    backed_up,
    backups,
    client_deletes,
    clocks,
    closing,
    copies,
    corpus,
    crashes,
    erasing_generations,
    erasure,
    exports,
    failback,
    final_search,
    fixes,
    following,
    formats,
    homes,
    keys,
    layouts,
    leveldb,
    lifetimes,
    node_keys,
    period_recovery,
    predecessors,
    read_errors,
    receipts,
    region_changes,
    regions,
    repeatable_takes,
    repeats,
    requests,
    reuse,
    safe_level,
    sealing,
    secrets,
    sessions,
    sick_nodes,
    stale_reads,
    starts,
    subject_api,
    takes,
    waits,
)

#: The modules that register ablations when they are imported.
REGISTERED = (
    *(backed_up, region_changes),
    *(applications, backups, client_deletes, clocks, copies, crashes, erasing_generations),
    *(erasure, exports, failback, final_search, fixes, formats, homes, keys, layouts, leveldb),
    *(lifetimes, receipts, regions, requests, reuse, sessions, stale_reads, subject_api, takes),
    *(node_keys, read_errors, repeatable_takes, repeats, safe_level, sealing, secrets),
    *(aging, closing, corpus, following, period_recovery, predecessors, sick_nodes, starts, waits),
)
# In an order that doesn't depend on who imports them.
ABLATIONS.sort(key=lambda one: (one.patch.__module__, one.patch.__name__))
NAMES = [one.patch.__name__ for one in ABLATIONS]


@pytest.mark.parametrize(
    "ablated",
    # What they prove seldom changes.
    [ABLATIONS[0], *(pytest.param(one, marks=pytest.mark.long) for one in ABLATIONS[1:])],
    ids=NAMES,
)
def test_disabling_a_safeguard_violates_an_invariant(ablated, monkeypatch):
    """The check must fail for the right reason."""
    ablated.must_be_caught(monkeypatch)


def test_every_ablation_still_applies():
    """Otherwise, a safeguard with a new name or new parameters would break a long test unseen."""
    for ablated in ABLATIONS:
        with _CheckedPatch.context() as patch:
            ablated.patch(patch)
            assert patch.changes, f"{ablated.patch.__name__} changes nothing"
            for name, old, new in patch.changes:
                assert _accepts_calls_of(new, old), f"{ablated.patch.__name__} does not fit {name}"


def test_every_product_bug_of_the_corpus_has_an_ablation():
    """A seed soon plays another history, and then passes without its fix."""
    named = {entry.ablation for entry in entries().values() if entry.bug_in == "product"}
    assert named - {*NAMES} == set()


def test_ablations_use_only_private_names_that_exist():
    """A replacement that uses an outdated name crashes its node, and so proves nothing."""
    root = Path(__file__).parents[2]

    def find(pattern, *folders):
        paths = [path for folder in folders for path in (root / folder).rglob("*.py")]
        return {name for path in paths for name in re.findall(pattern, path.read_text())}

    used = find(r"(?<!sys)\.(_[a-z]\w*)\b(?! = )", "tests/simulation/ablations")
    defined = find(r"\b_[a-z]\w*", "kvnode", "docservice", "cluster")
    defined |= find(r"(?:def |\.(?=\w+ = ))(_[a-z]\w*)", "tests/simulation", "tests/support")
    assert used - defined == set()


class _CheckedPatch(pytest.MonkeyPatch):
    """Records each replaced attribute with its old and its new value."""

    changes = ()

    def setattr(self, target, name, *value, **options):
        old = getattr(target, name, None) if value else None
        super().setattr(target, name, *value, **options)
        self.changes += ((name, old, getattr(target, name) if value else None),)


def _accepts_calls_of(new, old):
    """Whether a replacement takes the arguments that the original function requires."""
    if not (isfunction(old) and callable(new)):
        return True
    required = [one for one in signature(old).parameters.values() if one.default is one.empty]
    positional = [one for one in required if one.kind <= one.POSITIONAL_OR_KEYWORD]
    named = {one.name: None for one in required if one.kind is one.KEYWORD_ONLY}
    try:
        signature(new).bind_partial(*positional, **named)
    except TypeError:
        return False
    return True
