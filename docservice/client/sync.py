"""The blocking client, for programs that don't use asyncio.

It runs the asynchronous client on a thread of its own. Any number of threads may use it, and so may
the children of a process that forks. A session belongs to the thread that began it.

Rules
-----
1. The thread is a daemon and has no reference to its owner, so neither keeps the other alive. The
   end of the interpreter does not stop it, because programs may write their last documents then,
   such as a log handler that ``logging`` flushes through ``atexit``.
2. At its end it cancels all open calls, and then closes its connections. It does not use
   ``asyncio.run``, which starts another thread then. Python 3.12 refuses that while the interpreter
   ends.
3. A fork copies the memory, but not the thread. The worker that a child finds still belongs to its
   parent. Both share an event queue, so closing it would remove the parent's connections from that.
   The child leaves it alone and starts a worker of its own.
"""

import asyncio
import os
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import CancelledError, Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from functools import wraps
from threading import Lock, Thread
from typing import Any, Concatenate, Final, Generic, ParamSpec, Self, TypeVar, Unpack
from weakref import finalize

from docservice.client.aio import AsyncClient, Options, Urls
from docservice.client.errors import NoAnswer
from docservice.client.session import Session

P = ParamSpec("P")
T = TypeVar("T")
Opened = TypeVar("Opened")

#: Held while a worker starts, so that threads that call at the same time share one. It is also held
#: during a fork. Otherwise a child process could find it locked by a thread that the child lacks.
_beginning: Final = Lock()
# Systems without this function can't fork.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_beginning.acquire,
        after_in_parent=_beginning.release,
        after_in_child=_beginning.release,
    )


class Worker(Generic[Opened]):
    """A thread on which something is open, and which runs calls of any number of threads.

    Args:
        context: Is entered on the thread. ``opened`` is what it gives then.
    """

    def __init__(self, context: AbstractAsyncContextManager[Opened], name: str) -> None:
        self._context = context
        self._process = os.getpid()
        #: The event loop of the thread, and the event that ends the thread.
        self._begun: Future[tuple[asyncio.AbstractEventLoop, asyncio.Event, Opened]] = Future()
        self._answers: set[Future[Any]] = set()
        self._thread = Thread(target=self._live, name=name, daemon=True)
        self._thread.start()
        self._loop, self._end, self.opened = self._begun.result()

    @property
    def is_here(self) -> bool:
        """Whether the worker was started by this process, and not before a fork."""
        return self._process == os.getpid()

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the thread, in the caller's context, and return its result."""
        answer = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        self._answers.add(answer)
        try:
            return answer.result()
        except CancelledError:
            raise NoAnswer("the client was closed before the answer came", "unknown") from None
        finally:
            self._answers.discard(answer)
            # This has an effect only if the caller was interrupted.
            answer.cancel()

    def stop(self) -> None:
        """Make the thread close what is open and end, without waiting for it."""
        if self.is_here:
            # This error means that the event loop is closed, because the thread has ended.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._end.set)

    def join(self, timeout_s: float | None = None) -> None:
        self._thread.join(timeout_s)

    def _live(self) -> None:
        loop = asyncio.new_event_loop()
        try:
            loop.run_until_complete(self._serve(loop))
        except Exception as error:
            if self._begun.done():
                raise
            # The constructor waits for the thread, and raises this.
            self._begun.set_exception(error)
        finally:
            loop.close()
            # These are left from calls that came too late to be started.
            for answer in tuple(self._answers):
                answer.cancel()

    async def _serve(self, loop: asyncio.AbstractEventLoop) -> None:
        async with self._context as opened:
            end = asyncio.Event()
            self._begun.set_result((loop, end, opened))
            await end.wait()
            left = asyncio.all_tasks() - {asyncio.current_task()}
            for task in left:
                task.cancel()
            await asyncio.gather(*left, return_exceptions=True)


def _blocking(
    method: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate["Client", P], T]:
    @wraps(method)
    def call(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> T:
        worker = self._working()
        return worker.run(method(self._client, *args, **kwargs))

    return call


class Client:
    """Creates, reads and deletes documents: ``with Client([...]) as client:``.

    Without ``with``, its connections are closed when it is garbage collected or the program ends.

    It has the methods of ``AsyncClient``, which block until the result is there.
    """

    create = _blocking(AsyncClient.create)
    get = _blocking(AsyncClient.get)
    delete = _blocking(AsyncClient.delete)
    take = _blocking(AsyncClient.take)
    create_many = _blocking(AsyncClient.create_many)
    get_many = _blocking(AsyncClient.get_many)
    delete_many = _blocking(AsyncClient.delete_many)

    def __init__(self, endpoints: Urls | Mapping[str, Urls], **options: Unpack[Options]) -> None:
        self._client = AsyncClient(endpoints, **options)
        self._worker: Worker[AsyncClient] | None = None
        self._closed = False

    def __enter__(self) -> Self:
        self._closed = False
        self._working()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections. ``with`` does this at its end."""
        worker, self._closed = self._worker, True
        if worker is not None and worker.is_here:
            self._worker = None
            worker.stop()
            worker.join()

    @property
    def retry_count(self) -> int:
        """How often requests were repeated since the client was created."""
        return self._client.retry_count

    def session(self, token: str = "") -> AbstractContextManager[Session]:
        """Begin a session, in which no answer is older than what earlier ones have shown."""
        return self._client.session(token)

    def _working(self) -> Worker[AsyncClient]:
        """Return the thread that runs this client's calls. Start it if this process has none."""
        worker = self._worker
        if worker is not None and worker.is_here:
            return worker
        with _beginning:
            if self._closed:
                raise RuntimeError("this client is closed; make another one")
            if self._worker is None or not self._worker.is_here:
                if self._worker is not None:
                    # It belongs to the parent process; see rule 3.
                    self._client = self._client.unopened()
                self._worker = Worker(self._client, "stele-client")
                finalize(self, self._worker.stop).atexit = False
            return self._worker
