"""Hosts that boot stock Debian: ``systemd-nspawn`` containers in the namespaces of a ``Network``.

Each has its own overlay of one image. That mount exists only in the container's mount namespace, so
nothing stays mounted, and no command can reach this machine's own /etc, /usr or /var.
"""

import os
import shlex
import shutil
import signal
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from scripts.hosts.network import Network
from scripts.stage.cluster import ClusterError, wait_until
from scripts.stage.expect import expect

#: A server's packages. They include neither python3-venv nor pip.
_PACKAGES: Final = "systemd,systemd-sysv,dbus,python3,ca-certificates,cron,curl,openssh-server"
_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_CGROUPS: Final = Path("/sys/fs/cgroup")
_SHOW_LOG: Final = "journalctl --unit='stele*' --output=cat | grep -v '\"document\"' | tail -n 30"
_BOOT_TIMEOUT_S: Final = 120.0
_COMMAND_TIMEOUT_S: Final = 1200.0


def build_image(image: Path) -> None:
    """Install Debian into a directory, unless it is there. All hosts accept each other's root."""
    if image.exists():
        return
    draft = image.with_suffix(".new")
    shutil.rmtree(draft, ignore_errors=True)
    command = ["debootstrap", f"--include={_PACKAGES}", "bookworm", str(draft)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    expect(not done.returncode, f"debootstrap succeeds:\n{done.stdout[-2000:]}{done.stderr}")
    (ssh := draft / "root/.ssh").mkdir(mode=0o700, exist_ok=True)
    subprocess.run(["ssh-keygen", "-q", "-N", "", "-f", ssh / "id_rsa"], check=True)
    shutil.copy(ssh / "id_rsa.pub", ssh / "authorized_keys")
    (ssh / "config").write_text("StrictHostKeyChecking no\nLogLevel error\n")
    (draft / "etc/machine-id").write_text("")
    (draft / "etc/resolv.conf").write_text("")
    draft.rename(image)


class Machine:
    """One host. Its files outlast ``power_off``."""

    def __init__(
        self, net: Network, image: Path, directory: Path, address: str, shares: Mapping[Path, str]
    ) -> None:
        self.name, self.address = directory.name, address
        self._net, self._image, self._directory, self._shares = net, image, directory, shares
        self._container: subprocess.Popen[bytes] | None = None
        self._init = 0
        # Each systemd needs its own part of the hierarchies that track its services.
        hierarchies = (_CGROUPS / "systemd", _CGROUPS / "unified")
        roots = [root for root in hierarchies if root.exists()] or [_CGROUPS]
        self._cgroups = [root / f"stele{os.getpid()}-{self.name}" for root in roots]
        for name in ("changes", "work", "root"):
            (directory / name).mkdir(parents=True)

    def boot(self) -> None:
        self._net.add(self.name, self.address)
        layers = f"lowerdir={self._image},upperdir=changes,workdir=work"
        container = [
            *("systemd-nspawn", "--quiet", "--boot", "--directory=root", "--console=pipe"),
            *("--register=no", "--keep-unit", "--link-journal=no", "--resolv-conf=off"),
            f"--machine={self.name}",
            f"--network-namespace-path={self._net.namespace_file(self.name)}",
            *(f"--bind={source}:{target}" for source, target in self._shares.items()),
        ]
        lines = [f"mkdir {group}; echo $$ > {group}/cgroup.procs" for group in self._cgroups]
        lines += [shlex.join(["mount", "-t", "overlay", "overlay", "-o", layers, "root"])]
        with (self._directory / "console").open("w") as console:
            self._container = subprocess.Popen(
                [
                    "unshare",
                    "--mount",
                    "sh",
                    "-ec",
                    "\n".join([*lines, f"exec {shlex.join(container)}"]),
                ],
                cwd=self._directory,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
            )
        wait_until(self._has_booted, _BOOT_TIMEOUT_S)

    def _has_booted(self) -> bool:
        assert self._container is not None
        console = (self._directory / "console").read_text()
        expect(self._container.poll() is None, f"{self.name} boots: {console}")
        pid = self._container.pid
        with suppress(FileNotFoundError, ProcessLookupError):
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                if Path(f"/proc/{child}/comm").read_text() == "systemd\n":
                    self._init = int(child)
        state = self._init and self.try_run("systemctl is-system-running").stdout.strip()
        return state in ("running", "degraded")

    def power_off(self, *, is_clean: bool = False) -> None:
        if self._container is None:
            return
        if self._init and not is_clean:
            with suppress(ProcessLookupError):
                os.kill(self._init, signal.SIGKILL)
        else:
            self._container.terminate()
        self._container.wait(_BOOT_TIMEOUT_S)
        self._container, self._init = None, 0
        self._net.remove(self.name)
        for group in self._cgroups:
            for path, _, _ in os.walk(group, topdown=False):
                Path(path).rmdir()

    def path(self, name: str) -> Path:
        """Return the path by which this process reaches a file of the running host."""
        assert self._init, f"{self.name} is off"
        return Path(f"/proc/{self._init}/root", name.lstrip("/"))

    def start(self, script: str) -> subprocess.Popen[str]:
        """Start a script in root's home, as a process group, with its errors in its output."""
        assert self._init, f"{self.name} is off"
        shell = ["bash", "-e", "-o", "pipefail", "-c", f"cd /root\n{script}"]
        return subprocess.Popen(
            ["nsenter", "--all", f"--target={self._init}", *shell],
            env={"PATH": _PATH, "HOME": "/root", "LANG": "C.UTF-8"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def try_run(self, script: str) -> subprocess.CompletedProcess[str]:
        with self.start(script) as process:
            try:
                output, _ = process.communicate(timeout=_COMMAND_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                raise ClusterError(f"on {self.name}, this did not finish:\n{script}") from None
            finally:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)
        return subprocess.CompletedProcess(script, process.returncode, output)

    def run(self, script: str, exit_code: int = 0) -> str:
        """Run a script, and return its output. Raises ClusterError for another exit code."""
        done = self.try_run(script)
        if done.returncode != exit_code:
            log = self.try_run(_SHOW_LOG).stdout
            raise ClusterError(
                f"on {self.name}, this exited with {done.returncode}:\n{script}\n{done.stdout}\n"
                f"The journal ends with:\n{log}"
            )
        return done.stdout
