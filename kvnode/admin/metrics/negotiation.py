"""Chooses the Content-Type of ``/metrics`` from a scraper's Accept header.

The names of Stele's metrics and labels need no escaping, so the text is valid in both versions of
Prometheus's text format.

Source: RFC 9110, section 12.5.1; Prometheus, "Scrape protocol content negotiation".
"""

import re
from typing import Final

#: Every scraper reads the first version, so it wins a tie and is the fallback.
_VERSIONS: Final = ("0.0.4", "1.0.0")
_QUALITY_PATTERN: Final = re.compile(r"0(\.[0-9]*)?|1(\.0*)?")


def metrics_content_type(accept: str) -> str:
    """Return the Content-Type with the version of the text format that ``accept`` prefers."""
    qualities: dict[str, float] = {}
    for media_range in accept.lower().split(","):
        media_type, *pairs = (part.strip() for part in media_range.split(";"))
        parameters = {
            name: value.strip('"') for name, _, value in (p.partition("=") for p in pairs)
        }
        quality = parameters.get("q", "1")
        if media_type == "text/plain" and _QUALITY_PATTERN.fullmatch(quality):
            qualities[parameters.get("version", _VERSIONS[0])] = float(quality)
    version = max(_VERSIONS, key=lambda version: qualities.get(version, 0.0))
    return f"text/plain; version={version}; charset=utf-8"
