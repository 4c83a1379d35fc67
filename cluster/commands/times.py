"""The options that take a time, and how a command shows what it has understood of them."""

import time
from typing import Final, NamedTuple

import typer

from cluster.commands.options import Reporter
from cluster.times import (
    InvalidTime,
    Time,
    format_exact,
    format_local,
    format_utc,
    is_local_time_utc,
    parse_time,
)

#: For the help of an option that takes a time.
TIME_EXAMPLES: Final = "such as 1h, yesterday, '14:30 local' or 2026-12-31T14:30 (UTC)"
#: Hosts whose clocks differ by more than this disagree noticeably about "1h".
_CLOCK_DIFFERENCE_MS_MAX: Final = 60_000


def past_time(text: str) -> Time:
    """Parse an option in which a duration counts back from now."""
    return _parse_option(text, is_future=False)


def future_time(text: str) -> Time:
    """Parse an option in which a duration counts forward from now."""
    return _parse_option(text, is_future=True)


def _host_now_ms() -> int:
    return time.time_ns() // 1_000_000


def _parse_option(text: str, *, is_future: bool) -> Time:
    try:
        return parse_time(text, _host_now_ms(), is_future=is_future)
    except InvalidTime as error:
        raise typer.BadParameter(str(error)) from None


def show_time(call: Reporter, option: str, given: Time | None) -> None:
    """Print an option's time in UTC and in local time."""
    if given is None:
        return
    local = "" if is_local_time_utc(given.at_ms) else f", or {format_local(given.at_ms)} here"
    if not call.is_json:
        call.warn(f"{option} is {format_utc(given.at_ms)}{local}")


class Period(NamedTuple):
    """The values of ``--since`` and ``--until``. The end is exclusive."""

    since: Time | None = None
    until: Time | None = None

    @property
    def since_ms(self) -> int:
        return self.since.at_ms if self.since else 0

    @property
    def until_ms(self) -> int | None:
        return self.until.at_ms if self.until else None

    @property
    def is_relative(self) -> bool:
        return any(end.is_relative for end in filter(None, self))

    def as_options(self) -> str:
        """Return the options that select the same period at any later time."""
        ends = zip(("--since", "--until"), self, strict=True)
        return " ".join(f"{option} {format_exact(end.at_ms)}" for option, end in ends if end)

    def as_json(self) -> dict[str, str | None]:
        ends = self._asdict().items()
        return {name: format_exact(end.at_ms) if end else None for name, end in ends}

    def show(self, call: Reporter) -> None:
        """Print the period in UTC and, where that differs, in local time."""
        formats = {"period:": format_utc}
        if not all(is_local_time_utc(end.at_ms) for end in filter(None, self)):
            formats["local: "] = format_local
        for label, format_end in formats.items() if any(self) else ():
            since = f" from {format_end(self.since.at_ms)}" if self.since else ""
            until = format_end(self.until.at_ms) if self.until else "now"
            call.warn(f"{label}{since} until {until}")

    def list_warnings(self, now_ms: int | None = None) -> list[str]:
        """Return why the period may not be the intended one. ``now_ms`` is the cluster's time."""
        host_ms = _host_now_ms()
        now_ms = host_ms if now_ms is None else now_ms
        warnings = list[str]()
        if self.until and self.until.at_ms <= self.since_ms:
            warnings.append("the period is empty. Pass the earlier time to --since.")
        elif self.since_ms > now_ms:
            future = f"the period starts in the future; it is now {format_utc(now_ms)}."
            warnings += [f"{future} Check --since.", *self.advise_on_zone()]
        if self.is_relative and abs(now_ms - host_ms) > _CLOCK_DIFFERENCE_MS_MAX:
            warnings.append(
                "the period counts from this host's time, but the cluster's is "
                f"{format_utc(now_ms)}. Pass a date and a time instead."
            )
        return warnings

    def advise_on_zone(self) -> list[str]:
        """Return how to pass a local time, unless every time has a zone."""
        advice = "a time without a zone is in UTC. Add yours, as in '14:30 local' or 14:30+01:00."
        return [advice] if any(end.lacks_zone for end in filter(None, self)) else []
