"""Runs scenarios in a cluster whose upgrade has not been finalized."""

from contextlib import contextmanager

import pytest

from tests.simulation.machine import NodeMachine


@contextmanager
def in_format(number):
    """Start clusters in this cluster format. As a decorator, it goes above ``simulated``."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(NodeMachine, "initial_format", number)
        yield
