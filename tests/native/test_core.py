"""The classes of the core, with sanitizers."""

import subprocess
import sys
from pathlib import Path

from tests.native.building import built_core, needs_core, sanitized_environment


@needs_core
def test_random_call_sequences_cause_no_memory_errors(tmp_path):
    """In any order of calls, the core returns what a dictionary would, or raises an exception."""
    environment = sanitized_environment(built_core(tmp_path))
    program = Path(__file__).with_name("any_calls.py")
    for seed in ("1", "2"):
        subprocess.run([sys.executable, program, seed], env=environment, check=True)


SHORT_OF_MEMORY = """
import pytest, resource
from kvnode.native import core
batch, content = core.DB(".", create_if_missing=True).write_batch(), bytes(64 << 20)
with open("/proc/self/statm") as sizes:
    used = int(sizes.read().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (used + (4 << 20),) * 2)
with pytest.raises(MemoryError):
    batch.put(b"", content)
with pytest.raises(RuntimeError):
    core.Writer(0)
"""


@needs_core
def test_process_survives_failed_memory_or_thread_allocation(tmp_path):
    subprocess.run([sys.executable, "-c", SHORT_OF_MEMORY], cwd=tmp_path, check=True)
