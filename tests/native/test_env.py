"""The core's LevelDB Env. env_test.cc lists its guarantees."""

import subprocess
from pathlib import Path

from tests.native.building import CORE, built, needs_core


@needs_core
def test_leveldb_env_throttles_table_writes_and_file_removal(tmp_path):
    """Tables are written in pieces at a limited rate, and files are removed in steps."""
    sources = Path(__file__).with_name("env_test.cc"), CORE / "env.cc", CORE / "manifest.cc"
    program = built(tmp_path / "env_test", *sources)
    subprocess.run([program, tmp_path], check=True)
