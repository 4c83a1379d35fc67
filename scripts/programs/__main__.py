"""Runs third-party programs on a cluster of three nodes, and kills the node that they use."""

import tempfile
from pathlib import Path

import typer

from scripts import command
from scripts.programs.scenarios import SCENARIOS
from scripts.programs.setting import install, started
from scripts.stage.cluster import ClusterError


def main() -> None:
    """Run unpatched programs against Stele while one of three nodes is killed."""
    try:
        install()
        with tempfile.TemporaryDirectory() as directory, started(Path(directory)) as setting:
            scenarios = [scenario(setting) for scenario in SCENARIOS]
            names = [next(scenario) for scenario in scenarios]
            setting.cluster.kill("a1")
            typer.echo("killed a1, the node that all programs were using\n")
            # The programs that are still writing finish first.
            for name, scenario in reversed(list(zip(names, scenarios, strict=True))):
                typer.echo(f"{name}: {next(scenario)}")
    except ClusterError as error:
        typer.echo(f"programs: {error}", err=True)
        raise typer.Exit(1) from None


if __name__ == "__main__":
    command.run("programs", main)
