"""VAR, the directory of a cluster: its files, its creation and its removal.

A local cluster has the files below. A cluster on other hosts has ``operator.stele`` instead
(``cluster.hosts``), and VAR may then be the path of that file.

    cluster.toml                  the nodes and every setting
    cluster.secret                the cluster secret, mode 0600
    nodes/<id>/                   a node's database
    nodes/<id>/replaced-<time>/   one that was put aside when the node was replaced; older releases
                                  called it nodes/<id>.replaced-<time>/
    log/<id>.log                  a node's output
    run/<id>.pid                  a node's process id; it is there as long as the node is to run
    run/lock                      is locked by the process that keeps the nodes running
    run/edge.json                 the configuration of the edge
    run/edge-nodes-<region>.json  the nodes to which the edge sends a region's requests

Rules
-----
1. VAR holds a cluster if and only if it has cluster.toml. During creation that file is named
   cluster.toml.unfinished, and it is renamed last. After an interruption the next command starts
   over, which loses nothing because no node has run yet.
2. Only the files above are ever removed, and no cluster is created in a directory that holds
   anything else. A mistyped VAR must not destroy a home directory.
3. Commands that change VAR take a lock on the directory. The kernel releases it however the command
   exits.
4. Processes on other hosts are not started or stopped from here. ``refuse_remote`` prints the
   command to use instead.
"""

import fcntl
import os
import shlex
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final

from cluster.config.clusterfile import render_cluster_file, with_nodes
from cluster.config.nodefile import create_secret
from cluster.config.tomlfile import read_text
from cluster.config.topology import read_cluster_file
from cluster.errors import UsageError
from cluster.local import admin
from kvnode.storage.disk import FILESYSTEM_ENTRIES, sync_directory, write_synced
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views.cluster import EDGE
from kvnode.views.pasting import RemoteTyping, pasteable

_CLUSTER_FILE: Final = "cluster.toml"
_UNFINISHED_FILE: Final = "cluster.toml.unfinished"
_REWRITTEN_FILE: Final = "cluster.toml.rewritten"
DEFAULT_ROOT: Final = Path("var")
_SECRET_FILE: Final = "cluster.secret"  # noqa: S105 (a file's name)
OPERATOR_FILE: Final = "operator.stele"
#: Suffixes of files that give access to a cluster. Without TLS, cluster.toml is enough.
_ENDINGS: Final = (".stele", ".toml")
_REPLACED: Final = "replaced-"
_CONTENTS: Final = (
    *(_CLUSTER_FILE, _UNFINISHED_FILE, _REWRITTEN_FILE, _SECRET_FILE),
    *("nodes", "log", "run"),
)


