"""Formats names, counts, durations, sizes and times for display."""

import json
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Final

#: A list with more names than this is shortened to its first ``_NAMES_SHOWN_WHEN_TRUNCATED``.
LISTED_NAMES_MAX: Final = 5
_NAMES_SHOWN_WHEN_TRUNCATED: Final = 3
#: A cluster with more nodes than this counts as large. For a large cluster, tools summarise their
#: output, and request the full list of members from only some nodes.
LARGE_CLUSTER_THRESHOLD: Final = 30


def format_list(names: Sequence[str]) -> str:
    """Format names as ``a1, a2``, or as ``a1, a2, a3 and 97 more``."""
    if len(names) <= LISTED_NAMES_MAX:
        return ", ".join(names)
    shown = names[:_NAMES_SHOWN_WHEN_TRUNCATED]
    return f"{', '.join(shown)} and {len(names) - len(shown):,} more"


def format_count(count: int, noun: str, plural: str = "") -> str:
    """Format a count with its noun: ``1 write`` or ``1,200 writes``.

    Pass ``plural`` if it is not ``noun`` plus "s", as with "node is" and "nodes are".
    """
    return f"{count:,} {noun if count == 1 else plural or f'{noun}s'}"


def format_tenant(tenant: str) -> str:
    """Format a tenant's name for a sentence: ``tenant shop`` or ``the default tenant``."""
    return f"tenant {tenant}" if tenant else "the default tenant"


def format_duration(duration_s: float) -> str:
    """Format a duration, such as ``90 s`` or ``3 h``.

    The unit is the largest one that gives a number of at least 2, or else seconds.
    """
    for unit_s, unit in ((86_400, "days"), (3_600, "h"), (60, "min")):
        if duration_s >= 2 * unit_s:
            return f"{duration_s / unit_s:.0f} {unit}"
    return f"{duration_s:.0f} s"


def format_size(size_bytes: float) -> str:
    """Format a size in the largest unit that fits, such as ``12 MiB``."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size_bytes < 1024:
            return f"{size_bytes:.0f} {unit}"
        size_bytes /= 1024
    return f"{size_bytes:.1f} TiB"


def format_iso_time(wall_ms: int) -> str:
    """Format a Unix time in milliseconds as ``YYYY-MM-DDTHH:MM:SSZ``."""
    return f"{datetime.fromtimestamp(wall_ms / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"


def format_time(wall_ms: int) -> str:
    """Format a Unix time in milliseconds as ``YYYY-MM-DD HH:MM:SS`` in UTC."""
    return f"{datetime.fromtimestamp(wall_ms / 1000, UTC):%Y-%m-%d %H:%M:%S}"


def format_event_fields(fields: Mapping[str, object]) -> str:
    """Format a log event's fields as ``peers=a1,a2 limits.bytes=5``, without the empty ones."""
    return " ".join(
        _format_field(name, value)
        for name, value in fields.items()
        if value not in (None, "", [], {})
    )


def _format_field(name: str, value: object) -> str:
    if value and isinstance(value, dict):
        # Empty items are kept, because a setting can be changed to an empty value.
        return " ".join(_format_field(f"{name}.{key}", item) for key, item in value.items())
    items = value if value and isinstance(value, list) else [value]
    return f"{name}={','.join(map(_format_json_value, items))}"


def _format_json_value(value: object) -> str:
    return value if value and isinstance(value, str) else json.dumps(value, ensure_ascii=False)
