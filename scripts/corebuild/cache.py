"""Downloads that are kept between builds, and shared by builds that run at the same time."""

import fcntl
import hashlib
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from scripts.corebuild.commands import BuildError

Report = Callable[[str], None]


def digest(*parts: str | bytes) -> str:
    """Return a cache key that changes when any part does."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:24]


@dataclass(frozen=True)
class Cache:
    """A directory of downloads, with a lock for each entry."""

    directory: Path
    may_download: bool
    #: Reports download progress to the user.
    report: Report

    def entry(self, name: str, download: Callable[[Path], None]) -> Path:
        """Return the directory ``name``, which ``download`` fills if it is not cached."""
        path = self.directory / name
        # A marker rather than a rename, because conda packages embed their final path.
        complete = path / ".complete"
        if complete.exists():
            return path
        if not self.may_download:
            raise BuildError("not cached, and STELE_OFFLINE forbids downloads")
        self.directory.mkdir(parents=True, exist_ok=True)
        with (self.directory / f"{name}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # The holder's commands all have deadlines.
            if not complete.exists():
                if path.exists():  # An earlier download was interrupted.
                    shutil.rmtree(path)
                path.mkdir()
                download(path)
                complete.touch()
        return path
