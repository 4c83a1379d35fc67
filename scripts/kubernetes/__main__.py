"""Runs the scenarios, and reports what the clients saw.

Exit codes: 0 if no retryable request failed and the checker found no violation; 1 otherwise; 2 if
Kubernetes is unreachable or a named scenario lacks an option.
"""

import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import typer

from scripts.command import run
from scripts.kubernetes import (
    advice,
    changes,
    disasters,
    followed,
    incidents,
    lifecycle,
    loss,
    monitoring,
    new_region,
    recovery,
)
from scripts.kubernetes.release import Setup
from scripts.stage.cluster import ClusterError
from scripts.stage.report import say

#: Each scenario, and the option without which it cannot run.
_SCENARIOS: Final[dict[str, tuple[Callable[[Setup], bool], str]]] = {
    "helm": (partial(lifecycle.lifecycle, gitops=False), ""),
    "apply": (partial(lifecycle.lifecycle, gitops=True), ""),
    "restricted": (lifecycle.restricted, ""),
    "faults": (lifecycle.faults, ""),
    "settings": (changes.settings, ""),
    "copies": (changes.copies, ""),
    "rotation": (changes.rotation, ""),
    "monitoring": (monitoring.monitoring, ""),
    "secrets": (recovery.own_secrets, ""),
    "backup": (recovery.backup, "s3"),
    "restore": (loss.restore, ""),
    "uninstalled": (partial(loss.uninstalled, gitops=False), ""),
    "uninstalled-apply": (partial(loss.uninstalled, gitops=True), ""),
    "reinstalled": (loss.reinstalled, ""),
    "swapped-secret": (loss.swapped_secret, ""),
    "advice": (advice.advice, ""),
    "behind": (followed.behind, "s3"),
    "incidents": (incidents.incidents, "s3"),
    "disasters": (disasters.disasters, "s3"),
    "regions": (recovery.regions, ""),
    "new-region": (new_region.new_region, ""),
    "upgrade": (partial(lifecycle.upgrade, gitops=False), "previous"),
    "upgrade-apply": (partial(lifecycle.upgrade, gitops=True), "previous"),
}


def _outcome(name: str, setup: Setup) -> str:
    scenario, option = _SCENARIOS[name]
    if option and not getattr(setup, option):
        return f"skipped, needs {option.upper()}"
    say(f"scenario {name}")
    try:
        return "passed" if scenario(setup) else "FAILED"
    except ClusterError as error:
        typer.echo(f"kubernetes: {error}", err=True)
        return "FAILED"


def main(
    names: Annotated[
        list[str] | None,
        typer.Argument(help=f"Scenarios to run (default: all): {', '.join(_SCENARIOS)}."),
    ] = None,
    image: Annotated[str, typer.Option(help="Image to test, as Kubernetes pulls it.")] = "stele",
    later: Annotated[str, typer.Option(help="Second image for the rolling update.")] = "",
    previous: Annotated[str, typer.Option(help="The previous release's image.")] = "",
    address: Annotated[
        str, typer.Option(help="The address of a Kubernetes machine, for node ports.")
    ] = "127.0.0.1",
    s3: Annotated[
        str, typer.Option(help="s3://BUCKET for backups; the AWS_* variables give access.")
    ] = "",
    values: Annotated[Path | None, typer.Option(help="File with extra chart values.")] = None,
    keep: Annotated[
        bool, typer.Option("--keep", help="Do not delete the namespaces at the end.")
    ] = False,
    only: Annotated[
        list[str] | None,
        typer.Option(help=f"Limit `disasters` to these: {', '.join(disasters.DISASTERS)}."),
    ] = None,
) -> None:
    """Test the chart on the Kubernetes cluster of KUBECONFIG."""
    if unknown := [name for name in names or () if name not in _SCENARIOS]:
        raise typer.BadParameter(f"there is no scenario {unknown[0]}; see --help.")
    if unknown := [name for name in only or () if name not in disasters.DISASTERS]:
        raise typer.BadParameter(f"there is no disaster {unknown[0]}; see --help.")
    try:
        subprocess.run(["kubectl", "get", "--raw=/readyz"], check=True, capture_output=True)
    except (OSError, subprocess.SubprocessError) as error:
        typer.echo(f"kubernetes: cannot reach the cluster of KUBECONFIG: {error}", err=True)
        raise typer.Exit(2) from error
    setup = Setup(image, later, previous, address, s3, values, keep, only or ())
    outcomes = {name: _outcome(name, setup) for name in names or _SCENARIOS}
    for name, outcome in outcomes.items():
        say(f"{name}: {outcome}")
    if "FAILED" in outcomes.values():
        raise typer.Exit(1)
    raise typer.Exit(2 if names and set(outcomes.values()) != {"passed"} else 0)


if __name__ == "__main__":
    run("kubernetes", main)
