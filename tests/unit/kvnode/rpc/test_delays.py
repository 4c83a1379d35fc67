"""A delay shortens the timeouts of erasing requests, and changes nothing else."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.rpc.delays import ERASING_OPS, deduct_delay
from kvnode.rpc.operations import OPERATIONS, Op


@given(st.integers(0, 5000), st.integers(0, 6))
def test_only_erasing_requests_lose_time_whether_traced_or_not(timeout_ms, delay_s):
    for op in OPERATIONS:
        left_ms = max(0, timeout_ms - 1000 * delay_s) if op in ERASING_OPS else timeout_ms
        for first, *fields in ([op, b"id"], [Op.TRACED.number, b"contexts", op, b"id"]):
            message = [first, 7, timeout_ms, *fields]
            deduct_delay(message, delay_s)
            assert message == [first, 7, left_ms, *fields]


@pytest.mark.parametrize(
    "malformed", [[Op.TAKE], [Op.TAKE, 7, "9"], [Op.TAKE, 7, -9], [Op.TRACED, 7, 9, b"", []]]
)
def test_malformed_request_is_left_for_the_dispatcher_to_reject(malformed):
    message = [*malformed]
    deduct_delay(message, 1.0)
    assert message == malformed