@dataclass(frozen=True)
class VarDirectory:
    """A cluster directory. ``root`` keeps the user's spelling, which messages then use."""

    root: Path

    def command(self, words: str) -> str:
        """Rewrite a command such as ``stele start a2`` for this cluster, quoted for a shell.

        The result names the program by a path that works here, since ``stele`` may not be on PATH.
        """
        program, root = stele_program(), shlex.quote(str(self.root))
        if self.remote:
            return RemoteTyping(program, root, self._nodes).command(words)
        typed = f"{program} {words.partition(' ')[2]}"
        return f"`{typed}`" if self.root == DEFAULT_ROOT else f"`{typed} --var {root}`"

    @cached_property
    def _nodes(self) -> Sequence[NodeSettings]:
        """The cluster's nodes. Cached, because a large cluster may have hundreds of findings."""
        try:
            return read_cluster_file(self.cluster_file).node
        except UsageError:
            return ()

    def pasteable(self, sentence: str) -> str:
        return pasteable(sentence, self)

    @property
    def remote(self) -> bool:
        """Whether the nodes run on other hosts, and can only be queried from here."""
        return self.cluster_file != self.root / _CLUSTER_FILE

    @property
    def cluster_file(self) -> Path:
        if self.root.suffix in _ENDINGS and self.root.is_file():
            return self.root
        of_operator = self.root / OPERATOR_FILE
        return of_operator if of_operator.exists() else self.root / _CLUSTER_FILE

    @property
    def secret_file(self) -> Path:
        return self.root / _SECRET_FILE

    def node_directory(self, node: str) -> Path:
        return self.root / "nodes" / node

    def node_names(self) -> list[str]:
        """Return the names of all node directories, whether or not the cluster file has them."""
        nodes = self.root / "nodes"
        return sorted(path.name for path in nodes.iterdir()) if nodes.is_dir() else []

    def put_aside(self, node: str, at: str) -> Path | None:
        """Move a node's files into a subdirectory and return it, or None if there are no files.

        The files stay inside the node's directory, because that may be a mount point.
        """
        directory = self.node_directory(node)
        held = _held(directory) if directory.exists() else []
        held = [path for path in held if not path.name.startswith(_REPLACED)]
        if not held:
            return None
        aside = directory / f"{_REPLACED}{at}"
        aside.mkdir(mode=0o700)
        # Move CURRENT first, so that an interruption leaves nothing that looks like a database.
        for path in sorted(held, key=lambda path: path.name != "CURRENT"):
            path.rename(aside / path.name)
        return aside

    def replaced(self, node: str) -> list[Path]:
        """Return the directories that hold a node's replaced databases, oldest first."""
        renamed = sorted((self.root / "nodes").glob(f"{node}.{_REPLACED}*"))
        return [*renamed, *sorted(self.node_directory(node).glob(f"{_REPLACED}*"))]

    def log_file(self, node: str) -> Path:
        return self.root / "log" / f"{node}.log"

    def pid_file(self, name: str) -> Path:
        return self.root / "run" / f"{name}.pid"

    def wanted(self) -> list[str]:
        """Return the names of the processes that should be running: those with a pid file."""
        return sorted(path.stem for path in (self.root / "run").glob("*.pid"))

    @property
    def supervisor_lock(self) -> Path:
        return self.root / "run" / "lock"

    def edge_nodes_file(self, region: str) -> Path:
        return self.root / "run" / f"edge-nodes-{region}.json"

    @property
    def edge_file(self) -> Path:
        return self.root / "run" / "edge.json"

    def place(self, name: str) -> Path:
        """Return the path by which a process's command line identifies it."""
        return (self.edge_file if name == EDGE else self.node_directory(name)).resolve()

    def has_cluster(self) -> bool:
        return self.cluster_file.exists()

    def settings(self) -> ClusterSettings:
        """Read the cluster's settings, with the credentials for reaching its nodes."""
        if not self.has_cluster():
            raise UsageError(self._no_cluster())
        return admin.opened(self.cluster_file)

    def rewrite(self, wanted: ClusterSettings) -> None:
        """Update the nodes in the cluster file, preserving the rest of its text."""
        before = read_cluster_file(self.cluster_file).node
        text = with_nodes(read_text(self.cluster_file), before, wanted.node)
        # If the file is a symlink, for example into a repository, replace its target.
        file_itself = self.cluster_file.resolve()
        draft = file_itself.with_name(_REWRITTEN_FILE)
        write_synced(draft, text)
        try:
            if read_cluster_file(draft) != wanted:
                raise UsageError(
                    f"cannot update {self.cluster_file}, because its nodes are not written as "
                    "[[node]] tables. Edit the file by hand."
                )
            draft.rename(file_itself)
        finally:
            draft.unlink(missing_ok=True)

    def refuse_remote(self, command: str) -> None:
        """Raise UsageError, with the equivalent of ``command``, if the nodes run on other hosts."""
        if self.remote:
            raise UsageError(
                f"the nodes of {self.root} run on other hosts. Use {self.command(command)} instead."
            )

    @contextmanager
    def locked(self, *, make: bool = False) -> Iterator[None]:
        """Lock a local cluster's directory against other commands. ``make`` creates it first."""
        self.refuse_remote("stele restart NODE")
        if make:
            # If this fails, ``changing`` reports the error.
            with suppress(OSError):
                self.root.mkdir(parents=True, exist_ok=True)
        elif not self.root.is_dir():
            raise UsageError(self._no_cluster())
        with self.changing():
            yield

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Lock the files of a local or remote cluster against other commands."""
        try:
            descriptor = os.open(self.cluster_file.parent, os.O_RDONLY | os.O_DIRECTORY)
        except OSError as error:
            raise UsageError(f"{self.root} cannot be used ({error.strerror}).") from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            yield
        except BlockingIOError as error:
            raise UsageError(
                f"another command is changing {self.root}. Wait for it, or interrupt it with "
                "Ctrl-C."
            ) from error
        finally:
            os.close(descriptor)

    def create(
        self, settings: ClusterSettings, initialise: Callable[[Path], None], secret: str = ""
    ) -> None:
        """Create a new cluster in VAR.

        Args:
            initialise: Creates the nodes' databases, given the path of a cluster file. If it
                raises, ``create`` can be called again.
            secret: The secret of the cluster that this one replaces, if any.
        """
        assert not self.has_cluster()
        unfinished = self.root / _UNFINISHED_FILE
        present = [] if unfinished.exists() else [path.name for path in _held(self.root)]
        if present and set(present) <= set(_CONTENTS):
            raise UsageError(
                f"{self.root} has {' and '.join(present)} but no {_CLUSTER_FILE}. Restore that "
                "file, or delete the directory if you do not need its documents."
            )
        if present:
            raise UsageError(
                f"{self.root} is not empty and holds no cluster. Pass an empty or new directory "
                "with --var DIR."
            )
        for name in _CONTENTS:
            _remove(self.root / name)
        write_synced(unfinished, render_cluster_file(settings))
        for name in ("nodes", "log", "run"):
            (self.root / name).mkdir(mode=0o700)
        create_secret(self.secret_file, secret)
        initialise(unfinished)
        # The databases must be durable before the cluster file is.
        sync_directory(self.root / "nodes")
        unfinished.rename(self.cluster_file)
        # If a power cut undid the renaming, the next start would create the cluster again, and
        # remove the documents that were written since.
        sync_directory(self.root)

    def refuse_mounted(self) -> None:
        """Raise UsageError if a node's data is on a mounted disk, which removal would empty."""
        places = (self.root / "nodes", *map(self.node_directory, self.node_names()))
        if mounted := ", ".join(str(place) for place in places if place.is_mount()):
            raise UsageError(
                f"{mounted} is a mount point, so nothing was removed. Stop the cluster and unmount "
                "the disk first; its data is kept."
            )

    def remove(self) -> list[Path]:
        """Remove the cluster, and return the remaining paths, which Stele did not create."""
        if not self.has_cluster() and not (self.root / _UNFINISHED_FILE).exists():
            raise UsageError(
                f"{self.root} holds no cluster (no {_CLUSTER_FILE}), so nothing was removed."
            )
        # Symlinks in the directory may lead to data elsewhere, which is kept.
        places = (self.root / "nodes", *map(self.node_directory, self.node_names()))
        stays = [path.resolve() for path in places if path.is_symlink() and path.exists()]
        # The cluster file goes last, so that an interrupted removal can be repeated.
        for name in reversed(_CONTENTS):
            _remove(self.root / name)
        # The directory stays if it has other files or is a mount point.
        with suppress(OSError):
            self.root.rmdir()
            return stays
        return [*stays, *_held(self.root)]

    def _no_cluster(self) -> str:
        return (
            f"there is no cluster in {self.root} (no {_CLUSTER_FILE}). Create one with "
            f"{self.command('stele up')}, or pass another directory with --var DIR."
        )


