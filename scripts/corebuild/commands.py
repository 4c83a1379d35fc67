"""Runs the programs that a build needs, each with a deadline."""

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

#: Enough to download a compiler over a slow link.
_TIMEOUT_S: Final = 900


class BuildError(Exception):
    """A build step failed. The message is one line; ``output`` is all that the program printed."""

    def __init__(self, message: str, output: str = "") -> None:
        super().__init__(message)
        self.output = output


def run(
    *command: str | Path, cwd: Path | None = None, environment: Mapping[str, str] | None = None
) -> str:
    """Return the command's standard output, or raise ``BuildError``."""
    name = Path(command[0]).name
    try:
        result = subprocess.run(
            command,
            cwd=cwd,
            env={**os.environ, "LC_ALL": "C", **(environment or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=_TIMEOUT_S,
            check=False,
        )
    except FileNotFoundError as error:
        raise BuildError(f"{name} is not installed") from error
    except subprocess.TimeoutExpired as error:
        raise BuildError(f"{name} did not finish within {_TIMEOUT_S} s") from error
    if result.returncode:
        cause = summary(result.stderr) or f"exit code {result.returncode}"
        raise BuildError(f"{name}: {cause}", result.stderr)
    return result.stdout


def summary(output: str) -> str:
    """Return the line of a failed program's output that most likely names the cause."""
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    # Compilers, linkers and apt name the cause first. Python and pip name it last.
    markers = (" error: ", "cannot find", "undefined reference")
    causes = (line for line in lines if line.startswith("E: ") or any(m in line for m in markers))
    return next(causes, lines[-1] if lines else "")[:300]
