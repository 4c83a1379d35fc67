"""Parses the times that operators type, and formats them in UTC and in local time.

Rules
-----
1. A time without a zone is in UTC, so that a command means the same on every host. If it
   counts from today, and this host has another date than UTC, rule 2 applies.
2. A spelling with two plausible meanings is rejected, and the error shows how to write each.
3. A duration without a sign counts back from now, unless the option expects a future time.
"""

import re
import shlex
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

_EXAMPLES: Final = "1h, yesterday, 14:30, '14:30 local' or 2026-12-31T14:30+01:00"
_TEXT_CHARS_MAX: Final = 100
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
#: The start of the year 1, and the end of the year 9999.
_SHOWN_MS_MIN, _SHOWN_MS_MAX = -62_135_596_800_000, 253_402_300_799_999
#: No zone is further west, so a larger offset is part of a range or a time, as in 14:20-14:30.
_OFFSET_MIN: Final = timedelta(hours=-12)
_SECONDS_BY_UNIT: Final = {
    name: seconds
    for seconds, names in (
        (1, "s sec secs second seconds"),
        (60, "m min mins minute minutes"),
        (3_600, "h hr hrs hour hours"),
        (86_400, "d day days"),
        (604_800, "w week weeks"),
    )
    for name in names.split()
}
#: The length of a Unix time of this century shows its unit.
_UNITS_PER_S_BY_DIGITS: Final = {10: 1, 13: 10**3, 16: 10**6, 19: 10**9}
_DAYS_FROM_TODAY: Final = {"yesterday": -1, "today": 0, "tomorrow": 1}
_MONTHS: Final = (
    *("january", "february", "march", "april", "may", "june", "july", "august"),
    *("september", "october", "november", "december"),
)

_TERM: Final = re.compile(r"(\d+(?:\.\d+)?) ?([a-z]+) ?", re.IGNORECASE)
_DURATION: Final = re.compile(
    rf"(?:(?:now ?)?(?P<sign>[+-]) ?|(?P<in>in ))?(?P<terms>(?:{_TERM.pattern})+?)(?P<ago> ago)?",
    re.IGNORECASE,
)
_NUMBER: Final = re.compile(r"(?P<at>@)?(?P<whole>[0-9]+)(?:\.(?P<fraction>[0-9]+))?")
_DAY: Final = re.compile(
    r"(?P<year>\d{4})(?P<mark>[-/.])(?P<month>\d\d?)(?P=mark)(?P<day>\d\d?)"
    r"|(?P<iso>\d{8}|\d{4}-W\d\d(?:-\d(?!\d))?|\d{4}W\d\d\d?)|(?i:yesterday|today|tomorrow)"
)
#: The output of ``date``, and the dates of HTTP, mail and English text.
_NAMED_MONTHS: Final = tuple(
    re.compile(rf"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?{pattern}", re.IGNORECASE)
    for pattern in (
        r"(?P<day>\d\d?) (?P<month>[a-z]{3,}),? (?P<year>\d{4}),?(?P<rest> .+|)",
        r"(?P<month>[a-z]{3,}) (?P<day>\d\d?),? (?P<year>\d{4}),?(?P<rest> .+|)",
        r"(?P<month>[a-z]{3,}) (?P<day>\d\d?)(?P<rest> .+) (?P<year>\d{4})",
    )
)
_CLOCK: Final = re.compile(
    r"(?P<hour>\d\d?)(?:(?P<colon>:?)(?P<minute>\d\d)(?:(?P=colon)(?P<second>\d\d))?)?"
    r"(?:(?:[.,]|(?<=:\d\d:\d\d):)(?P<fraction>\d+))?(?: ?(?P<half>[ap]m)\b)?(?![\d:])",
    re.IGNORECASE,
)
_OFFSET: Final = re.compile(
    r"(?i:UTC|GMT)?([+-])(\d\d|\d(?!\d))(?::?([0-5]\d)(?::?([0-5]\d))?)?(?: [A-Z]{2,4}T| UTC)?"
)


class InvalidTime(ValueError):
    """A text is not a time, or is ambiguous. The message says how to write it."""


@dataclass(frozen=True)
class Time:
    """A time that an operator has typed."""

    #: A Unix time.
    at_ms: int
    #: Whether the same text means another time later, as "1h" and "yesterday" do.
    is_relative: bool = False
    #: Whether it is in UTC only because it names no zone (rule 1).
    lacks_zone: bool = False


def parse_time(text: str, now_ms: int, *, is_future: bool = False) -> Time:
    """Parse a date and time, a time of day, a duration or a Unix time. Raises InvalidTime."""
    if len(text) > _TEXT_CHARS_MAX:
        raise _not_a_time(f"{text[:_TEXT_CHARS_MAX]}...")
    text = " ".join(text.split())
    if text.lower() == "now":
        return Time(now_ms, is_relative=True)
    if (duration_ms := _parse_duration(text, is_future)) is not None:
        return Time(max(0, now_ms + duration_ms), is_relative=True)
    if number := _NUMBER.fullmatch(text):
        return _parse_number(number, now_ms)
    return _parse_calendar(text, _replace_month_name(text), now_ms)


