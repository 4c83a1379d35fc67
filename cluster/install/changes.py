"""The changes that an installation makes to a host's files and users.

Each function returns no change if the host is already in the wanted state.
"""

import difflib
import os
import shlex
import shutil
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from cluster.backup.format.manifest import MANIFEST_FILE, read_manifest
from cluster.backup.locations import storage_at
from cluster.backup.restore import takeover
from cluster.backup.restore.refusals import describe_earlier_refusal
from cluster.deployment.paths import SERVICE_USER
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError
from cluster.install.users import (
    acting_as_owner_of,
    choose_uid,
    find_service_user,
    owner_of,
    service_can_access,
    service_user,
)
from cluster.local.refused_backup import read_refused_backup_id, save_refused_backup_id
from cluster.terminal import print_stderr
from kvnode.config.ownership import acting_as
from kvnode.runtime.paths import exists, files_like, is_dir
from kvnode.storage.disk import replace_file, sync_directory

#: Gets a copy of each file that the operator may have edited, before it is replaced.
COPIES_DIRECTORY: Final = Path("/var/backups/stele-install")
#: `su` without a dash leaves /usr/sbin off the PATH.
_SYSTEM_PATH: Final = ("/usr/sbin", "/usr/bin", "/sbin", "/bin")
#: Longer than the service's TimeoutStopSec and systemd's default TimeoutStartSec together.
_COMMAND_TIMEOUT_S: Final = 300.0


class Change(NamedTuple):
    """One step of an installation."""

    summary: str
    apply: Callable[[], object]
    #: What ``--dry-run`` shows besides the summary.
    diff: str = ""


def find_program(name: str) -> str | None:
    return shutil.which(name, path=os.pathsep.join([*os.get_exec_path(), *_SYSTEM_PATH]))


def run(*words: str) -> str:
    """Run a system program, and return its output. Raises CommandError."""
    command = [find_program(words[0]) or words[0], *words[1:]]
    try:
        done = subprocess.run(  # noqa: S603
            command, capture_output=True, text=True, check=False, timeout=_COMMAND_TIMEOUT_S
        )
    except subprocess.TimeoutExpired as error:
        problem = f"no result within {error.timeout:g} s"
    else:
        if not done.returncode:
            return done.stdout
        problem = done.stderr.strip().rstrip(".") or f"exit code {done.returncode}"
    raise CommandError(f"`{shlex.join(words)}` failed: {problem}. Fix that, and install again.")


def command(*words: str) -> Change:
    return Change(f"run {shlex.join(words)}", partial(run, *words))


def read_text(path: Path) -> str:
    """Return the text of one of root's files, or "" if it does not exist."""
    return path.read_text(encoding="utf-8", errors="replace") if exists(path) else ""


def new_user(restored: Path | None) -> Iterator[Change]:
    """Create the service's user. ``restored`` is the directory of a backup to restore."""
    if find_service_user() is None:
        options = ["--system", "--user-group", "--shell=/usr/sbin/nologin"]
        if uid := choose_uid(owner_of(restored).uid if restored else None):
            options.append(f"--uid={uid}")
        yield command("useradd", *options, SERVICE_USER)


def directory(path: Path, mode: int = 0o755) -> Iterator[Change]:
    if not is_dir(path):
        yield Change(f"create {path}", partial(path.mkdir, mode, parents=True))


def service_directory(path: Path) -> Iterator[Change]:
    """Create a directory for the service, or hand it over without its contents."""

    def apply() -> None:
        path.mkdir(0o700, parents=True, exist_ok=True)
        os.chown(path, *service_user())
        path.chmod(0o700)

    if not is_dir(path):
        yield Change(f"create {path} for the user {SERVICE_USER}", apply)
    elif (user := find_service_user()) is None or owner_of(path).uid != user.uid:
        yield Change(f"give {path} to the user {SERVICE_USER}", apply)


def restored_backup(
    path: Path, empty: ClusterDirectory | None, *, alone: bool = False
) -> Iterator[Change]:
    """Hand a backup over to the service, whose user may have had another id on the old host.

    Args:
        empty: The service's directory if that has no cluster, so the old host may still run.
        alone: Whether the operator states that it does not.
    """

    def is_usable() -> bool:
        is_writable = service_can_access(path, os.R_OK | os.W_OK | os.X_OK)
        return is_writable and service_can_access(path / MANIFEST_FILE, os.R_OK)

    def apply() -> None:
        if is_usable():
            return
        if empty:
            _require_no_follower(path, empty, alone=alone)
            print_stderr(
                f"stele: the old host had another user id, so it can no longer read {path}, and "
                "would not notice that it was replaced. Make sure that it stays off."
            )
        # Meanwhile, nobody else can change the files, and an interruption leaves all readable.
        os.chown(path, 0, 0)
        user = service_user()
        for _, directories, files, parent in os.fwalk(path.resolve(), onerror=_raise):
            for name in (*directories, *files):
                os.chown(name, *user, dir_fd=parent, follow_symlinks=False)
        os.chown(path, *user)

    if not is_usable():
        yield Change(f"give the files in {path} to the user {SERVICE_USER}", apply)


def _raise(error: OSError) -> None:
    raise error


def _require_no_follower(path: Path, var: ClusterDirectory, *, alone: bool) -> None:
    """A follower that had lost its access could not respond to the restore's own check."""
    storage = storage_at(path)
    with acting_as_owner_of(path):
        manifest = read_manifest(storage)
    if not (manifest and manifest.following):
        return
    with acting_as(service_user()):
        if read_refused_backup_id(var) == manifest.following.id and not alone:
            raise CommandError(describe_earlier_refusal(str(var.root), str(path)))
    try:
        with acting_as_owner_of(path):
            takeover.wait_for_silence(storage, takeover.knock(storage, manifest))
    except takeover.BackupInUse:
        with acting_as(service_user()):
            save_refused_backup_id(var, manifest.following.id)
        raise


def file(path: Path, text: str) -> Iterator[Change]:
    """Write one of root's files."""
    if (old := read_text(path)) == text:
        return
    lines = difflib.ndiff(old.splitlines(), text.splitlines())
    diff = "\n".join(line.rstrip() for line in lines if line[0] in "+-")
    yield Change(f"write {path}", partial(replace_file, path, text), diff)


def secret_file(path: Path, text: str) -> Change:
    return Change(f"write {path}", partial(replace_file, path, text, private=True))


def copy_of(path: Path) -> Iterator[Change]:
    """Keep the present version of a file. Copies of its earlier versions stay too."""
    text, name = read_text(path), "-".join(path.parts[1:])
    copies = files_like(COPIES_DIRECTORY, f"{name}.*[0-9]")

    def apply() -> None:
        COPIES_DIRECTORY.mkdir(0o700, parents=True, exist_ok=True)
        replace_file(copy, text)

    if text and text not in map(read_text, copies):
        number = 1 + max((int(path.suffix[1:]) for path in copies), default=0)
        copy = COPIES_DIRECTORY / f"{name}.{number}"
        yield Change(f"copy {path} to {copy}", apply)


def link(path: Path, target: Path) -> Iterator[Change]:
    def apply() -> None:
        draft = path.with_name(f".{path.name}.new")
        path.parent.mkdir(parents=True, exist_ok=True)
        draft.unlink(missing_ok=True)
        draft.symlink_to(target)
        draft.replace(path)
        sync_directory(path.parent)

    if path.resolve() != target.resolve():
        yield Change(f"link {path} to {target}", apply)
