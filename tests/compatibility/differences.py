"""Decides which changes of a probe's outcome can break a program.

Rules
-----
1. A probe that has failed may start to succeed, but must not fail in another way.
2. An object may gain fields, and null may become anything.
3. The items of two lists are compared as far as both have any.
"""

from tests.compatibility.probes.outcomes import FAILURE, has_failed


def compare(released, current):
    """Return a line for each difference between two recordings."""
    return [
        f"{probe}: {difference}"
        for probe, outcome in released.items()
        for difference in _compare_outcomes(outcome, current[probe])
    ]


def _compare_outcomes(old, new):
    if not has_failed(new):
        return [] if has_failed(old) else _compare_values(old, new, "outcome")
    if has_failed(old) and old[FAILURE] == new[FAILURE]:
        return []
    before = f"failed with {old[FAILURE]}" if has_failed(old) else "worked"
    return [f"{before}, and fails with {new[FAILURE]} ({new['message']!r})"]


def _compare_values(old, new, path):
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