def format_utc(at_ms: int) -> str:
    """Format a Unix time as ``2026-12-31 13:30:00 UTC``, which ``parse_time`` accepts."""
    return f"{as_datetime(at_ms).replace(tzinfo=None).isoformat(' ', 'seconds')} UTC"


def format_local(at_ms: int) -> str:
    """Format a Unix time in this host's zone, as ``2026-12-31 14:30:00+01:00``."""
    return _as_local_datetime(at_ms).isoformat(" ", "seconds")


def format_exact(at_ms: int) -> str:
    """Format a Unix time as an argument: ``2026-12-31T13:30:00.000Z``."""
    return as_datetime(at_ms).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def format_span(first_ms: int, last_ms: int) -> str:
    """Format when some events have happened: ``at TIME`` or ``between TIME and TIME``, in UTC."""
    first, last = format_utc(first_ms), format_utc(last_ms)
    return f"at {first}" if first == last else f"between {first} and {last}"


def is_local_time_utc(at_ms: int) -> bool:
    return not _as_local_datetime(at_ms).utcoffset()


def as_datetime(at_ms: int) -> datetime:
    """Return a Unix time in UTC, or else the nearest time that the calendar has."""
    return _EPOCH + timedelta(milliseconds=min(max(at_ms, _SHOWN_MS_MIN), _SHOWN_MS_MAX))


def _as_local_datetime(at_ms: int) -> datetime:
    # The first and the last day of the calendar have no local time.
    with suppress(ValueError, OverflowError):
        return as_datetime(at_ms).astimezone()
    return as_datetime(at_ms)


def _not_a_time(text: str) -> InvalidTime:
    return InvalidTime(f"{text!r} is not a time such as {_EXAMPLES}.")


def _ambiguous(text: str, reason: str, remedy: str) -> InvalidTime:
    return InvalidTime(f"{text!r} is ambiguous, because {reason}. {remedy}.")


def _parse_duration(text: str, is_future: bool) -> int | None:
    """Return the milliseconds from now, or None if the text is not a duration (rule 3)."""
    if (match := _DURATION.fullmatch(text)) is None:
        return None
    seconds = 0.0
    for count, unit in _TERM.findall(match["terms"]):
        if unit == "M" or unit.lower() in ("mo", "month", "months", "y", "year", "years"):
            raise _ambiguous(
                text, "months and years differ in length", "Write minutes as 30m, and days as 30d"
            )
        if unit.lower() not in _SECONDS_BY_UNIT:
            return None
        seconds += float(count) * _SECONDS_BY_UNIT[unit.lower()]
    is_ahead, is_back = match["sign"] == "+" or match["in"], match["sign"] == "-" or match["ago"]
    if is_ahead and is_back:
        raise _not_a_time(text)
    return round(1000 * seconds) * (1 if is_ahead or (is_future and not is_back) else -1)


