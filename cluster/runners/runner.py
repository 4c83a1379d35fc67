"""The interface of all runners. Their methods raise CommandError."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Protocol

from cluster.admin.cluster import Cluster
from cluster.deployment.systemd import Service
from cluster.directory import ClusterDirectory
from cluster.local.startup import StartingProcess
from cluster.terminal import Report
from kvnode.views.follower import WAIT_ADVICE
from kvnode.views.nodes import AWAITING_FOLLOWER_REASON

if TYPE_CHECKING:
    from cluster.secure.plan import HostSpec

#: Creates a local cluster if necessary, starts it, and returns the processes that are not ready.
Launch = Callable[[], list[StartingProcess]]


class Call(Report, Protocol):
    """The command for which a runner works."""

    var: ClusterDirectory
    service: Service

    @property
    def cluster(self) -> Cluster: ...


class Replacement(NamedTuple):
    """The result of ``Runner.replace``."""

    is_ready: bool
    #: The nodes that their peers have rebuilt, which are then on probation.
    rebuilt: Sequence[str] = ()
    #: What to report once that probation has ended.
    message: str = ""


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
    def replace(self, arguments: Sequence[str], *, wait: bool) -> Replacement:
        """Start nodes again with empty databases. An argument is NODE or NODE=HOST."""

    @abstractmethod
    def add_hosts(self, specs: Sequence[HostSpec], per_host: int, *, wait: bool) -> object:
        """Add other hosts to the cluster, and return the result to print as JSON."""

    @abstractmethod
    def check_new_local_nodes(self, names: Sequence[str]) -> None:
        """Fail with the command to use, unless nodes can be added on this machine."""

    @abstractmethod
    def forget(self, names: Sequence[str]) -> None:
        """Remove nodes that have left the cluster from its files."""

    @abstractmethod
    def sync_files(self, cluster: Cluster) -> None:
        """Bring this machine's files up to date with the nodes, if those have their own."""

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
