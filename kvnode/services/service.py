"""The interface of a background service."""

import asyncio
from enum import Enum, auto
from typing import Protocol


class RunOutcome(Enum):
    """The result of ``Service.run_once``, which determines when the service is called again."""

    #: There is more to do. Call again as soon as the budget allows.
    BUSY = auto()
    #: Nothing is left to do. Call again after the interval.
    IDLE = auto()
    #: There is more to do, but the service's byte budget is exhausted. Call again after a short
    #: pause.
    THROTTLED = auto()
    #: The work is finished permanently. Do not call again.
    FINISHED = auto()


class Service(Protocol):
    """A background task that ``kvnode.services.runner`` calls repeatedly."""

    name: str
    interval_s: float

    async def run_once(self) -> "RunOutcome | asyncio.Future[None]":
        """Do a small amount of work, and return whether there is more to do.

        If the result is a future, the service is not called again until that future completes.
        """


def wake(future: "asyncio.Future[None]") -> None:
    """Complete the future that a service is sleeping on, unless it is already complete."""
    if not future.done():
        future.set_result(None)
