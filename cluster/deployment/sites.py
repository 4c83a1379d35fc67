"""A *site* is where the nodes of a cluster's directory are. ``site_of`` finds it.

The site selects the files and the processes on which a command works, so that the command need not
ask where they are.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import ClassVar, Final, NoReturn, Protocol, override

from cluster.deployment.host_file import FIRST_NODE
from cluster.errors import UsageError
from kvnode.config.commands import LOCAL_CREDENTIALS_DIRECTORY
from kvnode.runtime.paths import is_dir
from kvnode.topology.settings import NodeSettings

CLUSTER_FILE: Final = "cluster.toml"


class _Directory(Protocol):
    """The part of ``cluster.directory.ClusterDirectory`` on which a site depends."""

    @property
    def root(self) -> Path: ...
    @property
    def cluster_file(self) -> Path: ...
    @property
    def secret_file(self) -> Path: ...
    def node_file(self, node: str) -> Path: ...
    def node_directory(self, node: str) -> Path: ...
    def node_names(self) -> list[str]: ...


class Site(ABC):
    """The place of a directory's nodes. Its defaults are those of nodes that have data here."""

    #: Only the runners, the advice and the start of ``stele serve`` may read these two.
    is_remote: ClassVar[bool]
    has_grown: ClassVar[bool] = False

    def __init__(self, var: _Directory) -> None:
        self._var = var

    @property
    def credentials_directory(self) -> Path:
        return self._var.root / LOCAL_CREDENTIALS_DIRECTORY

    def settings_file_of(self, node: str) -> Path:  # noqa: ARG002 (a first host needs it)
        """Return the file with the settings of a node whose data is here."""
        return self._var.cluster_file

    def data_directories(self) -> list[Path]:
        """Return the directories on this machine that hold the nodes' data, or will."""
        return [*map(self._var.node_directory, self._var.node_names())] or [self._var.root]

    def own_processes(self, names: Sequence[str]) -> list[str]:
        """Return the names whose process and data belong in this directory."""
        # ``nodes`` may have disappeared with an unmounted disk.
        return [*names] if is_dir(self._var.root / "run") else []

    @property
    @abstractmethod
    def shared_secret_file(self) -> Path | None:
        """The file with the secret of all nodes, unless each host has its own copy."""

    @abstractmethod
    def prepare_local_change(self, advice: str, *, create: bool) -> None:
        """Create the directory if ``create`` is set.

        Raises UsageError, which ends with ``advice``, if it cannot hold a local cluster.
        """

    @abstractmethod
    def adopt_values(self, reported: Mapping[str, object]) -> dict[str, object]:
        """Return the settings that nodes report and that count before the cluster file's."""

    @abstractmethod
    def addresses_to_announce(self, added: Sequence[NodeSettings]) -> Sequence[NodeSettings]:
        """Return the new nodes for which a peer's file may still have an earlier address."""

    @abstractmethod
    def exempt_while_stopped(self, nodes: Sequence[NodeSettings]) -> Sequence[NodeSettings]:
        """Return the nodes for which a rotation need not wait if they have no process here."""


class ThisMachine(Site):
    """A local cluster, all of whose nodes read this directory's files."""

    is_remote = False

    @property
    @override
    def shared_secret_file(self) -> Path:
        return self._var.secret_file

    @override
    def prepare_local_change(self, advice: str, *, create: bool) -> None:
        if create:
            # If this fails, taking the lock reports the error.
            with suppress(OSError):
                self._var.root.mkdir(parents=True, exist_ok=True)

    @override
    def adopt_values(self, reported: Mapping[str, object]) -> dict[str, object]:
        return {}

    @override
    def addresses_to_announce(self, added: Sequence[NodeSettings]) -> Sequence[NodeSettings]:
        return ()

    @override
    def exempt_while_stopped(self, nodes: Sequence[NodeSettings]) -> Sequence[NodeSettings]:
        return nodes


class _SeveralHosts(Site):
    """Each host has a file of its own, of which this directory has at most a copy."""

    is_remote = True

    @property
    @override
    def shared_secret_file(self) -> None:
        return None

    @override
    def prepare_local_change(self, advice: str, *, create: bool) -> NoReturn:
        raise UsageError(f"the nodes of {self._var.root} run on other hosts. {advice}")

    @override
    def adopt_values(self, reported: Mapping[str, object]) -> dict[str, object]:
        return dict(reported)

    @override
    def addresses_to_announce(self, added: Sequence[NodeSettings]) -> Sequence[NodeSettings]:
        return added

    @override
    def exempt_while_stopped(self, nodes: Sequence[NodeSettings]) -> Sequence[NodeSettings]:
        return ()


class OtherHosts(_SeveralHosts):
    """An operator's directory or file, for nodes on other hosts or in pods."""

    @property
    @override
    def credentials_directory(self) -> Path:
        return self._var.root

    @override
    def data_directories(self) -> list[Path]:
        return []

    @override
    def own_processes(self, names: Sequence[str]) -> list[str]:
        return []


class FirstOfSeveralHosts(_SeveralHosts):
    """The directory of ``stele serve``, once its node has peers (``cluster.hosts.growth``)."""

    has_grown = True

    @override
    def settings_file_of(self, node: str) -> Path:
        return self._var.node_file(node)

    @override
    def own_processes(self, names: Sequence[str]) -> list[str]:
        return super().own_processes([name for name in names if name == FIRST_NODE])


def site_of(var: _Directory) -> Site:
    if var.cluster_file == var.root / CLUSTER_FILE:
        return ThisMachine(var)
    has_own_node = is_dir(var.root / LOCAL_CREDENTIALS_DIRECTORY)
    return FirstOfSeveralHosts(var) if has_own_node else OtherHosts(var)