def _parse_number(number: re.Match[str], now_ms: int) -> Time:
    """Parse a Unix time, or a date and time without separators."""
    text, whole, fraction = number[0], number["whole"], number["fraction"] or ""
    if not number["at"] and len(whole) == len("20261231"):
        return _parse_calendar(text, text, now_ms)
    if not number["at"] and len(whole) in (len("202612311430"), len("20261231143000")):
        return _parse_calendar(text, f"{text[:8]}T{text[8:]}", now_ms)
    if not number["at"] and re.fullmatch(r"20\d\d(0[1-9]|1[0-2])[0-3]\d[0-2]\d", text):
        remedy = f"Write @{text} or {text[:8]}T{text[8:]}"
        raise _ambiguous(text, "it may be a Unix time, or a date with an hour", remedy)
    if not number["at"] and len(whole) not in _UNITS_PER_S_BY_DIGITS:
        remedy = "Write a duration as 30m, a time of day as 14:30, or a Unix time as @1798727400"
        raise _ambiguous(text, "the number has no unit", remedy)
    units_per_s = _UNITS_PER_S_BY_DIGITS.get(len(whole), 1) * 10 ** len(fraction)
    return Time(1000 * int(whole + fraction) // units_per_s)


def _replace_month_name(text: str) -> str:
    for match in filter(None, (pattern.fullmatch(text) for pattern in _NAMED_MONTHS)):
        for number, name in enumerate(_MONTHS, 1):
            if name.startswith(match["month"].lower()):
                return f"{match['year']}-{number}-{match['day']}{match['rest']}"
    return text


def _parse_calendar(typed: str, text: str, now_ms: int) -> Time:
    """Parse a day, a time of day or both, and their zone. Errors quote ``typed``."""
    if re.match(r"\d\d?([-/]\d|\.\d\d?\.)", text):
        raise _ambiguous(typed, "the day or the month may come first", "Write it as 2026-12-31")
    day = _DAY.match(text)
    separator, rest = (text[day.end() :][:1], text[day.end() + 1 :]) if day else ("", text)
    clock = _CLOCK.match(rest)
    if separator.isdigit() or not (day or clock) or (separator and not (rest or separator in "Zz")):
        raise _not_a_time(typed)
    if day and clock and _may_be_offset(separator + rest):
        # A time of day needs two digits for its hour, unless a colon follows.
        hour = rest.zfill(2)
        remedy = f"Write {day[0]}T{hour} or {day[0]}T00:00{separator}{rest}"
        raise _ambiguous(typed, f"{separator}{rest} may be a time or a zone", remedy)
    zone_text = rest[clock.end() :].strip() if clock else (separator + rest).strip()
    time_of_day = _parse_clock(typed, clock) if clock else time()
    zone = _parse_zone(typed, zone_text)
    if clock and not (clock["minute"] or clock["half"]) and re.fullmatch(r"-\d\d", zone_text):
        hour = text.removesuffix(zone_text).rstrip()
        with_minutes, with_zone = f"{hour}:{zone_text[1:]}", f"{hour}:00{zone_text}:00"
        remedy = f"Write {shlex.quote(with_minutes)} or {shlex.quote(with_zone)}"
        raise _ambiguous(typed, f"{zone_text} may be the minutes or a zone", remedy)
    now = as_datetime(now_ms)
    days_from_today = _DAYS_FROM_TODAY.get(day[0].lower()) if day else 0
    if days_from_today is None:
        assert day is not None
        calendar_day = _parse_day(typed, day)
    else:
        calendar_day = now.astimezone(zone).date() + timedelta(days_from_today)
        if not zone_text and now.astimezone().date() != now.date():
            reason = f"today is {now.date()} in UTC, but {now.astimezone().date()} on this host"
            raise _ambiguous(typed, reason, f"Write '{typed} UTC' or '{typed} local'")
    at_ms = _in_zone(typed, datetime.combine(calendar_day, time_of_day), zone)
    return Time(at_ms, days_from_today is not None, not zone_text)


def _may_be_offset(text: str) -> bool:
    """Return whether a text is the offset of a zone, all of which are from -12:00 to +14:00."""
    offset = re.fullmatch(r"([+-]\d\d?)(?::?(?:00|30|45))?", text)
    return offset is not None and -12 <= int(offset[1]) <= 14


def _parse_day(typed: str, day: re.Match[str]) -> date:
    try:
        if day["iso"]:
            return date.fromisoformat(day["iso"])
        return date(int(day["year"]), int(day["month"]), int(day["day"]))
    except ValueError:
        raise InvalidTime(f"{typed!r} has no valid date. Write it as 2026-12-31.") from None


def _parse_clock(typed: str, clock: re.Match[str]) -> time:
    hour, minute, second = (int(clock[name] or 0) for name in ("hour", "minute", "second"))
    fraction, half = clock["fraction"] or "0", (clock["half"] or "").lower()
    if int(fraction) and not clock["second"]:
        reason = "a fraction of an hour or a minute is rarely meant"
        raise _ambiguous(typed, reason, "Separate hours, minutes and seconds by colons: 14:30:15")
    is_short = len(clock["hour"]) == 1 and not (clock["colon"] or half)
    if is_short or (half and not 1 <= hour <= 12) or hour > 23 or max(minute, second) > 59:
        raise InvalidTime(f"{typed!r} has no valid time of day. Write it as 14:30 or 14:30:15.")
    if half:
        hour = hour % 12 + 12 * (half == "pm")
    return time(hour, minute, second, int(fraction[:6].ljust(6, "0")))


def _parse_zone(typed: str, text: str) -> tzinfo | None:
    """Return a zone, or None for this host's."""
    if text.upper() in ("", "Z", "UTC", "GMT"):
        return UTC
    if text.lower() == "local":
        return None
    if offset := _OFFSET.fullmatch(text):
        hours, minutes, seconds = (int(part or 0) for part in offset.groups()[1:])
        delta = int(f"{offset[1]}1") * timedelta(hours=hours, minutes=minutes, seconds=seconds)
        if not _OFFSET_MIN <= delta < timedelta(days=1):
            raise InvalidTime(
                f"{typed!r} has the offset {text}, which no zone has. Pass one time, such as 14:30."
            )
        return timezone(delta)
    remedy = "Write an offset such as +01:00, a name such as Europe/Berlin, or 'local'"
    if re.fullmatch(r"[A-Z]{2,5}", text):
        raise _ambiguous(typed, "zones share their abbreviations", remedy)
    if not re.fullmatch(r"[A-Za-z]+(/[\w+-]+)+", text):
        raise _not_a_time(typed)
    with suppress(ZoneInfoNotFoundError, ValueError, OSError):
        return ZoneInfo(text)
    raise InvalidTime(f"this host does not know the zone {text}. {remedy}.")


def _in_zone(typed: str, wall: datetime, zone: tzinfo | None) -> int:
    """Return the Unix time at which a zone's clocks show ``wall``."""
    try:
        first, second = (wall.replace(tzinfo=zone, fold=fold).timestamp() for fold in (0, 1))
    except ValueError, OverflowError:
        raise _not_a_time(typed) from None
    if first != second:
        reason = f"the clocks of that zone {'repeat' if first < second else 'skip'} that time"
        raise _ambiguous(typed, reason, "Write an offset such as +01:00 instead of the zone")
    return round(1000 * first)
