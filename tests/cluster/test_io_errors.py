"""One I/O error of a backup, a restore or a start is no missing file, and no false success."""

import re
import shutil
import sys
from contextlib import closing
from itertools import count

import pytest

from cluster.backup.format.manifest import read_manifest
from cluster.backup.format.reading import open_backup
from cluster.backup.restore import takeover
from cluster.keys.key_file import read_keys
from cluster.local import foreground
from kvnode.storage.database import open_database
from kvnode.storage.keys import RECORD_PREFIX
from tests.cluster.served import PATIENT, Served
from tests.support.clusters import typed
from tests.support.io_errors import MESSAGE, check_each_access
from tests.support.torn import rows_in

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.xdist_group("io errors")]

BACKUP = ("--backup", "backup")
ABSENCE = re.compile(
    r"missing|not exist|no such|not found|damaged|corrupt|heal|no (cluster|backup|database|key)",
    re.IGNORECASE,
)
with_strides = pytest.mark.parametrize(
    "stride", [pytest.param(23, id="some"), pytest.param(1, id="all", marks=pytest.mark.long)]
)


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    """A stopped host with two documents, its backup, and a snapshot that has only the first."""
    root = tmp_path_factory.mktemp("history")
    with closing(Served(root, f"{PATIENT}[replication]\npartitions = 1\n")) as host:
        for key in ("early", "late"):
            if key == "late":
                shutil.copytree(root / "var", root / "snapshot")
            host.start(*BACKUP, *("--secure", "--no-token", "--allow-same-disk") * (key == "early"))
            host.stele("put", "--key", key, content=key.encode())
            assert host.stop() == 0
        shutil.copy(root / "var/recovery.key", root)
        # Its ports stay claimed, because the copies of its directory use them.
        yield root


@pytest.fixture
def host(history, tmp_path):
    shutil.copytree(history, tmp_path, dirs_exist_ok=True)
    with closing(Served(tmp_path)) as served:
        yield served


def run(host, failing, *words):
    """Run a command with an error. Returns whether it succeeded, its output, and any fault."""
    try:
        with failing:
            code, out, err = typed(words, host.root, b"")
    except OSError as error:
        return False, "", f"traceback: {error}"
    printed = (out + err).replace(str(host.root), "").replace("damaged-backups", "")
    # If its stat fails, ``Path.mkdir(exist_ok=True)`` reports that the directory exists.
    is_reported = MESSAGE in printed or "File exists" in printed
    if code and (not is_reported or ABSENCE.search(printed)):
        return False, printed, f"exit code {code}: {printed}"
    return not code, printed, ""


@with_strides
def test_backup(host, stride):
    host.start(*BACKUP)
    keys, numbers = (host.root / "var/backup.key").read_text(), count()
    host.stele("backup", "./own", "--allow-same-disk")

    def attempt(failing):
        content = f"document {next(numbers)}"
        host.stele("put", content=content.encode())
        is_done, printed, fault = run(host, failing, "backup", "./own")
        assert (host.root / "var/backup.key").read_text() == keys
        backup = open_backup(host.root / "own", read_keys(host.root / "var/backup.key"))
        assert backup.manifest.recipients, "it is no longer encrypted"
        contents = [line.content for line in backup.newest_records()]
        if is_done and (content not in contents or ABSENCE.search(printed)):
            return f"false success: {printed}"
        return fault

    check_each_access(host.root, attempt, stride=stride)


@with_strides
@pytest.mark.parametrize("command", ["backup verify", "restore"])
def test_reading_a_backup(host, command, stride):
    """The output has the number of documents, so a success must print what it always prints."""
    host.start(*BACKUP)
    host.stele("backup", "./own", "--allow-same-disk")
    outputs = []

    def attempt(failing):
        is_done, printed, fault = run(host, failing, *command.split(), "./own")
        outputs.append(re.sub(r"[\d.,]+ ?(m?s|\w*/s)\b", "", printed))
        if is_done and outputs[-1] != outputs[0] and MESSAGE not in printed:
            return f"other result: {printed}"
        return fault

    check_each_access(host.root, attempt, stride=stride)


@with_strides
@pytest.mark.parametrize("disk", ["var", "snapshot", "lost"])
def test_start(host, history, monkeypatch, disk, stride):
    """A start serves both documents, or reports the error."""
    monkeypatch.setattr(foreground, "lock_until_exit", lambda _: None)
    monkeypatch.setattr(takeover, "knock_wait_s", lambda _: 0)
    monkeypatch.setattr(foreground, "become_node", lambda *_: sys.exit(0))
    options = ("--backup-key", "recovery.key", "--port", str(host.port)) * (disk == "lost")
    cluster_id, keys = read_manifest(history / "backup").cluster_id, history / "var/backup.key"

    def attempt(failing):
        for name in ("var", "backup"):
            shutil.rmtree(host.root / name, ignore_errors=True)
        shutil.copytree(history / "backup", host.root / "backup")
        if disk != "lost":
            shutil.copytree(history / disk, host.root / "var")
        is_done, printed, fault = run(host, failing, "serve", *BACKUP, *options)
        assert read_manifest(host.root / "backup").cluster_id == cluster_id
        if [*host.root.glob("var/nodes/a1/*ed-*")]:
            return f"the database was set aside: {printed}"
        if not is_done:
            return fault
        if read_keys(host.root / "var/backup.key").recipients != read_keys(keys).recipients:
            return f"the key was replaced: {printed}"
        with closing(open_database(host.root / "var/nodes/a1")) as database:
            records = [key for key in dict(rows_in(database)) if key.startswith(RECORD_PREFIX)]
        # With a warning, the node is started, and its follower repeats the comparison.
        is_right = len(records) == 2 or (disk == "snapshot" and MESSAGE in printed)
        return "" if is_right and not ABSENCE.search(printed) else f"false success: {printed}"

    check_each_access(host.root, attempt, stride=stride)
