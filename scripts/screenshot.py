"""Takes the README's screenshot of the console: ``python -m scripts.screenshot``.

It starts a cluster of two regions under a steady load and kills one node. Some seconds later it
opens the console of another node in a headless Chromium.

Exit codes: 0 success; 1 Chromium is missing, or the cluster did not start; 130 interrupted.
"""

import os
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from shutil import rmtree
from typing import Final

import typer

from scripts.browser import chromium, find_chromium, open_page
from scripts.command import run
from scripts.stage.cluster import ClusterError, LocalCluster
from scripts.stage.load import running_load

_PICTURE: Final = Path("docs/console.png")
_CONFIG: Final = "[storage]\nballast_bytes = 0\n"
#: How long the charts collect data before and after the node is killed.
_HEALTHY_S: Final = 75.0
_DEGRADED_S: Final = 12.0
_KILLED: Final = "b2"


def _capture(root: Path) -> None:
    """Start a cluster in ``root``, and take the screenshot. Raises ClusterError."""
    if find_chromium() is None:
        raise ClusterError("Chromium is not installed; run `apt-get install chromium`")
    page_errors: list[str] = []
    with ExitStack() as stack:
        root.mkdir()
        stack.callback(rmtree, root)
        cluster = stack.enter_context(closing(LocalCluster(root, regions=2, config=_CONFIG)))
        cluster.up()
        stack.enter_context(running_load(cluster.target()))
        browser = stack.enter_context(chromium())
        context = browser.new_context(viewport={"width": 1280, "height": 1250})
        page = open_page(context, f"{cluster.ops_url('a1')}/ui", page_errors)
        time.sleep(_HEALTHY_S)
        cluster.kill(_KILLED)
        page.wait_for_selector(f"[data-node={_KILLED}].down")
        time.sleep(_DEGRADED_S)
        page.screenshot(path=_PICTURE)
    if page_errors:
        raise ClusterError(f"the page reported errors: {'; '.join(page_errors)}")


def screenshot() -> None:
    """Take the screenshot of the console for the README."""
    # The console shows commands with the cluster's directory, and with the full path of `stele`
    # unless it is on PATH. Both would appear in the screenshot, so both are kept short.
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    try:
        _capture(Path(tempfile.gettempdir(), "stele"))
    except (ClusterError, FileExistsError) as error:
        typer.echo(f"screenshot: {error}", err=True)
        raise typer.Exit(1) from error
    typer.echo(f"{_PICTURE}: {_PICTURE.stat().st_size // 1024} KiB")


if __name__ == "__main__":
    run("screenshot", screenshot)
