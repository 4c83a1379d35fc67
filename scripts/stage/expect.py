"""A check for scripts, which reports what was expected instead of a traceback."""

from scripts.stage.cluster import ClusterError


def expect(condition: object, what: str) -> None:
    if not condition:
        raise ClusterError(f"expected that {what}")
