"""Follows the guide on stock Debian under a real systemd: ``python -m scripts.guide``.

It needs root, debootstrap, systemd-nspawn, for the scenario ``s3`` MinIO, and for ``regions``
Debian's package vde2.

Exit codes: 0 all scenarios passed; 1 one has failed; 2 this machine cannot run them.
"""

import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import typer

from scripts.command import run
from scripts.guide import distance, faults, regions, story, upgrade
from scripts.guide.machines import build_image
from scripts.guide.setting import Setting, Supplies
from scripts.hosts.deployment import run_on_hosts
from scripts.hosts.network import Network, missing
from scripts.package import ROOT
from scripts.package import run as run_program
from scripts.stage.report import print_raw


def _follow_guide_with_s3(setting: Setting) -> None:
    setting.use_minio()
    faults.reject_untrusted_bucket(setting)
    story.follow_guide(setting)


_SCENARIOS: Final[Mapping[str, Callable[[Setting], None]]] = {
    "directory": story.follow_guide,
    "s3": _follow_guide_with_s3,
    "regions": regions.add_region_and_lose_first,
    "rejections": faults.reject_installations,
    "late-disk": faults.attach_disk_late,
    "kills": faults.kill_installations,
    "upgrade": upgrade.upgrade_last_release,
    "upgrade-kills": upgrade.kill_move_of_keys,
    "upgrade-grown": upgrade.upgrade_grown_cluster,
}


def _play(name: str, supplies: Supplies, net: Network, root: Path) -> bool:
    print_raw(name)
    started_s = time.monotonic()
    with ExitStack() as stack:
        _SCENARIOS[name](Setting(net, root, supplies, stack))
    print_raw(f"  passed in {time.monotonic() - started_s:.0f} s")
    return True


def guide(
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="[NAME...]", help=f"Scenarios: {', '.join(_SCENARIOS)}."),
    ] = None,
    cache: Annotated[
        Path | None, typer.Option(help="Keeps Debian and the earlier release for the next run.")
    ] = None,
    installer: Annotated[
        Path | None, typer.Option(help="A stele.pyz to test (default: build this tree's).")
    ] = None,
) -> None:
    """Install, restore, grow and replace hosts with the commands of the guide."""
    names = names or [*_SCENARIOS]
    if unknown := {*names} - {*_SCENARIOS}:
        raise typer.BadParameter(f"there is no scenario {min(unknown)}.")
    programs = ["debootstrap", "systemd-nspawn", "ssh-keygen"]
    programs += ["minio", "curl", "openssl"] * ("s3" in names)
    programs += distance.PROGRAMS * ("regions" in names)
    lacking = (f"{program} is not installed" for program in programs if not shutil.which(program))
    if reason := missing() or next(lacking, ""):
        typer.echo(f"guide: {reason}.", err=True)
        raise typer.Exit(2)
    with tempfile.TemporaryDirectory(prefix="stele-guide-") as scratch:
        kept = (cache or Path(scratch)).absolute()
        kept.mkdir(parents=True, exist_ok=True)
        if installer is None:
            run_program([sys.executable, "-m", "scripts.package"], ROOT)
        supplies = Supplies(kept / "debian", installer or ROOT / "dist" / "stele.pyz", kept)
        build_image(supplies.image)
        codes = [run_on_hosts(name, partial(_play, name, supplies)) for name in names]
    raise typer.Exit(max(codes))


if __name__ == "__main__":
    run("guide", guide)
