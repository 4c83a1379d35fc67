"""``CommandError``, by which every command of ``stele`` ends that can't do what it was asked to.

Ctrl-C, SIGTERM and a closed terminal are a KeyboardInterrupt, which may come between any two lines.
That costs nothing, for each step leaves what the next command can go on from, as after a power cut.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import ClassVar, Final

EXIT_DEGRADED: Final = 1
EXIT_USAGE: Final = 2
EXIT_UNREACHABLE: Final = 3


class CommandError(Exception):
    """The message is one whole sentence for whoever has typed the command.

    Any call may raise one; docstrings name it where a caller can do something about it.
    A subclass is worth its name only where some caller has to tell it from others.
    """

    #: What the command ends with, unless the error says otherwise.
    code: ClassVar[int] = EXIT_DEGRADED

    def __init__(self, message: str = "", exit_code: int | None = None) -> None:
        super().__init__(*filter(None, (message,)))
        self.exit_code = self.code if exit_code is None else exit_code


class UsageError(CommandError):
    """What was typed is wrong, or what a file or a directory has."""

    code = EXIT_USAGE


class Interrupted(CommandError):
    """The message says what goes on without the command, or what was done."""

    code = 130


@contextmanager
def interruptible(
    told: str = "the processes that this command had started were stopped",
) -> Iterator[None]:
    """Say this when the command is interrupted here."""
    try:
        yield
    except KeyboardInterrupt:
        raise Interrupted(told) from None
