"""The checker tolerates a wrong expiry verdict only from a node whose clock is wrong."""

from types import SimpleNamespace

import pytest

from docservice.documents import DocumentDeleted
from kvnode.store import ReadOptions
from tests.simulation.checker.history import Kind, NoAnswer, Operation
from tests.simulation.clocks import ClockFaults


@pytest.mark.parametrize("kind", [Kind.READ, Kind.TAKE])
@pytest.mark.parametrize("via", ["a1", "a2"])
def test_checker_tolerates_early_expiry_only_on_a_node_with_a_wrong_clock(kind, via):
    operation = Operation(1, kind, via, ReadOptions(2, sloppy=False), 2.0, 3.0, bytes(16))
    expiring = SimpleNamespace(create=SimpleNamespace(expires_at_ms=1), tombstone=None)
    operation.answered_s, operation.answer = 2.1, DocumentDeleted(record=expiring)
    machines = {via: SimpleNamespace(log=[], starts_s=[0.0])}
    faults = SimpleNamespace(
        _cluster=SimpleNamespace(
            history=[operation], operations=lambda: [operation], machines=machines
        ),
        _spans=[("a1", 1.0, 5.0)],
    )
    faults._is_misjudged = lambda op: ClockFaults._is_misjudged(faults, op)
    faults._knew = lambda op: ClockFaults._knew(faults, op)
    ClockFaults.judge(faults)
    assert isinstance(operation.answer, NoAnswer) == (via == "a1")
