"""The interface of a background service."""

import asyncio
from enum import Enum, auto
from typing import Protocol


class Work(Enum):
    """What a unit of work found, and so when to call the service again."""

    #: There is more to do. Call again as soon as the budget allows.
    BUSY = auto()
    #: Nothing is left to do. Call again after the interval.
    IDLE = auto()
    #: There is more to do, but the service's bytes are used up. Call again when there may be some.
    THROTTLED = auto()
    #: Nothing is left to do, and nothing ever will be. Do not call again.
    FINISHED = auto()


class Service(Protocol):
    """One kind of background work."""

    name: str
    interval_s: float

    async def run_once(self) -> "Work | asyncio.Future[None]":
        """Do one bounded unit of work."""


def wake(asleep: "asyncio.Future[None]") -> None:
    if not asleep.done():
        asleep.set_result(None)
