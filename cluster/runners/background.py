"""The runner of a local cluster, whose processes the supervisor of ``stele up`` restarts."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, override

from cluster.admin.cluster import Cluster
from cluster.deployment.host_file import FIRST_NODE
from cluster.errors import UsageError, translate_keyboard_interrupt
from cluster.hosts.self_restart import restart_remote_nodes
from cluster.local import credentials, launch, processes
from cluster.local.preparation import is_running
from cluster.local.startup import StartingProcess, wait_until_ready
from cluster.local.survey import explain_stuck_startup
from cluster.runners.runner import Launch, Replacement, Runner, report_readiness
from kvnode.runtime.paths import exists
from kvnode.topology.settings import LOAD_BALANCER_NAME

if TYPE_CHECKING:
    from cluster.secure.plan import HostSpec

# ``cluster.hosts`` creates certificates, and takes longer to import than a start of nodes.
# ruff: noqa: PLC0415

#: After a repair, how long nodes may make no progress before their reason is looked for.
_FIRST_WAIT_S: Final = 5.0


class Background(Runner):
    """It also runs the directory of ``stele serve``, if that needs no follower and has no peers."""

    @override
    def require_control(self, verb: str, names: Sequence[str]) -> None:
        return

    @override
    def up(self, launch: Launch, *, has_options: bool) -> list[StartingProcess]:
        return launch()

    @override
    def down(self) -> None:
        launch.down(self._var, self._call.console)

    @override
    def describe_production_use(self) -> str:
        if not self._var.has_cluster():
            return ""
        if exists(self._var.credentials.root):
            return "is secure"
        return "has a backup key" if self._var.existing_backup_keys() else ""

    @override
    def clean(self) -> None:
        launch.stop_and_delete_cluster(self._var, self._call.console)

    @override
    def start(self, names: Sequence[str], *, has_peers_up: bool = False) -> bool:
        unready = self._start(names, has_peers_up=has_peers_up)
        report_readiness(self._call, unready, f"{', '.join(names)} ready")
        if unready and (reason := explain_stuck_startup(self._call.cluster)):
            self._call.report(reason)
        return not unready

    def _start(self, names: Sequence[str], *, has_peers_up: bool) -> list[StartingProcess]:
        return launch.start(self._var, names, self._call.console, has_peers_up=has_peers_up)

    @override
    def stop(self, names: Sequence[str], *, kill: bool = False) -> None:
        if not launch.stop(self._var, names, self._call.console, kill=kill):
            self._call.report(f"{', '.join(names)}: not running")

    def _stop_for_restart(self, names: Sequence[str]) -> None:
        advice = f"run `stele start {' '.join(names)}` to start the stopped nodes"
        with translate_keyboard_interrupt(advice):
            self.stop(names)

    @override
    def restart(self, names: Sequence[str], *, at_once: bool, has_peers_up: bool) -> bool:
        if self._needs_new_serve_command(names):
            self._stop_for_restart(names)
            return self._leave_start_to_operator()
        if not at_once and self._restarts_itself(names):
            if self._call.cluster.is_secure and not self._var.site.has_grown:
                credentials.update_node_files(self._var, names)
            restart_remote_nodes(self._call.cluster, names, self._call.report)
            return True
        self._stop_for_restart(names)
        return self.start(names, has_peers_up=has_peers_up)

    def _needs_new_serve_command(self, names: Sequence[str]) -> bool:
        """Return whether a node of ``stele serve`` has lost its files.

        That node exits at its next write, so it cannot execute itself again.
        """
        process = processes.find(self._var, names[0])
        if process is None or not processes.is_in_foreground(self._var, process):
            return False
        return process.database_files_were_replaced()

    def _restarts_itself(self, names: Sequence[str]) -> bool:
        """Return whether ``names`` is the node of ``stele serve``, and can execute itself again.

        Stopping that node would end its container, or move it out of its terminal.
        """
        name, *others = names
        return (
            not others
            and processes.is_in_foreground(self._var, processes.find(self._var, name))
            and is_running(self._call.cluster.node_named(name))
        )

    def _leave_start_to_operator(self) -> bool:
        self._call.report(f"start it with `stele start {FIRST_NODE}`")
        return False

    @override
    def repair(self, names: Sequence[str], change: Callable[[], None]) -> bool:
        self._stop_for_restart(names)
        with translate_keyboard_interrupt(), self._var.lock_cluster_files():
            change()
        return self._start_repaired()

    def _start_repaired(self) -> bool:
        """Start the whole cluster, because a repaired node needs its peers."""
        var, console, cluster = self._var, self._call.console, self._call.cluster
        with translate_keyboard_interrupt(), var.lock_local_cluster():
            names = launch.process_names_to_run(cluster.file, console)
            stopped = [name for name in names if not processes.find(var, name)]
            with launch.start_with_rollback(var, stopped, console) as starting:
                # The nodes keep running if they wait for each other, as `stele trust` needs.
                for timeout_s in (_FIRST_WAIT_S, launch.NO_PROGRESS_TIMEOUT_S):
                    unready = wait_until_ready(
                        starting, timeout_s, console, extend_on_progress=True
                    )
                    if obstacle := explain_stuck_startup(cluster) if unready else "":
                        break
        if obstacle:
            self._call.report(obstacle)
        else:
            report_readiness(self._call, unready, "the cluster is ready")
        return not unready

    @override
    def replace(self, arguments: Sequence[str], *, wait: bool) -> Replacement:
        unready = launch.restart_with_empty_databases(self._var, arguments, self._call.console)
        if unready:
            report_readiness(self._call, unready, "")
            return Replacement(is_ready=False)
        was = "was rebuilt and is ready" if len(arguments) == 1 else "were rebuilt and are ready"
        return Replacement(True, arguments, f"{', '.join(arguments)} {was}")

    @override
    def add_hosts(self, specs: Sequence[HostSpec], per_host: int, *, wait: bool) -> object:
        from cluster.hosts import growth, joining, new_region

        call = self._call
        is_served = processes.is_in_foreground(self._var, processes.find(self._var, FIRST_NODE))
        if not is_served and new_region.is_requested(call.cluster, specs):
            return new_region.add_locally(call.cluster, specs, per_host, call, wait=wait)

        def is_only_member() -> bool:
            if not is_served:
                raise UsageError(
                    f"cannot add a host, because {self._var.root} is a local cluster that `stele "
                    "serve` does not run. Start its service, or add a local node with `stele "
                    "layout stage --add NODE`."
                )
            growth.check_served_node(self._call.cluster)
            return True

        return joining.grow(self._call, specs, per_host, wait=wait, is_only_member=is_only_member)

    @override
    def check_new_local_nodes(self, names: Sequence[str]) -> None:
        return

    @override
    def forget(self, names: Sequence[str]) -> None:
        from cluster.hosts import members

        members.remove_local_nodes(self._call.cluster, names, self._call.console)

    @override
    def sync_files(self, cluster: Cluster) -> None:
        return

    @override
    def log_files(self, names: Sequence[str]) -> dict[str, Path]:
        every = *(node.id for node in self._call.cluster.file.node), LOAD_BALANCER_NAME
        return {name: self._var.log_file(name) for name in names or every}
