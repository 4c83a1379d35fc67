"""`stele get` starts quickly only as long as it imports little."""

import subprocess
import sys


def test_stele_get_imports_no_slow_library():
    program = """
import sys
from cluster.__main__ import build_app
build_app("get")
slow = {"aiohttp", "cryptography", "jwt", "rich", "structlog", "kvnode.node"} & set(sys.modules)
assert not slow, slow
"""
    subprocess.run([sys.executable, "-c", program], check=True)
