"""The runners of ``stele serve``, which start and stop its node without ending its backup.

Only ``stele serve`` runs the follower, and checks a directory against its backup. So:

1. If the service runs that command, the node is started and stopped through the service.
2. Otherwise the operator starts it. Commands that repair the node print how.
3. Further local nodes and the load balancer run in the background.
"""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, override

from cluster.deployment.host_file import FIRST_NODE
from cluster.directory import has_database, nodes_by_name
from cluster.errors import CommandError, translate_keyboard_interrupt
from cluster.local import launch, processes, startup
from cluster.local.startup import StartingProcess
from cluster.runners.background import Background
from cluster.runners.runner import Launch, Replacement
from kvnode.runtime.paths import exists

_START_TIMEOUT_S: Final = 300.0
_POLL_INTERVAL_S: Final = 0.05


class _Served(Background):
    """A node without peers has only its backup from which to be rebuilt."""

    @override
    def replace(self, arguments: Sequence[str], *, wait: bool) -> Replacement:
        is_restorable = [*arguments] == [FIRST_NODE] and self._var.host.backup is not None
        if not is_restorable or has_database(self._var.node_directory(FIRST_NODE)):
            return super().replace(arguments, wait=wait)
        return Replacement(self.repair([FIRST_NODE], self._empty_database))

    def _empty_database(self) -> None:
        """Give the node an empty database, which its next start restores."""
        # These take longer to import than a start of nodes.
        from cluster.backup.writer.running import now_ms  # noqa: PLC0415
        from cluster.local.restoring import set_database_aside  # noqa: PLC0415

        var, report = self._var, self._call.report
        var.node_directory(FIRST_NODE).mkdir(mode=0o700, parents=True, exist_ok=True)
        (node,) = nodes_by_name(var, [FIRST_NODE])
        if aside := set_database_aside(var, node, now_ms()):
            report(f"moved the old files of {FIRST_NODE} to {aside}; delete them later")
        report(f"{FIRST_NODE} is restored from {var.host.backup} when it starts")


class Terminal(_Served):
    """The operator runs ``stele serve``, so ``launch`` rejects a start of its node."""

    @override
    def _start_repaired(self) -> bool:
        return self._leave_start_to_operator()


class Systemd(_Served):
    """The service ``stele`` runs ``stele serve``."""

    @override
    def up(self, launch: Launch, *, has_options: bool) -> list[StartingProcess]:
        if processes.find(self._var, FIRST_NODE):
            return launch()
        if has_options:
            raise CommandError(
                f"the service stele runs {self._var.root}, with the options in its unit. Omit the "
                "options, or create another cluster with --cluster DIR."
            )
        return self._start([FIRST_NODE], has_peers_up=False)

    @override
    def down(self) -> None:
        if not self._stop_service() or processes.running_processes(self._var):
            super().down()

    @override
    def describe_production_use(self) -> str:
        return "is installed as a service" if exists(self._var.root) else ""

    @override
    def clean(self) -> None:
        if exists(self._var.root):
            # A starting service holds the lock. It must keep running if nothing can be removed.
            self._var.require_no_mount_points()
            self._stop_service()
        super().clean()

    @override
    def _start(self, names: Sequence[str], *, has_peers_up: bool) -> list[StartingProcess]:
        var = self._var
        if processes.find(var, FIRST_NODE):
            return super()._start(names, has_peers_up=has_peers_up)
        logged = {FIRST_NODE: startup.log_size(var.log_file(FIRST_NODE))}
        watched = launch.watch_processes(var, {FIRST_NODE: self._start_service()}, logged)
        unready = startup.wait_until_ready(watched, launch.START_TIMEOUT_S, self._call.console)
        others = [name for name in names if name != FIRST_NODE]
        return unready + (super()._start(others, has_peers_up=False) if others else [])

    def _start_service(self) -> processes.Process:
        """Start the service, and wait until it has become the node, which may follow a restore.

        The caller must not hold the directory's lock, because the service takes it.
        """
        service, progress = self._call.service, "`journalctl -u stele` shows the progress"
        with (
            translate_keyboard_interrupt(f"the service keeps starting; {progress}"),
            self._call.console.status("starting the service stele"),
        ):
            pid, deadline_s = service.start(), time.monotonic() + _START_TIMEOUT_S
            while not ((process := processes.find(self._var, FIRST_NODE)) and process.pid == pid):
                if not exists(Path(f"/proc/{pid}")):
                    log = service.describe_log()
                    raise CommandError(f"the service has exited, and systemd keeps trying. {log}")
                if time.monotonic() > deadline_s:
                    raise CommandError(f"the service is still starting or restoring; {progress}.")
                time.sleep(_POLL_INTERVAL_S)
        self._call.report("started the service stele")
        return process

    @override
    def stop(self, names: Sequence[str], *, kill: bool = False) -> None:
        if self._stop_service(kill=kill):
            launch.stop(self._var, names, self._call.console, kill=kill)
        else:
            super().stop(names, kill=kill)

    def _stop_service(self, *, kill: bool = False) -> bool:
        """Stop the service, and return whether it had been started."""
        if not self._call.service.is_started():
            return False
        with self._call.console.status("stopping the service stele"):
            self._call.service.stop(kill=kill)
        self._call.report("stopped the service stele; if it is enabled, the next boot starts it")
        return True

    @override
    def _needs_new_serve_command(self, names: Sequence[str]) -> bool:
        return False

    @override
    def _restarts_itself(self, names: Sequence[str]) -> bool:
        """Root restarts the service, which checks a node without peers against its backup again."""
        service = self._call.service
        if service.is_controlled_by_root and not self._var.site.has_grown and service.is_started():
            return False
        return super()._restarts_itself(names)

    @override
    def _start_repaired(self) -> bool:
        return self.start([FIRST_NODE])
