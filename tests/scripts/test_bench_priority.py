"""The load generator raises its own priority, but never that of the nodes that it measures."""

import subprocess
import sys

from scripts.bench.results import ROOT

# In a process and session of its own, because the priority and the garbage collector are global.
_PROGRAM = """
import os, subprocess
from scripts.bench.load import high_priority

def start_node():
    return int(subprocess.check_output(["nice"]))

before = start_node()
with high_priority():
    restarted = start_node()
print(restarted >= min(before, 0), start_node() == before, os.nice(0) == before)
"""


def test_restarted_node_and_next_version_run_at_the_same_priority_as_the_first():
    """Regression: they inherited the generator's priority. Only root can raise it."""
    command = [sys.executable, "-c", _PROGRAM]
    printed = subprocess.check_output(command, cwd=ROOT, text=True, start_new_session=True)
    assert printed.split() == ["True"] * 3
