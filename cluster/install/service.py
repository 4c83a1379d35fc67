"""Controls the installed service, and waits until its node is ready and backed up."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from cluster.admin import api
from cluster.admin.cluster import Cluster
from cluster.deployment import host_store
from cluster.deployment.host_file import HostFile
from cluster.deployment.paths import HOST_FILE, SERVICE_FILE
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError
from cluster.install import changes
from cluster.install.changes import Change, run
from cluster.install.users import acting_as_owner_of, service_user
from kvnode.config.ownership import groups_of
from kvnode.runtime.memory_files import create_memory_file
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes

_WAIT_S: Final = 300.0
_POLL_INTERVAL_S: Final = 0.25
_PROBE_TIMEOUT_S: Final = 5.0
_SHOWN_LOG_LINES: Final = 10
#: Returns what is still missing, or "". It may raise NoResponse.
Probe = Callable[[], str]


def _property(name: str) -> str:
    return run("systemctl", "show", "--value", f"--property={name}", SERVICE_FILE.name).strip()


def is_started() -> bool:
    """Return whether the service runs, or systemd is about to restart it."""
    return _property("ActiveState") not in ("inactive", "failed")


def run_as_service(program: Path, words: Sequence[str], keys: Mapping[str, Path]) -> None:
    """Run ``stele`` in the foreground, with the rights of the service. Raises CommandError.

    ``keys`` has options whose files may be in /root. The command gets copies in memory, so that no
    interruption leaves one on a disk.
    """
    user = service_user()
    is_other = user.uid != os.geteuid()
    with ExitStack() as stack:
        descriptors = {}
        for option, path in keys.items():
            copy = stack.enter_context(os.fdopen(create_memory_file(), "wb", buffering=0))
            copy.write(path.read_bytes())
            os.fchmod(copy.fileno(), 0o600)
            os.fchown(copy.fileno(), *user)
            descriptors[option] = copy.fileno()
        options = [f"{option}=/proc/self/fd/{number}" for option, number in descriptors.items()]
        done = subprocess.run(  # noqa: S603
            [program, *words, *options],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
            check=False,
            pass_fds=[*descriptors.values()],
            cwd="/",
            # The unit has no such key, so the result must not depend on it.
            env={name: value for name, value in os.environ.items() if name != "STELE_BACKUP_KEY"},
            umask=0o077,
            user=user.uid,
            group=user.gid,
            extra_groups=groups_of(user) if is_other else None,
        )
    if done.returncode:
        sys.stderr.write(done.stdout)
        raise CommandError(
            "the installation has stopped. Fix the cause above, and install again.",
            max(done.returncode, 1),
        )


def served_node(directory: Path) -> NodeSettings:
    """Return the node of ``stele serve``, with the credentials for reaching it."""
    var = ClusterDirectory(directory)
    with acting_as_owner_of(directory):
        own = var.node_names()
        return next(node for node in Cluster(var).file.node if node.id in own)


def unready_reason(nodes: Sequence[NodeSettings]) -> str:
    """Return why one of the nodes is not ready, or "". Raises NoResponse."""
    for node in nodes:
        readiness = api.send(node, routes.READINESS(), _PROBE_TIMEOUT_S)
        if not readiness.ready:
            return ", ".join(readiness.reasons) or f"{node.id} is not ready"
    return ""


def is_ready(nodes: Sequence[NodeSettings]) -> bool:
    try:
        return not unready_reason(nodes)
    except api.NoResponse:
        return False


class Start:
    """One start of the service."""

    def __init__(self) -> None:
        self._process, self._started_s = "", 0.0

    def with_unit(self, host: HostFile, unit: str) -> Iterator[Change]:
        """Yield the changes that make the service run with this unit, now and after a reboot."""
        # Its directory may be the service's, so root does not read the present file for a diff.
        if host_store.read_installed(unit) != (installed := host_store.with_unit(host, unit)):
            yield Change(f"write {HOST_FILE}", partial(host_store.install, installed))
        if changes.read_text(SERVICE_FILE) != unit:
            yield from changes.copy_of(SERVICE_FILE)
            yield from changes.file(SERVICE_FILE, unit)
        yield changes.command("systemctl", "daemon-reload")
        yield changes.command("systemctl", "enable", SERVICE_FILE.name)
        yield Change(f"run systemctl restart {SERVICE_FILE.name}", self._restart)

    def _restart(self) -> None:
        run("systemctl", "restart", SERVICE_FILE.name)
        self._process, self._started_s = _property("MainPID"), time.monotonic()

    def backup_lag(self, node: NodeSettings) -> str:
        """Return "" if the follower has completed an update since this start."""
        age_s = time.monotonic() - self._started_s
        view = api.send(node, routes.FOLLOWED_BACKUP(), _PROBE_TIMEOUT_S)
        return "" if view.complete_to_ms and view.lag_s < age_s else f"it {view.describe()}"

    def wait_until(self, goal: str, probe: Probe) -> None:
        """Raise CommandError if the service exits, or ``goal`` is not reached in time."""
        deadline_s = time.monotonic() + _WAIT_S
        while True:
            try:
                if not (missing := probe()):
                    return
            except (api.NoResponse, api.RequestRejected) as error:
                missing = str(error)
            if (process := _property("MainPID")) == "0" or process != self._process:
                raise _failure("the service has exited. Fix the cause, and install again")
            if time.monotonic() > deadline_s:
                raise _failure(
                    f"gave up after waiting {_WAIT_S:g} s until {goal} ({missing}). The service "
                    "keeps trying"
                )
            time.sleep(_POLL_INTERVAL_S)


def _failure(message: str) -> CommandError:
    options = f"--unit={SERVICE_FILE.name}", f"--lines={_SHOWN_LOG_LINES}", "--output=cat"
    log = run("journalctl", "--no-pager", *options).strip()
    return CommandError(f"{message}. `journalctl -u stele` ends with:\n\n{log}")
