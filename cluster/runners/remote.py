"""The runner of nodes on other hosts, or in pods. It fails with the ssh or kubectl command."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NoReturn, override

from cluster.errors import UsageError
from cluster.local.startup import StartingProcess
from cluster.runners.runner import Launch, Runner
from cluster.runners.self_restart import restart_remote_nodes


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
    def log_files(self, names: Sequence[str]) -> dict[str, Path]:
        rewrite = self._var.advice.rewrite_command
        shown = names or [self._call.cluster.file.node[0].id]
        raise UsageError(
            f"the nodes of {self._var.root} keep their logs on their own hosts. Use "
            f"{rewrite(' '.join(('stele logs', *shown)))}, or {rewrite('stele events')} for the "
            "recent events of all nodes."
        )
