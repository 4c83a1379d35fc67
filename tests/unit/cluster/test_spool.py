"""A spool returns what was written, and its file reveals none of it."""

import os
from contextlib import closing

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster import spool as module
from cluster.spool import Spool, SpooledFile, SpoolError, spool_directory

_OFFSETS = st.integers(0, 250)


@given(st.lists(st.binary(max_size=50) | st.tuples(_OFFSETS, _OFFSETS) | st.none()))
def test_reads_at_any_offset_return_what_was_written(steps):
    with Spool() as spool:
        written = b""
        for step in steps:
            if step is None:
                spool.clear()
                written = b""
            elif isinstance(step, bytes):
                spool.write(step)
                written += step
            else:
                start, size = step
                assert spool.read_at(start, size) == written[start : start + size]
                with SpooledFile(spool, start, size).open() as file:
                    assert file.read() == written[start : start + size]
        spool.seek(0)
        assert spool.read() == written


def test_file_has_no_name_and_no_plaintext_and_never_reuses_a_key_stream(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "_MEMORY_BYTES_MAX", 1)
    blocks = []
    with Spool(tmp_path) as spool:
        for _ in range(2):
            spool.clear()
            spool.write(b"sixteen byte run" * 4)
            spool.seek(0)
            spool.write(b"sixteen byte run" * 4)
            spool._file.flush()
            blocks += [os.pread(spool._file.fileno(), 16, 16 * number) for number in range(8)]
        assert not any(tmp_path.iterdir())
    assert len({*blocks, b"sixteen byte run"}) == 17


def test_error_names_the_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "_MEMORY_BYTES_MAX", 1)
    with Spool(tmp_path / "gone") as spool, pytest.raises(SpoolError) as raised:
        spool.write(b"too much")
    assert raised.value.filename == str(tmp_path / "gone")


@pytest.mark.parametrize(("is_memory", "expected"), [(True, "disk"), (False, "usual")])
def test_large_files_avoid_a_temporary_directory_in_memory(
    tmp_path, monkeypatch, is_memory, expected
):
    for name, constant in (("usual", "_USUAL_DIRECTORY"), ("disk", "_LARGE_FILES_DIRECTORY")):
        (tmp_path / name).mkdir()
        monkeypatch.setattr(f"cluster.spool.{constant}", str(tmp_path / name))
    monkeypatch.delenv("TMPDIR", raising=False)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "usual"))
    monkeypatch.setattr("cluster.spool._is_in_memory", lambda _: is_memory)
    assert spool_directory() == str(tmp_path / expected)


def test_an_unusable_tmpdir_is_an_error_that_names_it(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    with closing(Spool()) as spool, pytest.raises(SpoolError, match="missing"):
        spool.write(bytes(3 * 1024 * 1024))
