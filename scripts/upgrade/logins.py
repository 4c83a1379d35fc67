"""Runs logins with the clients of two releases, in Python and JavaScript, during an upgrade."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import msgspec

from scripts.logins import application
from scripts.logins.application import Result
from scripts.stage.cluster import LocalCluster
from scripts.stage.expect import expect
from scripts.stage.report import print_raw

_LOGINS_PER_S: Final = 4
_EXIT_TIMEOUT_S: Final = 60.0
_TENANT: Final = "logins"
_PYTHON_PROGRAM: Final = Path(application.__file__)
_PROGRAMS: Final = {
    # -P keeps the program's neighbours from hiding modules of the same name.
    "Python": (sys.executable, "-P", _PYTHON_PROGRAM),
    "JavaScript": ("node", _PYTHON_PROGRAM.with_suffix(".mjs")),
}


@contextmanager
def running_logins(
    cluster: LocalCluster, trees: Mapping[str, Path]
) -> Iterator[Callable[[], bool]]:
    """Log in with the clients of each source tree, in the first region of a secure cluster.

    Yields a function that ends the logins, prints their results, and returns whether all succeeded.
    """
    expect(shutil.which("node"), "Node.js is installed")
    target = cluster.target([_TENANT])
    token = Path(target.tokens[_TENANT]).read_text("ascii").strip()
    common = {**os.environ, "STELE_TOKEN": token, "NODE_EXTRA_CA_CERTS": str(target.ca)}
    running: dict[str, tuple[subprocess.Popen[bytes], Path]] = {}
    with ExitStack() as stack:
        for name, tree in trees.items():
            for language, program in _PROGRAMS.items():
                output = cluster.directory / f"logins-{len(running)}.jsonl"
                process = subprocess.Popen(
                    [*program, str(_LOGINS_PER_S), *target.http["a"]],
                    stdin=subprocess.PIPE,
                    stdout=stack.enter_context(output.open("wb")),
                    env=common | {"PYTHONPATH": str(tree), "CLIENT_TREE": str(tree)},
                )
                stack.enter_context(process)
                stack.callback(process.kill)
                running[f"{language} client of {name}"] = process, output
        yield lambda: not sum(_failures(name, *each) for name, each in running.items())


def _failures(name: str, process: subprocess.Popen[bytes], output: Path) -> int:
    process.communicate(timeout=_EXIT_TIMEOUT_S)
    results = msgspec.json.Decoder(Result).decode_lines(output.read_bytes())
    logins = [result for result in results if result.kind == "login"]
    expect(process.returncode == 0 and logins, f"the {name} runs its logins")
    errors = [login.error for login in logins if login.error]
    print_raw("\n  ".join([f"{name}: {len(errors)} of {len(logins):,} logins failed", *errors[:5]]))
    return len(errors)
