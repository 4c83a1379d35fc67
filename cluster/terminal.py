"""Prints messages, JSON and progress bars, for terminals and for pipes."""

import json
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Final, Protocol

import msgspec
import typer

from cluster.errors import CommandError, UsageError
from cluster.redaction import Redactor
from kvnode.runtime import streams
from kvnode.views.pasting import wrap_text

# rich takes longer to import than `stele get` takes to run, so it is imported on demand.
# ruff: noqa: PLC0415
if TYPE_CHECKING:
    from rich.console import Console, RenderableType


#: The width for output to a pipe or a file. It is so large that no column is dropped and no line is
#: wrapped.
_WIDTH_WITHOUT_TERMINAL: Final = 1_000
#: The width of a terminal that does not report its size.
_DEFAULT_WIDTH: Final = 80
_cached_redactor: Final = lru_cache(maxsize=1)(Redactor)


class Report(Protocol):
    """Where long-running work shows its progress and its warnings."""

    @property
    def console(self) -> Console:
        """The console for progress bars."""

    def report(self, text: str) -> None:
        """Print a progress message."""

    def warn(self, text: str) -> None:
        """Print a warning."""


def create_console(*, stderr: bool = False) -> Console:
    """Create a rich console that prints to stdout, or to stderr if ``stderr`` is set."""
    from rich.console import Console

    stream = sys.stderr if stderr else sys.stdout
    return Console(
        stderr=stderr,
        width=None if stream.isatty() else _WIDTH_WITHOUT_TERMINAL,
        # Otherwise rich would turn the location docs.csv:100: into an emoji.
        emoji=False,
    )


def watch(
    poll: Callable[[], object], interval_s: float, pause: Callable[[float], object] = time.sleep
) -> None:
    """Call ``poll`` repeatedly, until Ctrl-C or until the pipe on standard output is closed.

    ``pause`` is called to wait between polls. If ``pause`` returns a true value, the loop stops.
    """
    with suppress(KeyboardInterrupt):
        while streams.stdout_has_reader():
            poll()
            if pause(interval_s):
                break


@contextmanager
def live_display() -> Iterator[Callable[[RenderableType], None]]:
    """Yield a function that displays its argument in place of the previous output.

    In a pipe or a dumb terminal, the function appends to the output instead.
    """
    from rich.live import Live

    console = create_console()
    if console.is_terminal and not console.is_dumb_terminal:
        with Live(console=console, auto_refresh=False) as live:
            yield partial(live.update, refresh=True)
    else:
        yield console.print


#: Advances a progress bar: ``callback(steps, documents=None)``. Pass ``documents`` if the number of
#: completed documents differs from the number of completed steps.
ProgressCallback = Callable[..., None]


@contextmanager
def progress_bars(console: Console) -> Iterator[Callable[[str, int], ProgressCallback]]:
    """Yield a function ``start_bar(name, total)`` that starts a progress bar.

    The bar shows documents per second and the remaining time. It is shown only on a terminal.
    """
    from rich.progress import Progress, TextColumn

    columns = *Progress.get_default_columns(), TextColumn("{task.fields[rate]:>10}")
    hidden = not console.is_terminal
    with Progress(*columns, console=console, transient=True, disable=hidden) as progress:

        def start_bar(name: str, total: int) -> ProgressCallback:
            task = progress.add_task(name, total=total, rate="")
            started_s, done = time.monotonic(), 0

            def advance(steps: int, documents: int | None = None) -> None:
                nonlocal done
                done += steps if documents is None else documents
                rate = done / max(time.monotonic() - started_s, 1e-3)
                progress.update(task, advance=steps, rate=f"{rate:,.0f}/s")

            return advance

        yield start_bar


@contextmanager
def step_progress_bar(console: Console) -> Iterator[Callable[[str, float], None]]:
    """Yield a function that shows a step's name and its progress, from 0 to 1, on a terminal."""
    from rich.progress import Progress

    hidden = not console.is_terminal or console.is_dumb_terminal
    with Progress(console=console, transient=True, disable=hidden) as progress:
        task, current = progress.add_task("", total=1), ""

        def report(step: str, fraction: float) -> None:
            nonlocal current
            if step != current:
                # The estimate of the remaining time applies to one step only.
                progress.reset(task, description=step)
            current = step
            progress.update(task, completed=fraction)

        yield report


def print_json(value: object, *, one_line: bool = False) -> None:
    typer.echo(json.dumps(msgspec.to_builtins(value), indent=None if one_line else 2))


def redactor() -> Redactor:
    """Return the redactor for this command's arguments and variables."""
    variables = tuple(os.environ[name] for name in os.environ if name.startswith("STELE_"))
    return _cached_redactor(tuple(sys.argv[1:]), variables)


def print_stderr(sentence: str) -> None:
    """Print a message to standard error, without any credential that it quotes."""
    sentence = redactor().redact_error(sentence)
    typer.echo(wrap_text(sentence, _stderr_width()) if sys.stderr.isatty() else sentence, err=True)


def _stderr_width() -> int:
    """Return the width of the terminal on standard error, even if standard output is a pipe."""
    with suppress(OSError, ValueError):
        return (
            shutil.get_terminal_size(os.get_terminal_size(sys.stderr.fileno())).columns
            or _DEFAULT_WIDTH
        )
    return _DEFAULT_WIDTH


def escape_control_characters(text: str) -> str:
    """Escape control characters, so that untrusted text is safe to print on a terminal."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


def print_text(console: Console, text: str) -> None:
    """Print text without interpreting markup. Lines are wrapped only on a terminal."""
    text = redactor().redact_message(text)
    wrapped_text = wrap_text(text, console.width) if console.is_terminal else text
    console.print(wrapped_text, markup=False, highlight=False, soft_wrap=True)


def confirm(question: str, outcome: str) -> None:
    """Ask before a step that cannot be undone. Raises CommandError with ``outcome`` if not."""
    if not _has_terminal():
        raise UsageError(f"{outcome}. There is no terminal to ask. Pass --yes to confirm.")
    if not typer.confirm(question, err=True):
        raise CommandError(f"{outcome}.")


def _has_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()
