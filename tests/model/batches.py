"""Runs the real fast path of takes, on a batch of one document."""

from functools import partial
from unittest.mock import patch

from kvnode.coordinator import fast_take
from kvnode.store import STRICT_MAJORITY_WRITE, UniformWriteResults


async def take_in_batch(context, writes, entropy, queued, written):
    """Return a take's result, or None if it needs an ordinary take.

    Args:
        written: The list to which the take's tombstone is added.
    """
    takes = fast_take.FastTakes(context, writes, entropy)
    with patch.object(fast_take, "Write", partial(_LocalWrite, written)):
        (result,) = await takes.take_batch([queued], STRICT_MAJORITY_WRITE, queued.deadline_s)
    return result


class _LocalWrite:
    """Stands for the ``Write`` of a batch, whose peers get the tombstone with CONSUME_ALL.

    It needs no hints and no outbox, because every write of the model stays in flight. It ends
    no leases either, which have their own model.
    """

    def __init__(self, written, context, records, plan, *_):
        self._written, self._replica = written, context.replica
        self.records, self.plan, self.results = records, plan, context.loop.create_future()

    def start(self, *, already_sent):
        assert already_sent
        self._written.extend(record for _, record in self.records)
        results = UniformWriteResults(self.records, 1, 1, 1)
        self._replica.merge_all(
            [tuple(self.records.flat)], lambda _: self.results.set_result(results)
        )
