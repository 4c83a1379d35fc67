"""The exceptions and exit codes of ``stele`` commands.

Ctrl-C, SIGTERM and a closed terminal all raise KeyboardInterrupt, possibly between any two lines of
code. That is safe because commands are written to survive a power cut: every step leaves a state
from which the next command can continue.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import ClassVar, Final

EXIT_DEGRADED: Final = 1
EXIT_USAGE: Final = 2
EXIT_UNREACHABLE: Final = 3


class CommandError(Exception):
    """A failed command. The message is shown to the user, and states the problem and the fix.

    Any function may raise this error, so docstrings mention it only where a caller can handle it.
    Add a subclass only if a caller must distinguish it.

    An invalid cluster file raises ``ConfigError`` instead, because nodes read that file too. The
    command reports a ``ConfigError`` like a ``UsageError``.
    """

    default_exit_code: ClassVar[int] = EXIT_DEGRADED

    def __init__(self, message: str = "", exit_code: int | None = None) -> None:
        super().__init__(*filter(None, (message,)))
        self.exit_code = self.default_exit_code if exit_code is None else exit_code


class UsageError(CommandError):
    """An argument, a file or a directory is invalid."""

    default_exit_code = EXIT_USAGE


class Interrupted(CommandError):
    """The user interrupted the command.

    The message states which work has finished, and which work continues in the background.
    """

    default_exit_code = 130


@contextmanager
def translate_keyboard_interrupt(
    message: str = "the processes that this command had started were stopped",
) -> Iterator[None]:
    """Turn a KeyboardInterrupt in this context into ``Interrupted`` with this message."""
    try:
        yield
    except KeyboardInterrupt:
        raise Interrupted(message) from None


@contextmanager
def explain_write_errors(where: object, remedy: str) -> Iterator[None]:
    """Turn an OSError into a CommandError that names the file and the remedy."""
    try:
        yield
    except BrokenPipeError:
        raise
    except OSError as error:
        reason = error.strerror or error
        raise CommandError(f"{error.filename or where}: {reason}; {remedy}.") from error
