"""Root runs every command on a service's directory, in which the service has planted links.

The commands come from the parser, so a new one is tested without being listed here.
"""

import ctypes
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
import typer

from cluster.__main__ import build_app
from scripts.stage.cluster import claim_ports, wait_until
from tests.cluster.served import WITHIN_S

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid(), reason="needs root"),
    pytest.mark.xdist_group("root"),
]

SERVICE = 65534
AS_SERVICE = {"user": SERVICE, "group": SERVICE, "extra_groups": []}
STELE = [sys.executable, "-m", "cluster"]
#: Each command's arguments, by default none. They are relative to root's home.
ARGUMENTS = {
    **dict.fromkeys(("get", "owners", "trace"), ("--key kept",)),
    **dict.fromkeys(("rm", "take", "recover"), ("--key other",)),
    **dict.fromkeys(("start", "stop", "logs", "leave", "forget", "wiped", "replace"), ("a1",)),
    **dict.fromkeys(("operator new", "operator revoke", "tenant limit", "token revoke"), ("ann",)),
    "access-log": ("--hash --key kept",),
    "add": ("a2=127.0.0.1 --no-wait",),
    "audit": ("{var}/nodes/a1",),
    "backup": (
        *(
            "./own-backup --allow-same-disk",
            "{backup}",
            "verify {backup} --backup-key recovery.key",
        ),
        *("new-key {var}/backup.key", "recovery-key saved.key"),
    ),
    "cluster new": ("prod --like {var} --same-ca --node a1=127.0.0.1",),
    "config check": ("{var}/cluster.toml",),
    "config set": ("log.documents_per_s 5",),
    "config unset": ("log.documents_per_s",),
    "drain": ("a1",),
    "edge config": ("--listen 127.0.0.1:8080 --certificate edge.pem",),
    "erase": ("--key other --backup {backup}",),
    "events": ("--no-follow",),
    "export": ("export.jsonl",),
    "layout stage": ("--weight a1=2",),
    "load": ("documents.jsonl",),
    "clean": ("--yes",),
    "node-keys add": ("{var}/node-keys",),
    "node-keys adopt": ("abcdef",),
    "node-keys create": ("{var}/node-keys",),
    "node-keys retire": ("{var}/node-keys abcdef",),
    "prometheus backup": ("{backup}",),
    "put": ("documents.jsonl",),
    "region back": ("b",),
    "region gone": ("b --yes",),
    "region retire": ("b --yes",),
    "renew": ("--name store.example",),
    "repair": ("--no-wait",),
    "restart": ("a1",),
    "restore": ("own-backup --backup-key recovery.key",),
    "run": ("{var}", "{var}/cluster.credentials/a1.stele --directory {var}/nodes"),
    "secret create": ("--purpose login --ttl 60",),
    "secret take": ("--purpose login",),
    "serve": ("--backup {backup} --backup-key recovery.key --config config.toml --prepare-only",),
    "token new": ("shop --file token",),
    "token renew": ("token",),
    "top": ("--once --interval 0.1",),
    "trust": ("a1 --yes",),
}
#: These take no cluster. The installer has its own tests, and changes the host.
UNRELATED = {"capacity", "install", "unit"}
#: These end the service's node, so they come last, in this order.
PROCESSES = ("drain", "restart", "stop", "serve", "start", "replace", "up", "down", "run", "clean")
#: These must succeed, with files that only root can reach.
WITH_OWN_FILES = {"backup", "cluster new", "export", "load", "put", "restore", "serve"}
WITH_OWN_FILES |= {"token new", "token renew"}
#: Every event of inotify(7) up to the removal of a file.
ANY_ACCESS = 0x3FF


def list_commands(command, *path):
    """Yield each command, and whether it takes ``--cluster``."""
    subcommands = getattr(command, "commands", {})
    takes_cluster = any(parameter.name == "var" for parameter in command.params)
    if takes_cluster or not subcommands:
        yield " ".join(path), takes_cluster
    for name, subcommand in subcommands.items():
        yield from list_commands(subcommand, *path, name)


COMMANDS = dict(list_commands(typer.main.get_command(build_app())))
ONLINE = [name for name in COMMANDS if name not in (*UNRELATED, *PROCESSES)]


