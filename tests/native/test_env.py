"""LevelDB's surroundings: see the promises in env_test.cc."""

import subprocess
from pathlib import Path

from tests.native.building import CORE, built, needs_core


@needs_core
def test_leveldb_env_throttles_table_writes_and_file_removal(tmp_path):
    """Tables in pieces and at a pace, removed files in steps."""
    program = built(tmp_path / "env_test", Path(__file__).with_name("env_test.cc"), CORE / "env.cc")
    subprocess.run([program, tmp_path], check=True)
