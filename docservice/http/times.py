"""Formats the times in JSON responses."""

from datetime import UTC, datetime
from functools import lru_cache
from typing import Final

#: How many formatted timestamps (whole seconds) are cached. Formatting one takes a microsecond.
_TIMESTAMP_CACHE_SIZE: Final = 4096
#: The end of the year 9999, after which RFC 3339 has no dates.
LATEST_TIME_MS: Final = 253_402_300_799_999


def format_time(wall_ms: int) -> str:
    """Format a time as in RFC 3339, with milliseconds."""
    return f"{_format_time_without_ms(wall_ms // 1000)}.{wall_ms % 1000:03d}Z"


@lru_cache(_TIMESTAMP_CACHE_SIZE)
def _format_time_without_ms(second: int) -> str:
    return datetime.fromtimestamp(second, UTC).replace(tzinfo=None).isoformat()
