"""Lifts a node's limit on background work while a benchmark prepares its backup.

The benchmark copies this file to ``sitecustomize.py`` on the node's PYTHONPATH, and deletes the
copy before it measures. The node then runs its original code again.
"""

import sys
from pathlib import Path
from typing import Final

_METHOD: Final = "required_pause_s"


def _install() -> None:
    from kvnode.services.background_throttle import BackgroundThrottle  # noqa: PLC0415 (in a node)

    original = getattr(BackgroundThrottle, _METHOD)

    def no_pause(*_: object, **__: object) -> float:
        if not Path(__file__).exists():
            setattr(BackgroundThrottle, _METHOD, original)
        return 0.0

    setattr(BackgroundThrottle, _METHOD, no_pause)


if __name__ == "sitecustomize" and "kvnode" in sys.orig_argv:
    _install()
