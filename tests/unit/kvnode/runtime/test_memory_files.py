import os
from pathlib import Path

import pytest

from kvnode.runtime.memory_files import create_memory_file


def test_memory_file_needs_no_support_from_the_build_of_python(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with os.fdopen(create_memory_file(), "wb", buffering=0) as file:
        file.write(b"key")
        path = Path(f"/proc/self/fd/{file.fileno()}")
        assert path.read_bytes() == b"key"
        assert str(path.readlink()).startswith("/memfd:")
        assert not os.get_inheritable(file.fileno())


def test_missing_system_call_is_an_error_with_a_cause(monkeypatch):
    monkeypatch.setattr("ctypes.CDLL", lambda *_, **__: object())
    with pytest.raises(OSError, match="cannot create a file in memory"):
        create_memory_file()
