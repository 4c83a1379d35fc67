"""The settings reference, from the same texts as the comments in a cluster file."""

import json
from typing import Final

from kvnode.config.overrides import KIND_BY_KEY
from kvnode.config.template import SETTING_DESCRIPTIONS
from kvnode.topology.ranges import RANGES_BY_KEY
from kvnode.topology.settings import ClusterSettings
from kvnode.views.formatting import format_duration, format_size
from scripts.reference.markdown import paragraph, table

#: From this value on, a number of seconds or bytes is also shown in a larger unit.
_CONVERTED_MIN: Final = 120
_INTRODUCTION: Final = """
`stele config set KEY VALUE` changes a `live` setting at once, and a `restart` setting at each
node's next start. A `per-node` setting is only in the nodes' files, and a `fixed` one cannot be
changed. See [changing settings](../operate.md#changing-settings).
A name ends in its unit: `_s` is seconds, `_ms`
milliseconds and `_bytes` bytes. A value outside the [working range](administration.md#ranges) needs
`--force`, and must be within the limits.
"""


def blocks() -> list[str]:
    """Return the Markdown blocks of the settings reference."""
    page = ["# Settings reference", paragraph(_INTRODUCTION)]
    for name, defaults in ClusterSettings(cluster_id="0" * 32, node=()).values_by_section.items():
        rows = [
            (
                f"`{name}.{key}`",
                _format_default(key, value),
                _format_ranges(f"{name}.{key}"),
                KIND_BY_KEY[f"{name}.{key}"],
                SETTING_DESCRIPTIONS[f"{name}.{key}"],
            )
            for key, value in defaults.items()
        ]
        page += [
            f"## `[{name}]`",
            table(("setting", "default", "working range", "change", "meaning"), rows),
        ]
    return page


def _format_ranges(key: str) -> str:
    if key not in RANGES_BY_KEY:
        return ""
    working, limits = RANGES_BY_KEY[key]
    text = f"{_format_default(key, working.low)} to {_format_default(key, working.high)}"
    text = "`0`, or " * working.or_zero + text
    return text if working == limits else f"{text}; limits {limits.low:.15g} to {limits.high:.15g}"


def _format_default(key: str, value: object) -> str:
    if value is None:
        return "unset"
    if isinstance(value, bool) or not isinstance(value, int | float):
        return f"`{json.dumps(value)}`"
    shown = f"`{value:.15g}`"
    if value >= _CONVERTED_MIN and "bytes" in key:
        return f"{shown} ({format_size(value)})"
    return (
        f"{shown} ({format_duration(value)})"
        if value >= _CONVERTED_MIN and key.endswith("_s") and not key.endswith("per_s")
        else shown
    )
