"""Runs failure scenarios on real processes: ``make faults NAME=scenarios``.

Exit codes: 0 all passed; 1 a scenario failed; 2 bad arguments; 130 interrupted. In every case, all
started processes are stopped, unless --keep is given.
"""

import inspect
import shutil
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from scripts.command import run
from scripts.scenarios.catalogue import SCENARIOS
from scripts.scenarios.stage import Stage
from scripts.stage.cluster import ClusterError
from scripts.stage.report import print_raw, say


def _run_scenario(name: str, *, keep: bool) -> bool:
    """Run one scenario in a temporary directory, and return whether it passed."""
    scenario, config = SCENARIOS[name]
    stage = Stage(Path(tempfile.mkdtemp(prefix=f"stele-{name}-")), config=config)
    print_raw(f"\n{name}: {inspect.getdoc(scenario)}\n")
    failure, finished = "", False
    try:
        stage.up()
        scenario(stage)
        finished = True
    except (ClusterError, OSError) as error:
        failure, finished = str(error), True
    finally:
        if keep and finished:
            stage.release_ports()
            print_raw(
                f"the cluster is still running: {stage.var.advice.rewrite_command('stele status')}"
            )
        else:
            stage.close()
        if not (failure or (keep and finished)):
            shutil.rmtree(stage.directory, ignore_errors=True)
    say(f"{name} FAILED: {failure}" if failure else f"{name} passed")
    if failure:
        print_raw(f"the node logs are in {stage.var.root / 'log'}")
    return not failure


def main(
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="[NAME]...", help="Scenarios to run (default: all)."),
    ] = None,
    list_only: Annotated[bool, typer.Option("--list", help="List the scenarios and exit.")] = False,
    keep: Annotated[
        bool, typer.Option("--keep", help="Leave each cluster running for inspection.")
    ] = False,
) -> None:
    """Run failure scenarios on local clusters whose retention times are shortened to seconds."""
    if unknown := {*(names or ())}.difference(SCENARIOS):
        raise typer.BadParameter(f"unknown scenario {min(unknown)}. Use: {', '.join(SCENARIOS)}.")
    chosen = names or list(SCENARIOS)
    if list_only:
        for name in chosen:
            title = (inspect.getdoc(SCENARIOS[name][0]) or "").partition("\n")[0]
            print_raw(f"{name:<22}{title}")
        return
    failed = [name for name in chosen if not _run_scenario(name, keep=keep)]
    print_raw(f"\n{len(chosen) - len(failed)} of {len(chosen)} passed")
    if failed:
        print_raw(f"FAILED: {', '.join(failed)}")
        raise typer.Exit(1)


if __name__ == "__main__":
    run("scenarios", main)
