"""Formats suggested ``stele`` commands for this installation, so that users can paste them."""

import os
import shlex
import shutil
import sys
from pathlib import Path
from typing import Final

from kvnode.views.chart import HelmRelease

DEFAULT_CLUSTER_DIRECTORY: Final = Path("var")


class LocalCommandRewriter:
    """Rewrites suggested ``stele`` commands to address the local cluster in directory ``root``."""

    def __init__(self, root: Path) -> None:
        self._cluster_directory = root

    def rewrite_command(self, words: str) -> str:
        """Rewrite a command such as ``stele start a2`` for this cluster, and add backquotes."""
        command = f"{stele_executable_command()} {words.partition(' ')[2]}"
        if self._cluster_directory != DEFAULT_CLUSTER_DIRECTORY:
            command += f" --var {shlex.quote(str(self._cluster_directory))}"
        return f"`{command}`"


def own_helm_release() -> HelmRelease | None:
    """Return the release in one of whose pods this process runs, as the Helm chart reports it."""
    namespace, _, name = os.environ.get("STELE_HELM_RELEASE", "").partition("/")
    return HelmRelease(namespace, name) if name else None


def quote_path(path: Path) -> str:
    """Shell-quote a path for a suggested command. The result never starts with a dash."""
    text = str(path)
    return shlex.quote(f"./{text}" if text.startswith("-") else text)


def stele_executable_command() -> str:
    """Return the shell command that runs this installation of ``stele``.

    This is just ``stele`` if PATH leads to this installation. Otherwise it contains a path.
    """
    program = Path(sys.executable).with_name("stele")
    if not program.exists():
        return f"{shlex.quote(sys.executable)} -m cluster"
    on_path = shutil.which(program.name)
    if on_path is not None and program.samefile(on_path):
        return program.name
    try:
        # A service runs in /, but the operator reads its log in some other directory.
        directory = Path.cwd()
        return quote_path(program if directory == Path("/") else program.relative_to(directory))
    except (ValueError, OSError):
        # The program is not below the working directory, or that directory is gone.
        return shlex.quote(str(program))
