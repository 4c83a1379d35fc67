"""Finds out which ablations would have changed a history, without playing it with each.

Most safeguards decide nothing in most histories. A shadow calls a safeguard and its replacement
with the same arguments, and lets the history continue with the safeguard's result. If the two never
differ, the history with the ablation is the same history, so it need not be played.
"""

from contextlib import ExitStack, contextmanager

import pytest


@contextmanager
def shadowed(patches):
    """Shadow ablations, which are given by name. Yields the names of those that have differed."""
    differed = set()
    with ExitStack() as stack:
        for name, patch in patches.items():
            shadow = stack.enter_context(_Shadow.context())
            shadow.report = lambda name=name: differed.add(name)
            patch(shadow)
        yield differed


class _Shadow(pytest.MonkeyPatch):
    """Installs a comparison wherever an ablation would install its replacement."""

    def setattr(self, target, name, new):
        old = vars(target)[name]
        if isinstance(old, property):
            both = property(self._compared(old.fget, new.fget))
        elif isinstance(target, type):
            both = self._compared(old, lambda one, *args, **named: new.__get__(one)(*args, **named))
        else:
            both = self._compared(old, new)
        super().setattr(target, name, both)

    def _compared(self, old, new):
        def both(*args, **named):
            (result, error), (other, other_error) = _call(old, args, named), _call(new, args, named)
            if (result, repr(error)) != (other, repr(other_error)):
                self.report()
            if error is not None:
                raise error
            return result

        return both


def _call(function, args, named):
    try:
        return function(*args, **named), None
    # A replacement that crashes must not disturb the history. It has differed, and will run alone.
    except Exception as error:  # noqa: BLE001
        return None, error