def _held(directory: Path) -> list[Path]:
    """List a directory, without the entries that belong to the file system itself."""
    return sorted(path for path in directory.iterdir() if path.name not in FILESYSTEM_ENTRIES)


def has_database(directory: Path) -> bool:
    """Return whether a node's directory holds a database, even a corrupt one."""
    files = ("CURRENT", "MANIFEST-*", "*.ldb", "taking-back*")
    return any(next(directory.glob(name), None) for name in files)


def shown_path(path: Path) -> str:
    """Format a path for a printed command: quoted, and never starting with a dash."""
    text = str(path)
    return shlex.quote(f"./{text}" if text.startswith("-") else text)


def stele_program() -> str:
    """Return the shell command for this ``stele``: its bare name if PATH finds it, else a path."""
    own = Path(sys.executable).with_name("stele")
    if not own.exists():
        return f"{shlex.quote(sys.executable)} -m cluster"
    found = shutil.which(own.name)
    if found is not None and own.samefile(found):
        return own.name
    try:
        return shown_path(Path(f"./{own.relative_to(Path.cwd())}"))
    except (ValueError, OSError):
        # The program is not below the working directory, or that directory is gone.
        return shlex.quote(str(own))


def _remove(path: Path) -> None:
    """Remove a file, a link (not its target) or a tree, if there is one."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
