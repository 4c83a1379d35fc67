"""An exception of a signal handler, wherever it strikes, leaves the blocking client usable."""

import gc
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from itertools import count
from types import FrameType

import pytest
import stele

from docservice.client import wire
from docservice.client.locks import Lock
from tests.clients.drivers import PATIENCE_S
from tests.clients.proxy import Proxy

# An interrupted call may leave a socket or a coroutine to the garbage collector. Python reports,
# and otherwise ignores, an exception that strikes a finalizer.
pytestmark = pytest.mark.filterwarnings(
    "ignore::ResourceWarning",
    "ignore:coroutine .* was never awaited",
    "ignore::pytest.PytestUnraisableExceptionWarning",
)

CALLS: dict[str, Callable[[stele.Client], object]] = {
    "first call": lambda client: client.create("text"),
    "attempt in a thread": lambda client: client.secrets.take(
        client.secrets.create("text", purpose="p", ttl_seconds=60).ticket, purpose="p"
    ),
    "parallel requests": lambda client: client.create_many(["text"] * 3),
}


class Interrupt(Exception):
    """What a signal handler raises, for example at a task's time limit."""


def interrupted_at(
    step: int, function: Callable[[], object], files: tuple[str, ...]
) -> Interrupt | None:
    """Raise at the ``step``-th point in these files at which Python would run a signal handler."""
    steps = count()

    def profile(frame: FrameType, event: str, _: object) -> None:
        is_point = event in ("call", "c_return") and frame.f_code.co_filename.endswith(files)
        if is_point and next(steps) == step:
            raise Interrupt

    sys.setprofile(profile)
    try:
        function()
    except Interrupt as interrupt:
        return interrupt
    finally:
        sys.setprofile(None)
    return None


def in_other_thread(function: Callable[[], object]) -> object:
    """Unlike the interrupted thread, another one cannot reenter a lock that was left held."""
    result: Future[object] = Future()

    def run() -> None:
        try:
            result.set_result(function())
        except stele.SteleError as error:
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return result.result(PATIENCE_S)


@pytest.fixture
def url(proxy: Proxy) -> Iterator[str]:
    """A server that closes each connection, so that every attempt that may race needs a thread."""
    proxy.otherwise = lambda request: request.forward().replace(
        b"Stele-Testing: true", b"Connection: close"
    )
    yield proxy.url
    gc.collect()


@pytest.mark.parametrize("name", CALLS)
def test_client_works_after_an_exception_at_any_point(
    url: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wire, "BULK_OPERATIONS", 1)
    files = "locks.py", "threads.py", "thread_race.py", "sync.py", "threading.py", "queue.py"
    for step in count():
        client = stele.Client(url, token=lambda: "token", connections_max=1, deadline_s=PATIENCE_S)
        # Its traceback keeps the call's objects alive, as an error report would.
        interrupt = interrupted_at(step, lambda: CALLS[name](client), files)  # noqa: B023
        assert in_other_thread(lambda: client.create("text"))  # noqa: B023
        client.close()
        if interrupt is None:
            break
    assert step > 20


def test_interrupted_reentry_releases_only_its_own_hold() -> None:
    lock = Lock()

    def reenter() -> None:
        with lock:
            pass

    for step in count():
        with lock:
            interrupt = interrupted_at(step, reenter, ("locks.py", __file__))
        assert in_other_thread(lambda: reenter() or True)
        if interrupt is None:
            break
    assert step > 2
