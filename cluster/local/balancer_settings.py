"""Keeps the load balancer of a local cluster in step with ``stele config set``.

Some settings make it unsafe to send a PUT twice (``cluster.edge.policy.repeatable_writes``). The
load balancer must stop repeating such requests before any node has the setting, and may resume only
after the nodes have dropped it.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

from cluster.admin.api import NoResponse
from cluster.admin.cluster import Cluster, ClusterUnreachable
from cluster.admin.settings import fetch_common_view
from cluster.directory import ClusterDirectory
from cluster.edge.policy import LOAD_BALANCER_KEYS, repeatable_writes
from cluster.errors import CommandError
from cluster.local import balancer, credentials, processes
from kvnode.config.overrides import apply_overrides
from kvnode.topology.settings import LOAD_BALANCER_NAME

_RELOAD_TIMEOUT_S: Final = balancer.RELOAD_DRAIN_S + 15.0
_POLL_INTERVAL_S: Final = 0.1

_Overrides = Mapping[str, object]


def _relevant(overrides: _Overrides) -> dict[str, object]:
    return {key: value for key, value in overrides.items() if key in LOAD_BALANCER_KEYS}


def is_outdated(var: ClusterDirectory, overrides: _Overrides) -> bool:
    """Return whether a local load balancer runs with other overrides than these."""
    return _is_running(var) and balancer.read_overrides(var) != _relevant(overrides)


def _is_own(var: ClusterDirectory) -> bool:
    return bool(var.site.own_processes([LOAD_BALANCER_NAME]))


def _is_running(var: ClusterDirectory) -> bool:
    return _is_own(var) and processes.find(var, LOAD_BALANCER_NAME) is not None


def refresh_overrides(var: ClusterDirectory) -> None:
    """Save the running nodes' overrides for the load balancer's next start."""
    if running := [node for node in var.settings().node if processes.find(var, node.id)]:
        # The saved overrides then stay, and `stele doctor` reports if they are outdated.
        with suppress(ClusterUnreachable):
            view = fetch_common_view(Cluster(var), running)
            balancer.write_overrides(var, _relevant(view.overrides))


@contextmanager
def reconfiguring(
    var: ClusterDirectory, before: _Overrides, after: _Overrides, report: Callable[[str], None]
) -> Iterator[None]:
    """Reconfigure a local load balancer before or after a block that changes the overrides."""
    if not _is_own(var) or balancer.read_overrides(var) == _relevant(after):
        yield
        return
    repeated_before, repeated_after = (
        set(repeatable_writes(apply_overrides(var.settings(), overrides)[0]))
        for overrides in (before, after)
    )
    with var.lock_local_cluster():
        if is_first := not repeated_before <= repeated_after:
            _reload(var, after, report, is_first=True)
        yield
        if not is_first:
            _reload(var, after, report, is_first=False)


def reload_load_balancer(var: ClusterDirectory) -> None:
    """Make a running local load balancer use new certificates or regions. Raises CommandError."""
    if _is_running(var):
        _reload(var, balancer.read_overrides(var), lambda _: None, is_first=False)


def _reload(
    var: ClusterDirectory, overrides: _Overrides, report: Callable[[str], None], *, is_first: bool
) -> None:
    """Reconfigure the load balancer. If ``is_first``, also wait for its old connections to end."""
    settings = var.settings()
    if _is_running(var):
        report("reconfiguring the load balancer ...")
        tls_files = credentials.prepare_load_balancer_files(var) if settings.secure else None
        changed = apply_overrides(settings, overrides)[0]
        version = balancer.write_reloadable_config(var, changed, tls_files)
        deadline_s = time.monotonic() + _RELOAD_TIMEOUT_S
        while True:
            with suppress(NoResponse):
                if balancer.has_reloaded(settings, version, is_drained=is_first):
                    break
            if time.monotonic() >= deadline_s:
                raise CommandError(
                    "the load balancer has not reloaded its configuration. The nodes "
                    f"{'do not have' if is_first else 'have'} the change. Run `stele restart "
                    "edge`, and repeat this command."
                )
            time.sleep(_POLL_INTERVAL_S)
    balancer.write_overrides(var, _relevant(overrides))
