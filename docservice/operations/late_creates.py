"""Keeps a create that its client has abandoned from appearing after its subject's erasure.

The client may have succeeded on another server, and erased the subject since. An erasure order
covers the documents that are dated before its cutoff, whenever they arrive. So a batch is dated
first, and its clients' waits are checked afterwards. A stall before the check fails the create, and
a stall after it leaves a date at which the client still waited.
"""

from collections.abc import Awaitable, Callable, Sequence

from kvnode.errors import StoreError
from kvnode.runtime.waits import ClientWait
from kvnode.store import WriteOptions


async def create_unless_late[T, R](
    create: Callable[[list[T], WriteOptions, float, int], Awaitable[Sequence[R | StoreError]]],
    now_ms: Callable[[], int],
    queued: list[tuple[T, ClientWait]],
    options: WriteOptions,
    deadline_s: float,
) -> Sequence[R | StoreError]:
    """Create the items whose clients still wait, and return a result or an error for each item.

    Args:
        create: Stores a batch. Its last argument is the date of the documents.
    """
    dated_ms = now_ms()
    rejections = [wait.rejection() for _, wait in queued]
    wanted = [item for (item, _), error in zip(queued, rejections, strict=True) if error is None]
    results = iter(await create(wanted, options, deadline_s, dated_ms) if wanted else ())
    return [rejection or next(results) for rejection in rejections]
