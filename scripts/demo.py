"""A demo of two regions behind one URL under faults: ``python -m scripts.demo [FILE]``.

Exit codes: 0 if both regions have every acknowledged write and no request failed; 1 otherwise; 2
bad arguments; 130 interrupted. In every case, the demo stops its processes and removes its files.
"""

import tempfile
import textwrap
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Annotated, Final

import msgspec
import typer

from cluster.errors import CommandError
from cluster.local.balancer import region_urls
from kvnode.errors import ConfigError
from scripts.command import run
from scripts.stage.balancers import ENVOY, missing, running_balancer
from scripts.stage.cluster import ClusterError, redis_config
from scripts.stage.faults import Fault, Faults, Kind
from scripts.stage.load import running_load
from scripts.stage.play import LoadMonitor
from scripts.stage.proxied import ProxiedCluster
from scripts.stage.report import print_raw, say

_CONFIG: Final = """\
[storage]
ballast_bytes = 0
[antientropy]
interval_s = 5
[gossip]
interval_s = 0.5
"""
_INTRODUCTION: Final = (
    "Clients in each region create documents, and immediately read them in the other region: "
    "without a session token, which may give a stale result, and with one. The number after each "
    "arrow is the replication lag."
)
#: The name, the explanation and the fault of each step.
_STEPS: Final = (
    (
        "a node is killed",
        "SIGKILL to a2. Its clients fail over. The other replicas serve its documents, and store "
        "hints for the writes that it misses.",
        Fault(0.0, Kind.KILL, ("a2",), 8.0),
    ),
    (
        "a node hangs",
        "SIGSTOP to b1: it accepts connections but never responds. Requests to it are retried on "
        "another node.",
        Fault(0.0, Kind.PAUSE, ("b1",), 7.0),
    ),
    (
        "a region is cut off",
        "The link between the regions is down. Both keep serving, and queue writes for each "
        "other. Reads with a session token go to the region that has the session's writes.",
        Fault(0.0, Kind.CUT_REGION, ("b1", "b2", "b3"), 14.0),
    ),
)


def demo(
    file: Annotated[
        Path | None, typer.Argument(help="File to load, in any format of `stele load`.")
    ] = None,
) -> None:
    """Inject faults into two regions under load, and report what the clients observe."""
    if file is not None and not file.exists():
        raise typer.BadParameter(f"{file} does not exist.")
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="stele-demo-")))
        try:
            passed = _run_demo(directory, file, stack)
        except (ClusterError, CommandError, ConfigError, OSError) as error:
            typer.echo(f"demo: {error}", err=True)
            raise typer.Exit(1) from error
    raise typer.Exit(int(not passed))


def _run_demo(directory: Path, file: Path | None, stack: ExitStack) -> bool:
    cluster = ProxiedCluster(directory, 0, regions=2, config=_CONFIG + redis_config(3), edge=True)
    stack.enter_context(closing(cluster))
    say("starting regions a and b, each with three nodes in three zones")
    cluster.start_all()
    target = msgspec.structs.replace(cluster.target(), has_safe_level=True, has_three_nodes=True)
    if reason := missing(ENVOY):
        say(f"{reason}: clients connect to the nodes directly")
    else:
        balancer = stack.enter_context(running_balancer(ENVOY, cluster.settings, directory))
        say(f"one URL for all clients: {balancer.url}")
        urls = {region: [url] for region, url in region_urls(cluster.settings).items()}
        target = msgspec.structs.replace(target, http=urls, load_balancer=True)
    _load_file(cluster, file)
    monitor = LoadMonitor(
        {"clients": stack.enter_context(running_load(target))},
        lambda: _format_lag(cluster),
    )
    _explain(_INTRODUCTION)
    monitor.run_step("no faults", cluster.wait_replicated)
    for name, explanation, fault in _STEPS:
        _explain(explanation)
        monitor.run_step(name, _fault_step(cluster, fault))
    _load_file(cluster, file)
    return monitor.end(cluster.wait_converged) and not monitor.failures


def _fault_step(cluster: ProxiedCluster, fault: Fault) -> Callable[[], None]:
    def inject() -> None:
        Faults(cluster).inject_fault(fault)
        cluster.wait_connected()
        cluster.wait_replicated()

    return inject


def _load_file(cluster: ProxiedCluster, file: Path | None) -> None:
    """Run ``stele load`` on the file, if there is one. A second run verifies the first."""
    if file is not None:
        result = cluster.stele("load", str(file.resolve()), exit_code=None)
        print_raw(f"$ stele load {file}\n{result.stdout}{result.stderr}")


def _format_lag(cluster: ProxiedCluster) -> str:
    """Format the replication lag in both directions, as reported by nodes a3 and b3."""
    pairs = (("a", "b"), ("b", "a"))
    lags = [cluster.view(f"{to}3", "regions")["regions"][source]["lag_s"] for source, to in pairs]
    return "  ".join(
        f"{source} > {to} {'?' if lag is None else f'{lag:.1f} s'}"
        for (source, to), lag in zip(pairs, lags, strict=True)
    )


def _explain(explanation: str) -> None:
    print_raw("\n" + textwrap.fill(explanation, 78))


if __name__ == "__main__":
    run("demo", demo)
