"""The interface of all runners. Their methods raise CommandError."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

from cluster.admin.cluster import Cluster
from cluster.deployment.systemd import Service
from cluster.directory import ClusterDirectory
from cluster.local.startup import StartingProcess
from cluster.terminal import Report
from kvnode.views.follower import WAIT_ADVICE
from kvnode.views.nodes import AWAITING_FOLLOWER_REASON

#: Creates a local cluster if necessary, starts it, and returns the processes that are not ready.
Launch = Callable[[], list[StartingProcess]]


class Call(Report, Protocol):
    """The command for which a runner works."""

    var: ClusterDirectory
    service: Service

    @property
    def cluster(self) -> Cluster: ...


class Runner(ABC):
    """Methods that return a bool return whether the nodes are ready, and have reported why not."""

    def __init__(self, call: Call) -> None:
        self._call, self._var = call, call.var

    @abstractmethod
    def require_control(self, verb: str, names: Sequence[str]) -> None:
        """Fail with the command to paste, unless ``stele VERB`` can act on these processes."""

    @abstractmethod
    def up(self, launch: Launch, *, has_options: bool) -> list[StartingProcess]:
        """Start the whole cluster, and return the processes that are not ready yet."""

    @abstractmethod
    def down(self) -> None: ...

    @abstractmethod
    def describe_production_use(self) -> str:
        """Return why the cluster may be more than an experiment, such as "is secure", or ""."""

    @abstractmethod
    def clean(self) -> None:
        """Stop the whole cluster, and delete it."""

    @abstractmethod
    def start(self, names: Sequence[str], *, has_peers_up: bool = False) -> bool: ...

    @abstractmethod
    def stop(self, names: Sequence[str], *, kill: bool = False) -> None: ...

    @abstractmethod
    def restart(self, names: Sequence[str], *, at_once: bool, has_peers_up: bool) -> bool: ...

    @abstractmethod
    def repair(self, names: Sequence[str], change: Callable[[], None]) -> bool:
        """Stop nodes, change their files under the directory's lock, and start them again."""

    @abstractmethod
    def log_files(self, names: Sequence[str]) -> dict[str, Path]:
        """Return the logs of the named processes, or of all if there are no names."""


def report_readiness(call: Report, unready: Sequence[StartingProcess], ready: str) -> None:
    """Report each node that is not ready yet. If all are ready, print the message ``ready``."""
    for process in unready:
        message = f"{process.id} is running, but is not ready yet: {process.unready_reason}"
        call.report(f"{message}; check again with `stele status`")
    if any(process.unready_reason == AWAITING_FOLLOWER_REASON for process in unready):
        call.report(WAIT_ADVICE)
    if not unready:
        call.report(ready)
