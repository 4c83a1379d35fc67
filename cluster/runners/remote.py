"""The runner of nodes on other hosts, or in pods. It fails with the ssh or kubectl command."""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn, override

from cluster.admin.cluster import Cluster
from cluster.deployment.host_file import FIRST_NODE
from cluster.errors import UsageError
from cluster.hosts.self_restart import restart_remote_nodes
from cluster.local.startup import StartingProcess
from cluster.runners.runner import Launch, Replacement, Runner

if TYPE_CHECKING:
    from cluster.secure.plan import HostSpec

# ``cluster.hosts`` creates certificates, and takes longer to import than a start of nodes.
# ruff: noqa: PLC0415


class Remote(Runner):
    """Only a restart works from here, because the nodes do that themselves."""

    def _reject(self, advice: str) -> NoReturn:
        raise UsageError(f"the nodes of {self._var.root} run on other hosts. {advice}")

    @override
    def require_control(self, verb: str, names: Sequence[str]) -> NoReturn:
        command = self._var.advice.rewrite_command(f"stele {verb} {' '.join(names)}")
        self._reject(f"Instead, use {command}.")

    @override
    def up(self, launch: Launch, *, has_options: bool) -> list[StartingProcess]:
        self._reject(self._var.advice.for_whole_cluster("up"))

    @override
    def down(self) -> None:
        self._reject(self._var.advice.for_whole_cluster("down"))

    @override
    def describe_production_use(self) -> str:
        self.clean()

    @override
    def clean(self) -> NoReturn:
        self._reject(self._var.advice.for_whole_cluster("clean"))

    @override
    def start(self, names: Sequence[str], *, has_peers_up: bool = False) -> bool:
        self.require_control("start", names)

    @override
    def stop(self, names: Sequence[str], *, kill: bool = False) -> None:
        self.require_control("stop --kill" if kill else "stop", names)

    @override
    def restart(self, names: Sequence[str], *, at_once: bool, has_peers_up: bool) -> bool:
        restart_remote_nodes(self._call.cluster, names, self._call.report)
        return True

    @override
    def repair(self, names: Sequence[str], change: Callable[[], None]) -> bool:
        self._reject("Their files can be changed only there.")

    @override
    def replace(self, arguments: Sequence[str], *, wait: bool) -> Replacement:
        from cluster.hosts import joining

        rebuilt = joining.replace_hosts(self._call, arguments, wait=wait)
        return Replacement(True, rebuilt, f"{', '.join(rebuilt)} rebuilt and ready")

    @override
    def add_hosts(self, specs: Sequence[HostSpec], per_host: int, *, wait: bool) -> object:
        from cluster.hosts import joining

        return joining.add_hosts(self._call, specs, per_host, wait=wait)

    @override
    def check_new_local_nodes(self, names: Sequence[str]) -> NoReturn:
        raise UsageError(
            f"--add works only for a local cluster, but the nodes of {self._var.root} run on other "
            f"hosts. Use `stele add {names[0]}=HOST`."
        )

    @override
    def forget(self, names: Sequence[str]) -> None:
        from cluster.hosts import members

        # Without TLS, there are no node files.
        remove = (
            members.remove_hosts if self._call.cluster.is_secure else members.remove_local_nodes
        )
        remove(self._call.cluster, names, self._call.console)

    @override
    def sync_files(self, cluster: Cluster) -> None:
        from cluster.hosts import members

        members.sync_config_files_from_nodes(cluster, self._call.console)

    @override
    def log_files(self, names: Sequence[str]) -> dict[str, Path]:
        rewrite = self._var.advice.rewrite_command
        shown = names or [self._call.cluster.file.node[0].id]
        raise UsageError(
            f"the nodes of {self._var.root} keep their logs on their own hosts. Use "
            f"{rewrite(' '.join(('stele logs', *shown)))}, or {rewrite('stele events')} for the "
            "recent events of all nodes."
        )


class Grown(Remote):
    """A whole cluster, as its first host sees it. That host's own node has another runner."""

    @override
    def replace(self, arguments: Sequence[str], *, wait: bool) -> Replacement:
        if FIRST_NODE in (argument.partition("=")[0] for argument in arguments):
            raise UsageError(
                f"{FIRST_NODE} is the first host, which also runs the backup and the renewals. If "
                "its disk is empty, start its service. To move it, stop that service, and install "
                "the new host with recovery.key and ca.key (see docs/three-hosts.md)."
            )
        return super().replace(arguments, wait=wait)

    @override
    def add_hosts(self, specs: Sequence[HostSpec], per_host: int, *, wait: bool) -> object:
        from cluster.hosts import growth, joining

        is_alone = partial(growth.is_interrupted, self._call.cluster)
        return joining.grow(self._call, specs, per_host, wait=wait, is_only_member=is_alone)
