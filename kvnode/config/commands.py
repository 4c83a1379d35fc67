"""Formats suggested ``stele`` commands for this installation, so that users can paste them."""

import os
import shlex
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvnode.runtime.paths import exists
from kvnode.topology.settings import NodeSettings
from kvnode.views.chart import HelmRelease
from kvnode.views.pasting import CommandRewriter, RemoteCommandRewriter, needs_cluster_option

DEFAULT_CLUSTER_DIRECTORY: Final = Path("var")
#: The directory in which a secure local cluster keeps its node files.
LOCAL_CREDENTIALS_DIRECTORY: Final = "cluster.credentials"
OPERATOR_CREDENTIALS_FILE: Final = "operator.stele"
#: This variable replaces the default of ``--cluster``.
_CLUSTER_ENVIRONMENT_VARIABLE: Final = "STELE_CLUSTER"


class LocalCommandRewriter:
    """Rewrites suggested ``stele`` commands to address the local cluster in directory ``root``."""

    def __init__(self, root: Path, program: str = "") -> None:
        self._cluster_directory = root
        self._program = program

    def rewrite_command(self, words: str) -> str:
        """Rewrite a command such as ``stele start a2`` for this cluster, and add backquotes."""
        command = f"{self._program or stele_executable_command()} {words.partition(' ')[2]}"
        is_default = self._cluster_directory == DEFAULT_CLUSTER_DIRECTORY and not os.environ.get(
            _CLUSTER_ENVIRONMENT_VARIABLE
        )
        if needs_cluster_option(words) and not is_default:
            command += f" --cluster {shlex.quote(str(self._cluster_directory))}"
        return f"`{command}`"

    def rewrite_options(self, text: str) -> str:
        return text


def own_helm_release() -> HelmRelease | None:
    """Return the release in one of whose pods this process runs, as the Helm chart reports it."""
    namespace, _, name = os.environ.get("STELE_HELM_RELEASE", "").partition("/")
    return HelmRelease(namespace, name) if name else None


def console_command_rewriter(
    home: Path, is_secure: bool, nodes: Sequence[NodeSettings]
) -> CommandRewriter:
    """Return the rewriter for the console of a node whose file is in the directory ``home``."""
    if is_secure and home.name != LOCAL_CREDENTIALS_DIRECTORY:
        return RemoteCommandRewriter("stele", "DIR", nodes, own_helm_release())
    # The reader's working directory is unknown.
    root = (home.parent if is_secure else home).absolute()
    program = stele_executable_command(is_relative=False)
    if is_secure and exists(root / OPERATOR_CREDENTIALS_FILE):
        # The node of `stele serve` has peers on other hosts.
        return RemoteCommandRewriter(program, quote_path(root), nodes)
    return LocalCommandRewriter(root, program)


def quote_path(path: Path) -> str:
    """Shell-quote a path for a suggested command. The result never starts with a dash."""
    text = str(path)
    return shlex.quote(f"./{text}" if text.startswith("-") else text)


def stele_executable_command(*, is_relative: bool = True) -> str:
    """Return the shell command that runs this installation of ``stele``.

    This is just ``stele`` if PATH leads to this installation. Otherwise it contains a path, which
    ``is_relative`` allows to be relative to the working directory.
    """
    program = Path(sys.executable).with_name("stele")
    if not exists(program):
        return f"{shlex.quote(sys.executable)} -m cluster"
    on_path = shutil.which(program.name)
    if on_path is not None and program.samefile(on_path):
        return program.name
    try:
        # A service runs in /, but the operator reads its log in some other directory.
        directory = Path.cwd() if is_relative else Path("/")
        return quote_path(program if directory == Path("/") else program.relative_to(directory))
    except ValueError, OSError:
        # The program is not below the working directory, or that directory is gone.
        return shlex.quote(str(program))
