"""Verifies that erased and expired content leaves every file: ``make faults NAME=erasure``."""

import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Annotated

import typer

from scripts.command import run
from scripts.erasure.scenario import Scenario, configuration
from scripts.stage.cluster import ClusterError, LocalCluster


def main(
    deadline_s: Annotated[
        float, typer.Option(min=20, help="Erasure deadline of the second scenario, in seconds.")
    ] = 30.0,
) -> None:
    """Erase documents in two regions under faults, and search all files for them.

    Exit code 1: a trace was found, or the cluster did not behave as expected.
    """
    started_s = time.monotonic()

    def say(text: str) -> None:
        typer.echo(f"{time.monotonic() - started_s:5.0f} s  {text}")

    for deadline in (None, deadline_s):
        typer.echo(f"With a deadline of {deadline:g} s:" if deadline else "With `stele erase`:")
        config = configuration(3, deadline)
        with (
            tempfile.TemporaryDirectory(prefix="stele-erasure-") as directory,
            closing(LocalCluster(Path(directory), nodes=4, regions=2, config=config)) as cluster,
        ):
            try:
                cluster.up()
                scenario = Scenario(cluster, say, is_quick=False)
                scenario.by_deadline(deadline) if deadline else scenario.by_command()
            except ClusterError as error:
                typer.echo(f"erasure: {error}", err=True)
                raise typer.Exit(1) from None


if __name__ == "__main__":
    run("erasure", main)
