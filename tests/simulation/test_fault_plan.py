"""Faults of a random history can be left out one by one."""

import ast
import importlib
from random import Random

import pytest

from tests.simulation import sizes
from tests.simulation.checker.checks import Violation
from tests.simulation.clients import id_of_key
from tests.simulation.cluster import settings_of
from tests.simulation.histories import random_history
from tests.simulation.plan import FAULTS, Plan
from tests.simulation.run import each_seed, simulate
from tests.support.project import ROOT

_PLAY = [("histories", 1), pytest.param("lifetimes", 3, marks=pytest.mark.long)]


@pytest.mark.parametrize(("kind", "seed"), _PLAY)
def test_skipping_planned_faults_leaves_the_history_before_them_unchanged(kind, seed):
    """Otherwise skipping a fault would produce a different history."""
    whole = Plan()
    before = random_history(kind, seed, whole)
    names = [fault.name for fault in whole.faults]
    half = len(names) // 2
    some = Plan(names[:half])
    after = random_history(kind, seed, some)
    assert some.faults == whole.faults[:half]
    spared_s = whole.faults[half].at_s
    assert _until(before, spared_s) == _until(after, spared_s)
    assert before.loop.trace.digest() != after.loop.trace.digest()


def test_skipping_a_fault_leaves_the_other_faults_unchanged():
    """The remaining faults happen as before, at the same times."""
    whole = Plan()
    random_history("histories", 1, whole, settings=0, backups=0)
    conditions = [fault for fault in whole.faults if fault.name.startswith("c.")]
    left = conditions + whole.faults[len(conditions) :: 2]
    some = Plan([fault.name for fault in left])
    random_history("histories", 1, some, settings=0, backups=0)
    assert some.faults == left


def test_plan_limited_to_named_fault_kinds_injects_only_those_kinds():
    """This lets a plan include all faults but none of the special conditions."""
    plan = Plan(FAULTS)
    cluster = random_history("histories", 1, plan)
    assert {fault.name.partition(".")[0] for fault in plan.faults} <= set(FAULTS)
    assert len(cluster.faults) > 1


@pytest.mark.parametrize(("kind", "seed"), _PLAY)
def test_no_fault_is_injected_if_all_are_skipped(kind, seed):
    """Every fault checks whether the plan lets it happen."""
    cluster = random_history(kind, seed, Plan(()))
    assert [fault.what for fault in cluster.faults] == ["every fault is over"]
    assert all(process.epoch == 1 for process in cluster.loop.processes.values())


def _until(cluster, end_s):
    faults = [str(fault) for fault in cluster.faults if fault.at_s < end_s]
    operations = [op for op in cluster.history if op.answered_s and op.answered_s < end_s]
    return [*faults, *map(str, operations)]


@each_seed(3)
def test_timeline_lists_faults_requests_messages_and_commits_in_order(seed):
    """Most failures are about messages that never arrived."""
    document_id = id_of_key("a key")

    async def scenario(cluster):
        cluster.loop.network.cut("a1", "a2")
        cluster.note("cut a1>a2")
        await cluster.create("a1", "content", key="a key", write=2)
        raise Violation("I0", "planted", document_id, cluster.loop.time())

    with pytest.raises(Violation) as caught:
        simulate(scenario, seed, settings_of(3))
    (timeline,) = [note for note in caught.value.__notes__ if note.startswith("timeline of")]
    sent, answered = "a1 to a3: ACCEPT_FIRST", "answer to ACCEPT_FIRST"
    parts = ("cut a1>a2", "create via a1 2", sent, answered, "a3 commits")
    places = [timeline.index(part) for part in parts]
    assert places == sorted(places)
    assert "a1 to a2: MERGE, never came" in timeline


def test_size_limits_reduced_for_a_simulation_are_restored_afterwards():
    """This also fails if a listed constant was renamed, which would otherwise go unnoticed."""
    drawn = sizes.draw(Random(1))
    names = [(module, name) for module, its in sizes.SMALL.items() for name in its]
    before = [getattr(importlib.import_module(module), name) for module, name in names]
    with sizes.in_force(drawn):
        for (module, name), usual in zip(names, before, strict=True):
            assert getattr(importlib.import_module(module), name) is drawn.get(name, usual)
    assert [getattr(importlib.import_module(module), name) for module, name in names] == before


def test_size_limit_is_reduced_in_every_module_that_imports_it():
    """Otherwise the two sides of a protocol would use different sizes."""
    for path in [*ROOT.glob("kvnode/**/*.py"), *ROOT.glob("docservice/**/*.py")]:
        importing = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom):
                for name in {one.name for one in node.names} & sizes.SMALL.get(
                    node.module or "", {}
                ).keys():
                    assert name in sizes.SMALL.get(importing, {}), (importing, name)
