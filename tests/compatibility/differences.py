"""Decides which changes of a probe's outcome can break a program.

Rules
-----
1. A probe must succeed or fail as before. The manual promises errors too, such as that of a second
   take. Only the kind of a failure counts, and not its message.
2. An object may gain fields, and null may become anything.
3. The items of two lists are compared as far as both have any.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from tests.compatibility.probes.outcomes import FAILURE, has_failed


def compare(released: Mapping[str, Any], current: Mapping[str, Any]) -> list[str]:
    """Return a line for each difference between two recordings."""
    return [
        f"{probe}: {difference}"
        for probe, outcome in released.items()
        for difference in _compare_outcomes(outcome, current[probe])
    ]


def _compare_outcomes(old: Any, new: Any) -> Iterator[str]:
    before, now = (
        f"failure {each[FAILURE]}" if has_failed(each) else "success" for each in (old, new)
    )
    if before != now:
        message = (new if has_failed(new) else old)["message"]
        yield f"was {before}, and is {now} ({message!r})"
    elif not has_failed(new):
        yield from _compare_values(old, new, "outcome")


def _compare_values(old: Any, new: Any, path: str) -> Iterator[str]:
    if isinstance(old, dict) and isinstance(new, dict):
        for name, value in old.items():
            if name in new:
                yield from _compare_values(value, new[name], f"{path}.{name}")
            else:
                yield f"{path}.{name} is gone"
    elif isinstance(old, list) and isinstance(new, list):
        for pair in zip(old, new, strict=False):
            yield from _compare_values(*pair, f"{path}[]")
    elif old is not None and old != new:
        yield f"{path} was {old!r:.60}, and is {new!r:.60}"
