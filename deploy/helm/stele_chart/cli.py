"""Runs `stele` commands on a temporary copy of the cluster's files.

The copy is gone when somebody reads a command's message, so the messages name its source instead.
"""

import os
import re
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from kvnode.runtime.paths import is_file

from .errors import Blocked, Transient
from .settings import Tables, to_toml


class Result(NamedTuple):
    """The outcome of a `stele` command."""

    #: The cluster's files after the command, even if it failed.
    files: dict[str, str]
    output: str
    #: Empty if the command succeeded.
    error: str

    def check(self) -> Result:
        """Return the result, or raise Transient if the command failed."""
        if self.error:
            raise Transient(self.error)
        return self


def run(files: Mapping[str, str], *words: str) -> Result:
    """Run a `stele` command on a copy of an existing cluster's files."""
    with TemporaryDirectory() as scratch:
        _write(Path(scratch), files)
        output, error = (_name_secret(text, scratch) for text in stele(words, scratch))
        return Result(_read(Path(scratch)), output, error)


def create(
    name: str, options: Sequence[str], tables: Tables, like: Mapping[str, str] | None
) -> dict[str, str]:
    """Return the files of a new cluster, with the identity in `like` if given. Raises Blocked."""
    with TemporaryDirectory() as scratch:
        directory, config, old = (Path(scratch, part) for part in (name, "config.toml", ".like"))
        config.write_text(to_toml(tables), encoding="utf-8")
        words = ["cluster", "new", str(directory), f"--config={config}", *options]
        if like is not None:
            _write(old, {file: _without_partitioning(text) for file, text in like.items()})
            words.append(f"--like={old}")
        if error := stele(words, str(directory))[1]:
            error = error.replace(str(config), "config").replace(str(old), "the identity's Secret")
            raise Blocked(_name_secret(error, str(directory)))
        # The Secret has both parts of the recovery key, and a rotation would outdate this copy.
        (directory / "recovery.key").unlink(missing_ok=True)
        return _read(directory)


def _without_partitioning(text: str) -> str:
    """Hide the settings that `--like` copies, because only the values may choose them.

    An existing cluster's files are derived again from `existingSecret`, and must not change.
    """
    return re.sub(r"(?m)^\s*(partitions|purge_bucket_s)\s*=.*\n", "", text)


def _name_secret(text: str, directory: str) -> str:
    return text.replace(f"{directory}/", "").replace(directory, "the cluster's Secret")


def stele(words: Sequence[str], cluster: str) -> tuple[str, str]:
    """Run the image's `stele`. Return its output, and a description of its failure if it failed."""
    done = subprocess.run(  # noqa: S603 (no shell, and the arguments are the operator's values)
        ["stele", *words],  # noqa: S607
        env={**os.environ, "STELE_CLUSTER": cluster},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    message = " ".join((done.stderr.strip() or done.stdout).split())
    return done.stdout, f"`stele {words[0]}` failed: {message}" if done.returncode else ""


def _write(directory: Path, files: Mapping[str, str]) -> None:
    directory.mkdir(mode=0o700, exist_ok=True)
    for name, text in files.items():
        (directory / name).touch(0o600)
        (directory / name).write_text(text, encoding="utf-8")


def _read(directory: Path) -> dict[str, str]:
    files = (path for path in directory.iterdir() if is_file(path) and path.name != ".gitignore")
    return {path.name: path.read_text(encoding="utf-8") for path in files}
