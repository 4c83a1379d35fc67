"""Installs pinned conda packages: ``python conda_install.py DIRECTORY PINS_AS_JSON FINAL_PREFIX``.

It creates ``prefix`` with the packages, and ``licences`` with a directory for each. The packages
embed FINAL_PREFIX as their path. No package index is read, and py-rattler rejects a download whose
SHA-256 differs from its pin.
"""

import asyncio
import json
import os
import shutil
import sys
from pathlib import Path
from typing import Any


async def install(root: Path, pins: list[dict[str, Any]], final_prefix: str) -> None:
    import rattler  # noqa: PLC0415 - only this process has it
    from rattler.networking import RetryMiddleware  # noqa: PLC0415

    alias = os.environ.get("CONDA_CHANNEL_ALIAS")
    config = rattler.ChannelConfig(alias) if alias else rattler.ChannelConfig()
    channel = rattler.Channel("conda-forge", config).base_url
    records = []
    for pin in pins:
        subdir, file = pin["path"].split("/")
        name, version, build = file.removesuffix(".conda").rsplit("-", 2)
        sha256 = bytes.fromhex(pin["sha256"])
        package = rattler.PackageRecord(
            name, version, rattler.BuildString(build), 0, subdir, sha256=sha256
        )
        records.append(rattler.RepoDataRecord(package, file, channel + pin["path"], channel))
    await rattler.install(
        records,
        root / "prefix",
        alternative_target_prefix=final_prefix,
        cache_dir=root / "packages",
        execute_link_scripts=False,
        show_progress=False,
        client=rattler.Client([RetryMiddleware(3)]),
    )


def keep_licences(root: Path) -> None:
    """Keep the licence files of the unpacked packages, and delete everything else in them."""
    (root / "licences").mkdir()
    for licences in (root / "packages").glob("*/info/licenses"):
        licences.rename(root / "licences" / licences.parents[1].name.rsplit("-", 2)[0])
    shutil.rmtree(root / "packages")


if __name__ == "__main__":
    asyncio.run(install(Path(sys.argv[1]), json.loads(sys.argv[2]), sys.argv[3]))
    keep_licences(Path(sys.argv[1]))
