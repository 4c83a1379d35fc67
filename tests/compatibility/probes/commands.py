"""Probes of the ``stele`` command: each with JSON output, and in sequences."""

import json
import os
import pkgutil
import re
import runpy
import shlex
import shutil
import signal
import sys
import time
import traceback
from importlib import import_module
from pathlib import Path

from tests.compatibility.probes.outcomes import (
    CONTENT,
    PATIENCE_S,
    attempt,
    failure,
    has_failed,
    new_key,
    patient_client,
    shape,
)

#: In a command, {key} has a document of {subject}, {new} is unused, and {deleted} is an id.
COMMANDS = (
    "put text --key {new} --ttl 60 --consistency one",
    "get --key {key} --consistency one",
    "take --key {key}",
    "rm --key {key} --consistency quorum",
    "secret create text --purpose login --ttl 60",
    "load lines --format lines --consistency one",
    "export {new}.jsonl --subject {subject}",
    "export all.jsonl --with-ids",
    "load all.jsonl --with-ids",
    "owners --key {key}",
    "erase --key {key}",
    "backup ./backup",
    "backup verify ./backup --live",
    "restore ./backup",
    "recover {deleted}",
    "recover --since 2020-01-01 --subject {subject} --dry-run",
    "config get documents.content_bytes_max",
    "ring",
    "hints",
    "status",
    "doctor",
    "upgrade status",
)
#: What one command leaves behind must not change a later one. The steps of a sequence share their
#: keys, and those with an @ are ``FILE_ACTIONS``.
SEQUENCES = {
    "take twice": "take --key {key}; take --key {key}; get --key {key}; rm --key {key}",
    "put twice": """
        put text --key {new} -o json; put text --key {new} -o json; put lines --key {new}
    """,
    "undo": "rm --key {key}; get --key {key}; recover --key {key} -o json; doctor",
    "permanently erased": """
        backup ./b4; erase --subject {subject} --yes -o json; @copy_file stdout r.json
        restore ./b4; get --key {key}; recover --key {key}; erase --receipt r.json; backup ./b4
        backup verify ./b4 --live
    """,
    "export and load": """
        export e.jsonl --subject {subject} --with-ids; load e.jsonl --with-ids -o json
        rm --key {key}; load e.jsonl --with-ids -o json; get --key {key}
    """,
    "nothing selected": """
        export {new}.jsonl --subject {new}; erase --subject {new} --yes
        erase --key {new} --missing-ok; recover --since 2020-01-01 --until 2020-01-02 --yes
    """,
    "setting": """
        put long; config set documents.content_bytes_max 9000; put long
        config unset documents.content_bytes_max; put long
    """,
    "restart": """
        stop a1; status; backup verify ./backup; start a1; get --key {key}; down; up
        get --key {key}; doctor
    """,
    "corrupt backup": "backup ./b1; @corrupt b1; backup verify ./b1; @remove b1; backup ./b1",
}
FILE_ACTIONS = {
    "@copy_file": shutil.copyfile,
    "@corrupt": lambda backup: max(Path(backup).glob("*/*"), key=os.path.getsize).unlink(),
    "@remove": shutil.rmtree,
}
#: The findings that a busy machine causes. They pass by themselves.
_FINDINGS_OF_LOAD = {"lag", "commits", "slow", "silent", "hangs"}
#: JSON fields of the last release that its manual does not show.
_UNDOCUMENTED_FIELDS = {"guessable_ids"}


def _import_all():
    """Import every command once, so that ``run`` need not."""
    for module in pkgutil.iter_modules(import_module("cluster.commands").__path__):
        import_module(f"cluster.commands.{module.name}")


def record(url):
    Path("text").write_text(CONTENT)
    Path("long").write_text("x" * 3000)
    Path("lines").write_text("one\ntwo\n")
    _import_all()
    for command in COMMANDS:
        line = f"{command} -o json"
        yield f"stele {line}", run_line(line.format(**_new_documents(url)))
    for name, steps in SEQUENCES.items():
        values = _new_documents(url)
        for number, step in enumerate(map(str.strip, re.split("[;\n]", steps.strip())), 1):
            if step.startswith("@"):
                action, *paths = step.split()
                FILE_ACTIONS[action](*paths)
            else:
                yield f"{name}, step {number}: stele {step}", run_line(step.format(**values))


def _new_documents(url):
    key, subject = new_key(), new_key()
    with patient_client(url) as client:
        client.create(CONTENT, key=key, subjects=[subject])
        client.delete(deleted := client.create(CONTENT, subjects=[subject]).id)
    return {"key": key, "subject": subject, "new": new_key(), "deleted": deleted}


def run_line(line):
    deadline_s = time.monotonic() + PATIENCE_S
    while True:
        outcome = _run(shlex.split(line))
        # On a busy machine, these may stop waiting before the node is ready.
        is_start = line.split()[0] in ("start", "up")
        if is_start and has_failed(outcome) and time.monotonic() < deadline_s:
            continue
        if not (line.startswith(("status", "doctor")) and has_failed(outcome)):
            return outcome
        report = json.loads(_run_in_fork(["doctor", "-o", "json"])[1] or "{}")
        codes = {each["code"] for each in report.get("findings", ()) if each["severity"] != "note"}
        if not report or codes - _FINDINGS_OF_LOAD or time.monotonic() > deadline_s:
            return outcome


def _run(words):
    """Run a command on the cluster in ./var, and return its outcome."""
    code, output, errors = _run_in_fork(words)
    if code:
        return failure(code, errors or output)
    return {"stdout": shape(attempt(_parse, output)) if "json" in words else None}


def _parse(output):
    """Parse JSON, without undocumented fields and those that describe the machine."""

    def strip(given):
        fields = {name: value for name, value in given.items() if name not in _UNDOCUMENTED_FIELDS}
        if "findings" in fields:
            findings = fields["findings"]
            fields["findings"] = [
                each for each in findings if each["code"] not in _FINDINGS_OF_LOAD
            ]
        # Only this tree has its native core built.
        return fields | {"compiled": None} if "compiled" in fields else fields

    return json.loads(output, object_hook=strip)


def _run_in_fork(words):
    """Return a command's exit code and output. A fork is five times cheaper than a new process."""
    paths = Path("stdout"), Path("stderr")
    if not (pid := os.fork()):
        code = 70
        try:
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
            for number, path in enumerate(paths, 1):
                os.dup2(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), number)
            signal.alarm(2 * PATIENCE_S)
            sys.argv = ["stele", *words, "--var", "var"]
            runpy.run_module("cluster", run_name="__main__")
            code = 0
        except SystemExit as end:
            code = end.code or 0
        except BaseException:  # noqa: BLE001 (the child must not continue the parent's work)
            traceback.print_exc()
        finally:
            sys.stdout.flush()
            os._exit(code)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return code, *(path.read_text() for path in paths)
