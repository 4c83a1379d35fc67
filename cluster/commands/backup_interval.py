"""The option ``--interval`` of the commands that start a follower."""

from typing import Annotated, Final

import typer

from cluster.errors import UsageError

DEFAULT_INTERVAL_S: Final = 5.0
_INTERVAL_MIN_S: Final = 0.1
_INTERVAL_MAX_S: Final = 3600.0

IntervalOption = Annotated[
    float | None,
    typer.Option(
        "--interval",
        metavar="SECONDS",
        help=f"The time between updates of a following backup (default: {DEFAULT_INTERVAL_S:g}).",
    ),
]


def check_interval(interval_s: float | None) -> None:
    if interval_s is not None and not _INTERVAL_MIN_S <= interval_s <= _INTERVAL_MAX_S:
        raise UsageError(
            f"--interval {interval_s:g} is out of range. Pass {_INTERVAL_MIN_S:g} to "
            f"{_INTERVAL_MAX_S:g} seconds."
        )


def interval_options(interval_s: float | None, backup: str | None) -> list[str]:
    """Return the option to pass on to the follower of ``--backup``. Raises UsageError."""
    if interval_s is None:
        return []
    if backup is None:
        raise UsageError("--interval works only with --backup. Add --backup TARGET, or omit it.")
    check_interval(interval_s)
    return [f"--interval={interval_s:g}"]
