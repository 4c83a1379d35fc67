"""Runs the document API in memory, for the tests of applications.

    server.py          the store in memory, and its listener
    control.py         lets a test move the clock and choose faults
    faults.py          injects those faults
    command.py         ``python -m stele.testing``

Applications import it as ``stele.testing``.
"""
