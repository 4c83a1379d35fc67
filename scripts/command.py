"""The shared entry point of single-command scripts: option parsing and interrupt handling."""

import signal
from collections.abc import Callable
from functools import wraps

import typer

from cluster.errors import Interrupted


def run[**P](name: str, command: Callable[P, None]) -> None:
    """Parse the command line and call ``command``, whose parameters define the options.

    Ctrl-C and SIGTERM exit with code 130, after the command's ``finally`` blocks have cleaned up.
    They are caught here because typer would exit without a message.
    """

    @wraps(command)
    def interruptible(*arguments: P.args, **options: P.kwargs) -> None:
        try:
            command(*arguments, **options)
        except KeyboardInterrupt, Interrupted:
            typer.echo(f"{name}: interrupted; all started processes were stopped.", err=True)
            raise typer.Exit(130) from None

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    app = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode=None)
    app.command()(interruptible)
    app()
