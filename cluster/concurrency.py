"""Runs a coroutine function over many items with limited concurrency."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable


async def for_each_concurrently[Item](
    function: Callable[[Item], Awaitable[None]], items: Iterable[Item], concurrency: int
) -> None:
    """Process all items, ``concurrency`` at a time. The first error cancels the rest."""
    remaining = iter(items)

    async def worker() -> None:
        for item in remaining:
            await function(item)

    try:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(concurrency):
                tasks.create_task(worker())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
