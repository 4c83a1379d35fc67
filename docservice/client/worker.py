"""Deprecated: a background thread that runs coroutines for blocking callers.

The blocking client no longer uses ``Worker``. It remains for programs that import it from
``docservice.client.sync``.

Rules
-----
1. The thread is a daemon, and keeps running while the interpreter exits, because programs may write
   their last documents then, for example from a log handler.
2. When the thread stops, it cancels all calls in flight and then exits its context manager. The
   thread does not use ``asyncio.run``, whose cleanup starts another thread. That would fail on
   Python 3.12, which forbids new threads while the interpreter exits.
3. A forked child shares the event loop's epoll instance with its parent, so closing the loop would
   unregister the parent's connections. ``stop`` therefore does nothing in a child.
"""

import asyncio
import os
import warnings
from collections.abc import Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import AbstractAsyncContextManager, suppress
from threading import Thread
from typing import Any, Generic, TypeVar

from docservice.client.errors import NoAnswer

T = TypeVar("T")
Opened = TypeVar("Opened")


class Worker(Generic[Opened]):
    """A thread that runs coroutines for other threads, inside an async context manager.

    Deprecated: use ``stele.Client``, or ``asyncio.run_coroutine_threadsafe``.

    Args:
        context: The context manager. The result of entering it is available as ``opened``.
        name: The name of the thread.
    """

    def __init__(self, context: AbstractAsyncContextManager[Opened], name: str) -> None:
        warnings.warn(
            "Worker is deprecated: use stele.Client, or asyncio.run_coroutine_threadsafe",
            DeprecationWarning,
            stacklevel=2,
        )
        self._context_manager = context
        self._pid = os.getpid()
        #: The thread's event loop, the event that stops the thread, and the context's value.
        self._startup_future: Future[tuple[asyncio.AbstractEventLoop, asyncio.Event, Opened]] = (
            Future()
        )
        self._pending_futures: set[Future[Any]] = set()
        self._thread = Thread(target=self._run_loop, name=name, daemon=True)
        self._thread.start()
        self._loop, self._stop_event, self.opened = self._startup_future.result()

    @property
    def is_here(self) -> bool:
        """Whether this process started the worker. It is False in a forked child."""
        return self._pid == os.getpid()

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the worker's thread, and return its result.

        The coroutine sees the caller's context variables. Raises NoAnswer if the worker stops.
        """
        future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        self._pending_futures.add(future)
        try:
            return future.result()
        except CancelledError:
            raise NoAnswer("the client was closed before the response arrived", "unknown") from None
        finally:
            self._pending_futures.discard(future)
            # This has an effect only if the caller was interrupted.
            future.cancel()

    def stop(self) -> None:
        """Tell the worker thread to exit its context manager and stop. Does not wait for it."""
        if self.is_here:
            # The event loop is closed if the thread has already stopped.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._stop_event.set)

    def join(self, timeout_s: float | None = None) -> None:
        """Wait until the thread has stopped, or the timeout has passed."""
        self._thread.join(timeout_s)

    def _run_loop(self) -> None:
        loop = asyncio.new_event_loop()
        try:
            loop.run_until_complete(self._run_until_stopped(loop))
        except Exception as error:
            if self._startup_future.done():
                raise
            # The constructor is waiting, and raises the error.
            self._startup_future.set_exception(error)
        finally:
            loop.close()
            # These calls were submitted too late to start.
            for future in tuple(self._pending_futures):
                future.cancel()

    async def _run_until_stopped(self, loop: asyncio.AbstractEventLoop) -> None:
        async with self._context_manager as opened:
            stopping = asyncio.Event()
            self._startup_future.set_result((loop, stopping, opened))
            await stopping.wait()
            in_flight = asyncio.all_tasks() - {asyncio.current_task()}
            for task in in_flight:
                task.cancel()
            await asyncio.gather(*in_flight, return_exceptions=True)
