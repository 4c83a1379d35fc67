"""``LineAppender`` never waits, and never leaves a torn line."""

import json
import os
import pty
import resource
import socket
import tty
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

from kvnode.runtime import appending
from kvnode.runtime.appending import LineAppender
from kvnode.runtime.log_file import LogFile


def lines(first, count):
    return b"".join(b'{"n":%d,"p":"%b"}\n' % (n, b"x" * 290) for n in range(first, first + count))


def numbers(text):
    return [json.loads(line)["n"] for line in text.splitlines()]


@contextmanager
def files_limited_to(size):
    """Like a full disk, the limit lets a write store only its start."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


@pytest.mark.parametrize("size", [0, 1, 304, 305, 306, 700, 5000])
def test_a_full_disk_tears_no_line_even_if_another_process_writes_next(tmp_path, size):
    path = tmp_path / "log"
    with closing(LineAppender(path)) as ours, closing(LineAppender(path)) as theirs:
        with files_limited_to(size):
            dropped = ours.append(lines(0, 20))
        assert (theirs.append(lines(100, 1)), ours.append(lines(20, 1))) == (0, 0)
    assert numbers(path.read_bytes()) == [*range(20 - dropped), 100, 20]
    assert (dropped > 0, bool(ours.failure), path.stat().st_mode & 0o077) == (True, True, 0)


def test_a_fragment_that_cannot_be_overwritten_is_finished_later(tmp_path, monkeypatch):
    path = tmp_path / "log"
    monkeypatch.setattr(os, "pwrite", lambda *_: os.write(-1, b""))
    with closing(LineAppender(path)) as appender:
        with files_limited_to(400):
            assert (appender.append(lines(0, 3)), appender.append(lines(3, 1))) == (1, 1)
        assert appender.append(lines(4, 1)) == 0
    assert numbers(path.read_bytes()) == [0, 1, 4]


def open_stream(kind, opened, monkeypatch):
    """Return the descriptors of a reader, and of a writer in blocking mode."""
    if kind == "socket":
        return [opened.enter_context(end).fileno() for end in socket.socketpair()]
    ends = pty.openpty() if kind == "terminal" else os.pipe()
    for end in ends:
        opened.callback(os.close, end)
    if kind == "terminal":
        tty.setraw(ends[1])
    if kind == "foreign pipe":
        monkeypatch.setattr(appending.os, "open", lambda *_: os.close(-1))
    return ends


@pytest.mark.parametrize("kind", ["pipe", "foreign pipe", "socket", "terminal"])
def test_a_stalled_reader_loses_complete_lines_and_blocks_nobody(kind, monkeypatch):
    with ExitStack() as opened:
        reader, writer = open_stream(kind, opened, monkeypatch)
        appender = opened.enter_context(closing(LineAppender(writer)))
        monkeypatch.undo()
        written = 5000 - appender.append(lines(0, 5000))
        assert 0 < written < 5000
        assert os.get_blocking(writer), "other processes share this flag"
        os.set_blocking(reader, False)
        text, is_last_written = b"", False
        while not text.endswith(lines(9000, 1)):
            with suppress(BlockingIOError):
                text += os.read(reader, 1 << 20)
            is_last_written = is_last_written or not appender.append(lines(9000, 1))
    assert numbers(text) == [*range(written), 9000]


@pytest.mark.parametrize("kind", ["pipe", "foreign pipe", "socket", "terminal"])
def test_the_process_log_counts_the_lines_that_a_stalled_reader_misses(kind, monkeypatch):
    with ExitStack() as opened:
        reader, writer = open_stream(kind, opened, monkeypatch)
        file, text, count = LogFile(writer), b"", 0
        monkeypatch.undo()
        while file.lost_line_total < 10:
            file.write(lines(count := count + 1, 1).decode())
        os.set_blocking(reader, False)
        while b"log.lines_lost" not in text:
            with suppress(BlockingIOError):
                text += os.read(reader, 1 << 21)
            file.write("later\n")
        assert os.get_blocking(writer), "other processes share this flag"
    assert count - 10 <= text.count(b'x"}\n') < count


@pytest.mark.parametrize("path", ["/dev/stdout", "/dev/fd/1", "link"])
def test_a_path_of_standard_output_works_if_that_is_a_socket(tmp_path, path):
    (tmp_path / "link").symlink_to("/dev/stdout")
    with ExitStack() as opened:
        reader, writer = map(opened.enter_context, socket.socketpair())
        opened.callback(os.close, original := os.dup(1))
        opened.callback(os.dup2, original, 1)
        os.dup2(writer.fileno(), 1)
        appender = opened.enter_context(closing(LineAppender(tmp_path / path)))
        appender.follow_rotation()
        assert appender.append(lines(0, 1)) == 0
        assert reader.recv(9000) == lines(0, 1)


@pytest.mark.parametrize("log", ["access", "process"])
@pytest.mark.parametrize(
    ("case", "mode"), [("renamed", 0o640), ("created", 0o600), ("foreign group", 0o600)]
)
def test_a_new_file_gets_the_permissions_of_the_rotated_one(tmp_path, monkeypatch, log, case, mode):
    path = tmp_path / "log"
    with ExitStack() as opened:
        opened.callback(os.umask, os.umask(0o077))
        appender = opened.enter_context(closing(LineAppender(path)))
        file = LogFile(opened.enter_context(path.open("ab")).fileno())
        path.chmod(0o640)
        path.rename(tmp_path / "log.1")
        if case == "created":
            path.touch()
        if case == "foreign group":
            monkeypatch.setattr(os, "fchown", lambda *_: os.close(-1))
        (appender.follow_rotation if log == "access" else file.reopen)()
    assert path.stat().st_mode & 0o777 == mode


def test_lines_follow_a_rename_and_a_truncation(tmp_path):
    path, rotated = tmp_path / "log", tmp_path / "log.1"
    with closing(LineAppender(path)) as appender:
        path.rename(rotated)
        appender.append(lines(0, 1))
        appender.follow_rotation()
        appender.append(lines(1, 1))
        assert (numbers(rotated.read_bytes()), numbers(path.read_bytes())) == ([0], [1])
        os.truncate(path, 0)
        appender.append(lines(2, 1))
    assert path.read_bytes() == lines(2, 1)


def test_lines_count_as_dropped_while_the_directory_is_missing(tmp_path):
    path = tmp_path / "logs" / "log"
    with closing(LineAppender(path)) as appender:
        for _ in range(2):
            assert appender.append(lines(0, 2)) == 2
            assert appender.failure == "No such file or directory"
            path.parent.mkdir()
            appender.follow_rotation()
            assert appender.append(lines(2, 1)) == 0
            path.unlink()
            path.parent.rmdir()
            appender.follow_rotation()
