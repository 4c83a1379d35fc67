"""Runs coroutines directly in event loop callbacks, which avoids the cost of an asyncio task.

Most requests finish at once or wait for one future. Creating a task for each request would cost as
much CPU time as a read, and add one iteration of the event loop.

Such a coroutine has no current task. To use code that needs one, such as ``asyncio.timeout``, it
must create a task.
"""

import asyncio
from collections.abc import Callable, Coroutine, Generator, Iterable, Sequence
from contextvars import Context, copy_context
from functools import partial
from typing import Any, cast

import msgspec


class SuspendedCoroutine[T](msgspec.Struct, eq=False):
    """A coroutine that runs without an asyncio task, and is suspended on a future."""

    coroutine: Coroutine[Any, Any, T]
    on_done: Callable[[T | None], None]
    context: Context
    awaited_future: asyncio.Future[Any]

    def cancel(self) -> None:
        """Cancel the awaited future, and thereby the coroutine."""
        self.awaited_future.cancel()

    def resume(self, _: object) -> None:
        try:
            self.awaited_future = self.coroutine.send(None)
        except StopIteration as end:
            self.on_done(end.value)
        except BaseException as error:
            self.on_done(None)
            if not isinstance(error, asyncio.CancelledError):
                raise
        else:
            self.awaited_future.add_done_callback(self.resume, context=self.context)


def start[T](
    coroutine: Coroutine[Any, Any, T], done: Callable[[T | None], None]
) -> SuspendedCoroutine[T] | None:
    """Start a coroutine without an asyncio task, and run it until it first has to wait.

    Returns None if the coroutine has already finished. Otherwise it resumes automatically, and the
    returned object can cancel it.

    Args:
        done: Called once with the result, possibly before this function returns. It gets None if
            the coroutine was cancelled or raised.
    """
    context = copy_context()
    try:
        awaited = context.run(coroutine.send, None)
    except StopIteration as end:
        done(end.value)
    except BaseException as error:
        done(None)
        if not isinstance(error, asyncio.CancelledError):
            raise
    else:
        work = SuspendedCoroutine(coroutine, done, context, awaited)
        awaited.add_done_callback(work.resume, context=context)
        return work
    return None


def start_and_report[T](
    coroutine: Coroutine[Any, Any, T], done: Callable[[T | Exception], None]
) -> None:
    """Start a coroutine as ``start`` does, and pass its result or its exception to ``done``."""

    async def run() -> None:
        try:
            result = await coroutine
        except Exception as error:  # noqa: BLE001 (the callback gets it)
            done(error)
        else:
            done(result)

    start(run(), lambda _: None)


async def result_within[T](coroutine: Coroutine[Any, Any, T], timeout_s: float) -> T:
    """Like ``asyncio.wait_for``, but needs no task, and the coroutine goes on after a timeout."""

    def begin(done: Callable[[T | Exception], None]) -> None:
        timer = asyncio.get_running_loop().call_later(timeout_s, done, TimeoutError())

        def on_result(result: T | Exception) -> None:
            timer.cancel()
            done(result)

        start_and_report(coroutine, on_result)

    return await await_callback_result(begin)


async def await_callback_result[T](begin: Callable[[Callable[[T | Exception], None]], None]) -> T:
    """Call the callback-style function ``begin``, and wait for the result that it reports.

    If the result is an exception, it is raised.
    """
    future: asyncio.Future[T | Exception] = asyncio.get_running_loop().create_future()
    begin(partial(_set_result_unless_cancelled, future))
    result = await future
    if isinstance(result, Exception):
        try:
            raise result
        finally:
            # The traceback refers to this frame, which must not refer back to the error.
            del result, future
    return result


class CallbackResult[T](msgspec.Struct, eq=False):
    """Like ``await_callback_result``, but a coroutine without a task resumes within the callback.

    That saves a request one iteration of the event loop. The code that calls the callback must
    allow it to start further requests. To ``SuspendedCoroutine``, this object acts as a future.
    """

    begin: Callable[[Callable[[T | Exception], None]], None]
    _is_done: bool = False
    _result: T | BaseException | None = None
    _resume: Callable[[], None] | None = None

    def __await__(self) -> Generator[Any, None, T]:
        if asyncio.current_task() is not None:
            return (yield from await_callback_result(self.begin).__await__())
        self.begin(self._finish)
        if not self._is_done:
            yield self
        try:
            if isinstance(self._result, BaseException):
                raise self._result
            return self._result  # type: ignore[return-value]
        finally:
            # An error's traceback refers to this object, which must not refer back to the error.
            self._result = None

    def add_done_callback(self, resume: Callable[[object], None], context: Context) -> None:
        self._resume = partial(context.run, resume, None)

    def cancel(self) -> None:
        if not self._is_done:
            asyncio.get_running_loop().call_soon(self._finish, asyncio.CancelledError())

    def _finish(self, result: T | BaseException) -> None:
        if not self._is_done:
            resume, self._resume = self._resume, None
            self._is_done, self._result = True, result
            if resume is not None:
                resume()


def _set_result_unless_cancelled[T](future: asyncio.Future[T], result: T) -> None:
    if not future.done():
        future.set_result(result)


def next_iteration() -> asyncio.Future[None]:
    """Return a future for the event loop's next iteration. ``asyncio.sleep(0)`` needs a task."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[None] = loop.create_future()
    loop.call_soon(_set_result_unless_cancelled, future, None)
    return future


async def run_concurrently[T](coroutines: Iterable[Coroutine[Any, Any, T]]) -> Sequence[T]:
    """Run coroutines concurrently, and return their results in order.

    Each coroutine starts before the next is taken from the iterable. The coroutines must catch
    their own exceptions.
    """
    results: dict[int, T] = {}
    works: list[SuspendedCoroutine[T] | None] = []
    all_done: asyncio.Future[None] | None = None

    def on_result(index: int, result: T | None) -> None:
        results[index] = cast("T", result)
        if all_done is not None and len(results) == len(works) and not all_done.done():
            all_done.set_result(None)

    try:
        for index, coroutine in enumerate(coroutines):
            works.append(start(coroutine, partial(on_result, index)))
        if len(results) < len(works):
            all_done = asyncio.get_running_loop().create_future()
            await all_done
    finally:
        for work in filter(None, works):
            work.cancel()
        # Each work refers to ``on_result``, which refers to this list and to the results.
        count, works = len(works), []
    return [results[index] for index in range(count)]
