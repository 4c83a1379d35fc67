"""Waiting primitives that suit the program's sockets, whether or not gevent has patched them.

If gevent has patched both sockets and threads, those of ``threading`` are cooperative. If it has
patched only sockets, as with ``patch_all(thread=False)``, a socket works only in the native thread
that has created it. Concurrent requests then run in greenlets of that thread, and whoever waits for
them must let them run. So the client then uses gevent's events.
"""

import sys
import threading
from importlib import import_module
from typing import cast


def is_needed() -> bool:
    """Whether gevent has patched sockets, but not threads."""
    monkey = sys.modules.get("gevent.monkey")
    return bool(
        monkey and monkey.is_module_patched("socket") and not monkey.is_module_patched("threading")
    )


def new_event() -> threading.Event:
    return cast("threading.Event", import_module("gevent.event").Event())


def belongs_to_other_thread(connected: object) -> bool:
    """Whether this is a socket of gevent that another native thread has created."""
    hub = getattr(connected, "hub", None)
    return hub is not None and hub is not sys.modules["gevent"].get_hub()
