"""A put that repeats an outdated copy of its key is not rejected for a reusable later document."""

from hashlib import sha256
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from kvnode.coordinator.keyed import IdempotentCreates
from kvnode.errors import IdempotencyKeyDeleted
from kvnode.model.record import NEVER_EXPIRES_MS, Create, Record
from kvnode.store import WriteOptions, WriteResult

NOW_MS = 10_000
WANTED = Create(b"value", NOW_MS, NEVER_EXPIRES_MS, sha256(b"value").digest(), b"f" * 16)
EXPIRED = replace(WANTED, created_at_ms=1_000, expires_at_ms=2_000, generation=1)


@pytest.mark.parametrize("reuses_key", [True, False])
async def test_replay_that_meets_an_expired_successor_is_elected_if_it_may_reuse_keys(
    reuses_key,
):
    context, elections = Mock(copies=3), Mock(create=AsyncMock(return_value="elected"))
    context.clock.now_ms.return_value, context.replica.votes.open = NOW_MS, {}
    writes = Mock(put=AsyncMock(return_value=WriteResult(Record(EXPIRED), 1, 1, 3, 0)))
    writes.options_for_generation = lambda _, options: options
    stale = Record(replace(WANTED, created_at_ms=NOW_MS - 1))
    creates = IdempotentCreates(context, writes, elections, Mock(), lambda _: (True, (stale, b"")))
    options = replace(WriteOptions(1, sloppy=True), reuses_key=reuses_key)
    result = await creates._create_one(bytes(16), Record(WANTED), options, 1.0)
    if reuses_key:
        assert result == "elected", "the put was not elected"
    else:
        assert isinstance(result, IdempotencyKeyDeleted)
