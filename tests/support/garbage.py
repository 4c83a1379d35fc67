"""Lets a test look for reference cycles among its own objects."""

import gc
from contextlib import contextmanager


@contextmanager
def only_new_garbage():
    """Pause the garbage collector, and hide all objects that already exist from it.

    The traceback of a failed test keeps its objects alive, and finalisers may leave more garbage.
    The objects stay hidden. ``gc.unfreeze`` would also bring back every module and test that
    conftest.py has frozen, and each later full collection would then take about a second.
    """
    gc.collect()
    gc.disable()
    gc.freeze()
    try:
        yield
    finally:
        gc.enable()
