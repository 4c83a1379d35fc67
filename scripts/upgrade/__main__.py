"""Runs the upgrade checks: ``make faults NAME=upgrade``."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Final

import typer

from scripts.command import run
from scripts.stage.cluster import ClusterError
from scripts.stage.releases import LAST_RELEASE, RELEASES
from scripts.stage.report import say
from scripts.upgrade.large import check_large_upgrade
from scripts.upgrade.rolling import check_rolling_upgrade
from scripts.upgrade.sealing import check_sealing
from scripts.upgrade.stopped import check_migration

_RELEASE_0_2: Final = RELEASES["823ab657"]
#: The last release that runs in a cluster of format 5, and the last without grouped placement.
_RELEASE_0_3: Final = RELEASES["398e5d28"]
#: The last release that does not seal its rows.
_RELEASE_0_4: Final = RELEASES["f115b4ac"]
#: The last release that does not wrap its key files.
_RELEASE_0_5: Final = RELEASES["9f7d4212"]
#: The checks with many documents, and the release that stores those.
_FOUNDERS: Final = {"sealing": _RELEASE_0_4, "wrapping": _RELEASE_0_5}
#: The other checks. A commit names the release that runs the cluster before the upgrade.
_CHECKS: Final[dict[str, Callable[[Path, Path, int], bool]]] = {
    LAST_RELEASE.commit: partial(check_rolling_upgrade, ()),
    # The last release runs these three clusters, but earlier releases have created them.
    "format6": partial(check_rolling_upgrade, (_RELEASE_0_4,)),
    "twelve": partial(check_large_upgrade, _RELEASE_0_3),
    "finalized": partial(check_rolling_upgrade, (_RELEASE_0_2, _RELEASE_0_3, LAST_RELEASE)),
    # The remaining releases cannot share a cluster with this tree.
    "unfinalized": partial(check_migration, _RELEASE_0_2, _RELEASE_0_3),
    **{
        commit: partial(check_migration, release, release)
        for commit, release in RELEASES.items()
        if release != LAST_RELEASE
    },
}
_NAMES: Final = (*_CHECKS, *_FOUNDERS)


def main(
    names: Annotated[
        list[str] | None,
        typer.Argument(help=f"Clusters to upgrade (default: all): {', '.join(_NAMES)}."),
    ] = None,
    regions: Annotated[int, typer.Option(min=1, max=2, help="Number of regions.")] = 2,
    documents: Annotated[
        int, typer.Option(min=1_000, help=f"Number of documents in {' and '.join(_FOUNDERS)}.")
    ] = 50_000,
    releases: Annotated[
        Path | None, typer.Option(help="Directory that caches the built releases.")
    ] = None,
) -> None:
    """Test a rolling upgrade and a rollback, and the migration of older clusters."""
    checks = _CHECKS | {
        name: partial(check_sealing, founder, documents) for name, founder in _FOUNDERS.items()
    }
    if unknown := [name for name in names or () if name not in checks]:
        raise typer.BadParameter(f"there is no check {unknown[0]}; see --help.")
    with TemporaryDirectory(prefix="stele-upgrade-") as scratch:
        for name in names or checks:
            say(f"upgrade from {name}")
            directory = Path(scratch, name)
            directory.mkdir(exist_ok=True)
            try:
                passed = checks[name](directory, releases or Path(scratch), regions)
            except ClusterError as error:
                typer.echo(f"upgrade: {error}", err=True)
                passed = False
            say(f"upgrade from {name}: {'passed' if passed else 'FAILED'}")
            if not passed:
                raise typer.Exit(1)


if __name__ == "__main__":
    run("upgrade", main)
