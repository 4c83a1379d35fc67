"""Starts the workload's process, here or elsewhere, and collects its history."""

import base64
import subprocess
import sys
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from scripts.stage import checker, workload
from scripts.stage.checker import Violation
from scripts.stage.cluster import ClusterError
from scripts.stage.disruptions import Disruption
from scripts.stage.workload.history import Document, Operation, Result, documents_of
from scripts.stage.workload.kinds import CLIENT_DELETE, Kind
from scripts.stage.workload.process import (
    Command,
    Fill,
    ReadBack,
    Retarget,
    SendEach,
    Start,
)
from scripts.stage.workload.target import Target

HISTORY_FILE: Final = "history.json"
_LEDGER_DOCUMENTS: Final = 1_000
_LEDGER_DELETE_EVERY: Final = 5
#: Imports the workload from the sources in its last argument, and runs it. A container has neither
#: this checkout nor a writable disk.
_LOADER: Final = """
import base64, importlib.util, json, sys, zlib
sources = json.loads(zlib.decompress(base64.b64decode(sys.argv.pop())))
class Importer:
    def find_spec(self, name, *_):
        if name in sources:
            return importlib.util.spec_from_loader(name, self, is_package=True)
    def create_module(self, spec):
        return None
    def exec_module(self, module):
        exec(compile(*sources[module.__name__], "exec"), module.__dict__)
sys.meta_path.insert(0, Importer())
from scripts.stage.workload.process import main
main()
"""


class Launcher(NamedTuple):
    """Where the workload's process runs. The default is this machine."""

    #: A command that runs its arguments elsewhere, such as ``kubectl exec -i POD --``.
    prefix: Sequence[str] = ()
    python: str = sys.executable
    cwd: Path | None = None
    env: Mapping[str, str] | None = None


_HERE: Final = Launcher()


class SavedHistory(msgspec.Struct):
    """The content of a HISTORY_FILE: all that the checker needs."""

    target: Target
    operations: list[Operation]
    disruptions: list[Disruption] | None = None


class Load:
    """A handle for the workload's process."""

    def __init__(self, target: Target, process: subprocess.Popen[bytes]) -> None:
        self.target = target
        self.history: list[Operation] = []
        #: All faults during the history, if the script that injects them reports them.
        self.disruptions: list[Disruption] | None = None
        self._process = process

    def run(self, command: Command) -> list[Operation]:
        """Run a command, and return the operations that have ended since the previous command."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        # If the process has exited, the read below reports that.
        with suppress(BrokenPipeError):
            self._process.stdin.write(msgspec.json.encode(command) + b"\n")
            self._process.stdin.flush()
        line = self._process.stdout.readline()
        if not line:
            raise ClusterError("the workload exited unexpectedly; see its output above.")
        operations = msgspec.json.decode(line, type=list[Operation])
        self.history += operations
        return operations

    def retarget(self, target: Target) -> None:
        """Restart the running clients with other addresses."""
        self.target = target
        self.run(Retarget(target))

    def fill(self, count: int) -> list[Document]:
        """Create documents in bulk while the clients are stopped. Raises ClusterError."""
        return _require_success(self.run(Fill(count)), count)

    def send_each(self, kind: Kind, documents: list[Document]) -> list[Document]:
        """Send a request for each document while the clients are stopped. Raises ClusterError."""
        return _require_success(self.run(SendEach(kind.name, documents)), len(documents))


def _require_success(operations: list[Operation], count: int) -> list[Document]:
    """Return the documents with their ids, if ``count`` operations have succeeded."""
    documents = [operation.document for operation in operations if operation.result is Result.OK]
    if len(documents) < count:
        last = [operation for operation in operations if operation.result is not Result.OK][-1]
        raise ClusterError(
            f"{last.kind} failed for {count - len(documents):,} of {count:,} documents: "
            f"{last.detail or last.result.value}"
        )
    return documents


@contextmanager
def idle_load(
    target: Target, launcher: Launcher = _HERE, *, save_in: Path | None = None
) -> Iterator[Load]:
    """Run the workload's process for the duration of a ``with`` block, with its clients stopped.

    Args:
        save_in: A directory in which the history is saved at the end, for ``scripts.recheck``.
    """
    arguments = (_LOADER, msgspec.json.encode(target).decode(), _packed_sources())
    with subprocess.Popen(
        [*launcher.prefix, launcher.python, "-P", "-c", *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=launcher.cwd,
        env=launcher.env,
    ) as process:
        load = Load(target, process)
        try:
            yield load
        finally:
            process.kill()
            if save_in is not None:
                saved = SavedHistory(load.target, load.history, load.disruptions)
                (save_in / HISTORY_FILE).write_bytes(msgspec.json.encode(saved))


@contextmanager
def running_load(
    target: Target, launcher: Launcher = _HERE, *, save_in: Path | None = None
) -> Iterator[Load]:
    """Run the workload for the duration of a ``with`` block. The arguments are ``idle_load``'s."""
    with idle_load(target, launcher, save_in=save_in) as load:
        load.run(Start())
        yield load


def write_ledger(target: Target, launcher: Launcher = _HERE) -> list[Operation]:
    """Create documents and delete some of them. Returns the history, for ``check_ledger``."""
    with idle_load(target, launcher) as load:
        created = load.fill(_LEDGER_DOCUMENTS)
        load.send_each(CLIENT_DELETE, created[::_LEDGER_DELETE_EVERY])
        return load.history


def check_ledger(
    target: Target, written: Sequence[Operation], launcher: Launcher = _HERE
) -> list[Violation]:
    """Read back the documents of a history, possibly from another cluster. Changes nothing.

    Secrets are not read, because a restore does not bring them back.
    """
    with idle_load(target, launcher) as load:
        reads = load.run(ReadBack(documents_of(written)))
    return checker.judge([*written, *reads], target).violations


def _packed_sources() -> str:
    """Return the text and the path of each of the workload's modules, as ``_LOADER`` reads them."""
    sources = dict.fromkeys(("scripts", "scripts.stage", workload.__name__), ("", ""))
    for path in Path(workload.__file__).parent.glob("[!_]*.py"):
        sources[f"{workload.__name__}.{path.stem}"] = (path.read_text("utf-8"), str(path))
    return base64.b64encode(zlib.compress(msgspec.json.encode(sources))).decode()
