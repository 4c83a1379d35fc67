"""Runs a test in a time zone. The zones are POSIX rules, which need no database."""

import os
import time
from contextlib import contextmanager
from unittest.mock import patch

BERLIN, LOS_ANGELES = "CET-1CEST,M3.5.0,M10.5.0/3", "PST8PDT,M3.2.0,M11.1.0"
ZONES = ("UTC0", BERLIN, LOS_ANGELES)


@contextmanager
def in_zone(zone):
    try:
        with patch.dict(os.environ, TZ=zone):
            time.tzset()
            yield
    finally:
        time.tzset()