class Host:
    """A service with its directory and its backup, and root's home."""

    def __init__(self, root, port):
        self.var, self.backup, self.home = root / "var", root / "backup", root / "home"
        self.port, self.log = port, root / "log"
        self.vault, self.aside = root / "vault", root / "aside"
        root.chmod(0o755)
        for directory in (self.var, self.backup, self.home, self.vault, self.aside):
            directory.mkdir(0o700)
        for directory in (self.var, self.backup):
            os.chown(directory, SERVICE, SERVICE)
        settings = "[storage]\nballast_bytes = 0\n[edge]\ndrain_s = 0.1\n"
        for directory in (root, self.home):
            (directory / "config.toml").write_text(f"{settings}[replication]\npartitions = 4\n")
        (root / "config.toml").chmod(0o644)
        (self.home / "documents.jsonl").write_text('{"content": "text"}\n')

    def start_service(self):
        words = ["serve", self.var, "--secure", "--port", str(self.port), "--config", "config.toml"]
        with self.log.open("w") as log:
            how = {"stdout": log, "stderr": log, "cwd": self.var.parent, **AS_SERVICE}
            self.node = subprocess.Popen([*STELE, *words], **how)
        wait_until(
            lambda: self.node.poll() is not None or "is ready" in self.log.read_text(), WITHIN_S
        )
        assert self.node.poll() is None, self.log.read_text()

    def run(self, name):
        """Run a command as root, with each of its arguments. Returns the results."""
        for arguments in ARGUMENTS.get(name, ("",)):
            words = f"{name} {arguments}".format(var=self.var, backup=self.backup).split()
            words += ["--cluster", str(self.var)] * COMMANDS[name]
            how = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
            with subprocess.Popen(
                [*STELE, *words], stdin=subprocess.PIPE, cwd=self.home, **how
            ) as process:
                if name == "run":
                    # It runs until it is stopped, unless it fails.
                    wait_until(partial(self.has_started, process), WITHIN_S)
                    process.send_signal(signal.SIGINT)
                output, _ = process.communicate("text", WITHIN_S)
            assert not re.search("Usage:|Traceback", output), f"stele {words}: {output}"
            yield process.returncode, f"stele {words}: {output}"

    def has_started(self, process):
        with socket.socket() as probe:
            return process.poll() is not None or not probe.connect_ex(("127.0.0.1", self.port))

    def foreign_files(self):
        paths = [*self.var.rglob("*"), *self.backup.rglob("*")]
        with suppress(FileNotFoundError):
            return [path for path in paths if path.lstat().st_uid != SERVICE]
        return self.foreign_files()

    @contextmanager
    def links(self, *patterns):
        """Replace files with links to root's copies of them. Yields a check for any access."""
        moved = {}
        for directory, pattern in patterns:
            for path in [*directory.glob(pattern)] if "*" in pattern else [directory / pattern]:
                moved[path] = target = self.vault / f"{len(moved)}{path.suffix}"
                if path.exists():
                    (shutil.copytree if path.is_dir() else shutil.copy)(path, target)
                    # The node keeps using the files that it has open.
                    path.rename(self.aside / target.name)
                path.symlink_to(target)
                os.lchown(path, SERVICE, SERVICE)
        libc = ctypes.CDLL(None)
        with os.fdopen(libc.inotify_init1(os.O_NONBLOCK), "rb", buffering=0) as events:
            for directory in (self.vault, *filter(Path.is_dir, moved.values())):
                assert libc.inotify_add_watch(events.fileno(), bytes(directory), ANY_ACCESS) > 0
            (self.vault / "proof").touch()
            assert events.read()
            yield lambda: bool(events.read())
        for path, target in moved.items():
            with suppress(FileNotFoundError):
                path.unlink()
            with suppress(FileNotFoundError):
                (self.aside / target.name).rename(path)
        shutil.rmtree(self.vault)
        self.vault.mkdir(0o700)


@pytest.fixture
def host():
    try:
        subprocess.run([*STELE, "--help"], capture_output=True, check=True, cwd="/", **AS_SERVICE)
    except PermissionError, subprocess.CalledProcessError:
        pytest.skip("other users cannot run this checkout")
    port_base, claims = claim_ports(1)
    # pytest's directories are closed to other users.
    with tempfile.TemporaryDirectory() as root:
        host = Host(Path(root), port_base + 101)
        host.start_service()
        try:
            for line in (
                "put --key kept",
                f"backup new-key {host.var}/backup.key",
                f"backup {host.backup} --allow-same-disk",
            ):
                words = [*STELE, "--cluster", host.var, *line.split()]
                subprocess.run(
                    words, input=b"kept", capture_output=True, check=True, cwd="/", **AS_SERVICE
                )
            shutil.copy(host.var / "recovery.key", host.home)
            yield host
        finally:
            subprocess.run(
                [*STELE, "--cluster", host.var, "down"], capture_output=True, check=False
            )
            host.node.kill()
            host.node.wait()
            for claim in claims:
                claim.close()


def test_no_file_changes_its_owner(host):
    for name in (*ONLINE, *PROCESSES):
        if name == "clean":
            # The service still starts.
            assert host.node.wait(WITHIN_S) == 0
            host.start_service()
        for code, output in host.run(name):
            assert not host.foreign_files(), output
            assert code == 0 or name not in WITH_OWN_FILES, output
            assert "Permission denied" not in output
    assert {path.lstat().st_uid for path in host.home.rglob("*")} == {0}


def test_no_planted_link_is_followed(host):
    def check(names, *patterns):
        with host.links(*patterns) as was_followed:
            for name in names:
                for _, output in host.run(name):
                    assert not was_followed(), output

    var, credentials = host.var, host.var / "cluster.credentials"
    keys = [(var, name) for name in ("backup.key", "recovery.key", "cluster.secret", "node-keys")]
    keys += [(credentials, name) for name in ("ca.key", "ca.crt", "a1.stele", "operator-ann.stele")]
    check(ONLINE, *keys, (var, "log"))
    check(ONLINE, (var, "cluster.credentials"))
    check((*ONLINE, *PROCESSES), (var, "cluster.toml"))
    for pattern in (".lock", "manifest.json", "*.records"):
        check(("backup", "erase", "prometheus backup"), (host.backup, pattern))
    logs = [(var, f"log/{name}.log") for name in ("a1", "supervisor")]
    check(PROCESSES, *logs, (var, "run/a1.pid"), (var, "run/lock"), (var, ".gitignore"))
