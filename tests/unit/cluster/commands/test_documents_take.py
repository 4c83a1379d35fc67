"""``stele take`` does not take a document that it cannot print, or reports that it is gone."""

import os
import subprocess
import sys

import pytest

#: Runs ``stele take`` against a stub. ``before`` runs first, and ``during`` as the server responds.
PROGRAM = """
import os, resource, signal, sys
from types import SimpleNamespace
from cluster.__main__ import main
from cluster.commands import access
from docservice.client.wire import Answer

def send_operations(call, operations):
    print("request sent", file=sys.stderr)
    {during}
    body = '{{"id": "ID", "created_at": "2026-01-01T00:00:00Z", "delete_at": null, '
    return [("a1", Answer(200, {{}}, (body + '"checksum": "", "content": "secret"}}').encode()))]

access.DocumentInvocation.send_operations = send_operations
{before}
main()
"""
BROKEN_PIPE = "reader, writer = os.pipe(); os.dup2(writer, 1); os.close(reader)"
FULL_DEVICE = "os.dup2(os.open('/dev/full', os.O_WRONLY), 1)"
READ_ONLY = "os.dup2(os.open(os.devnull, os.O_RDONLY), 1)"
FULL_DISK = "os.fstatvfs = lambda _: SimpleNamespace(f_blocks=9, f_bavail=0, f_bfree=0)"
ROOM_FOR_3_BYTES = "resource.setrlimit(resource.RLIMIT_FSIZE, (3, 3))"


def take(tmp_path, *options, before="", during="", **how):
    program = PROGRAM.format(before=before, during=during)
    with (tmp_path / "out").open("wb") as out:
        done = subprocess.run(
            [sys.executable, "-c", program, "take", "--key", "k", *options],
            stdout=out,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
            **how,
        )
    return done.returncode, done.stderr


def test_take_writes_to_a_file(tmp_path):
    assert take(tmp_path) == (0, "request sent\n")
    assert (tmp_path / "out").read_text() == "secret"


@pytest.mark.slow
@pytest.mark.parametrize(
    "how",
    [
        *({"before": fault} for fault in (BROKEN_PIPE, FULL_DEVICE, READ_ONLY, FULL_DISK)),
        {"preexec_fn": lambda: os.close(1)},
    ],
    ids=["broken pipe", "full device", "read-only", "full disk", "closed"],
)
def test_nothing_is_taken_if_the_output_is_already_unusable(tmp_path, how):
    code, message = take(tmp_path, **how)
    assert (code, "request sent" in message) == (1, False)
    assert "was not taken" in message


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "output"),
    [(BROKEN_PIPE, "table"), (BROKEN_PIPE, "json"), (ROOM_FOR_3_BYTES, "table")],
    ids=["broken pipe", "broken pipe with JSON", "partial write"],
)
def test_lost_output_is_reported_as_a_lost_document(tmp_path, fault, output):
    code, message = take(tmp_path, "-o", output, during=fault)
    assert code == 1
    assert "document ID was taken" in message
    assert "gone from the cluster" in message


@pytest.mark.slow
def test_take_accepts_a_majority(tmp_path):
    assert take(tmp_path, "-c", "quorum") == (0, "request sent\n")


@pytest.mark.slow
@pytest.mark.parametrize("level", ["one", "all"])
def test_level_other_than_a_majority_is_rejected_before_the_take(tmp_path, level):
    exit_code, printed = take(tmp_path, "-c", level)
    assert (exit_code, "request sent" in printed) == (2, False)
    assert f"--consistency {level} would have no effect" in printed
