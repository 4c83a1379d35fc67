"""Formats the times in JSON responses, and reads those that clients send back."""

from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Annotated, Final

from msgspec import Meta

#: A time as in RFC 3339, which requires a time zone.
Timestamp = Annotated[datetime, Meta(tz=True)]

#: How many formatted timestamps (whole seconds) are cached. Formatting one takes a microsecond.
_TIMESTAMP_CACHE_SIZE: Final = 4096
#: The end of the year 9999, after which RFC 3339 has no dates.
LATEST_TIME_MS: Final = 253_402_300_799_999


def to_wall_ms(time: Timestamp) -> int:
    """Convert a time to whole milliseconds since 1970."""
    return (time - datetime.fromtimestamp(0, UTC)) // timedelta(milliseconds=1)


def format_time(wall_ms: int) -> str:
    """Format a time as in RFC 3339, with milliseconds."""
    return f"{_format_time_without_ms(wall_ms // 1000)}.{wall_ms % 1000:03d}Z"


@lru_cache(_TIMESTAMP_CACHE_SIZE)
def _format_time_without_ms(second: int) -> str:
    return datetime.fromtimestamp(second, UTC).replace(tzinfo=None).isoformat()
