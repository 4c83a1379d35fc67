"""Hosts that ``stele install`` has set up on Debian, with the real systemd and ssh."""

import os
import shlex
import subprocess
from pathlib import Path

from cluster.deployment.paths import KEYS_DIRECTORY
from cluster.directory import ClusterDirectory
from scripts.guide import story
from scripts.guide.machines import build_image
from scripts.guide.setting import FIRST, TARGET, TOKEN_FILE, Setting, Supplies
from scripts.hosts.network import network
from tests.cluster.mixed import SITECUSTOMIZE
from tests.incidents.sites import Site
from tests.support.project import ROOT

#: ``make faults NAME=incidents`` sets it to the directory that keeps Debian's image.
CACHE_VARIABLE = "STELE_GUIDE_CACHE"
_SEPARATOR = "-- standard error --\n"


class _DirectoryOfMachine(ClusterDirectory):
    """A machine's /var/lib/stele. From outside, its links would lead into this machine's /etc."""

    @property
    def _keys(self):
        return self.root.parents[2] / KEYS_DIRECTORY.relative_to("/")

    @property
    def secret_file(self):
        return self._keys / "cluster.secret"

    @property
    def credentials(self):
        return ClusterDirectory(self._keys / "cluster.credentials")

    @property
    def cluster_file(self):
        is_grown = (self.root / "operator.stele").is_symlink()
        return self.credentials.cluster_file if is_grown else self.root / "cluster.toml"


class Service(Site):
    """One host, whose operator is root."""

    poll_interval_s = 2.0
    is_served = has_service = True
    #: For the clusters that an incident creates beside the service's.
    port_base = 20_000

    def __init__(self, root):
        super().__init__()
        self.root, self.directory, self.backup = root, "/var/lib/stele", TARGET

    def open(self):
        cache = Path(os.environ[CACHE_VARIABLE]).absolute()
        cache.mkdir(parents=True, exist_ok=True)
        build_image(cache / "debian")
        supplies = Supplies(cache / "debian", ROOT / "dist/stele.pyz", cache)
        self.net = self._stack.enter_context(network())
        self.setting = Setting(self.net, self.root, supplies, self._stack)
        self.host = self.setting.new_host("a1", FIRST)
        install = f"python3 stele.pyz install --backup {TARGET} --name {FIRST} --interval 1"
        story.run_without_warnings(self.host, install)

    @property
    def var(self):
        return _DirectoryOfMachine(self.path(self.directory))

    def path(self, name):
        return self.host.path(str(Path("/root", name)))

    def run(self, script):
        done = self.host.try_run(script)
        return done.returncode, done.stdout

    def try_stele(self, *words, content=""):
        command = f"printf %s {shlex.quote(content)} > input; stele {shlex.join(words)} < input"
        code, output = self.run(
            f"trap 'echo \"{_SEPARATOR}\"; cat errors' EXIT; {command} 2>errors"
        )
        out, _, err = output.partition(f"{_SEPARATOR}\n")
        return code, out, err

    def stop(self, *_):
        self.sh("systemctl stop stele")

    def start(self, *_):
        self.sh("systemctl start stele")

    def refusal(self):
        """Start the service, and return the end of its log."""
        return self.stele("up", exit_code=1)

    def mount_small_disk(self, directory, size_bytes):
        self.sh(f"mount -t tmpfs -o size={size_bytes} tmpfs {directory}")

    def close(self):
        self._stack.close()


class Grown(Service):
    """That host after ``stele add``, with two more."""

    nodes = ("a1", "a2", "a3")

    def open(self):
        super().open()
        scopes = "create,read,delete,read-subjects"
        self.sh(f"stele token new shop --tenant shop --allow {scopes} --file {TOKEN_FILE}")
        self.setting.set_up_application(self.host)
        self.hosts = dict(
            zip(self.nodes, [self.host, *story.grow(self.setting, self.host)], strict=True)
        )
        # A rotation would wait for the application that has kept the growth under load.
        self.sh(f"stele token revoke shop; rm {TOKEN_FILE}")

    def stop(self, *nodes):
        for node in nodes:
            self.hosts[node].run("systemctl stop stele")

    def start(self, *nodes):
        for node in nodes:
            self.hosts[node].run("systemctl start stele")

    def prepare_clock(self, node):
        """Let ``shift_clock`` set the clock of a host's Python, from its next start."""
        self._shifted = self.hosts[node]
        self.shift_clock(0)
        (packages,) = self._shifted.path("/opt/stele/lib").glob("python3*/site-packages")
        code = SITECUSTOMIZE.replace('os.environ["SHIFTS"]', '"/etc/shifts"')
        (packages / "shifted.py").write_text(code)
        (packages / "shifted.pth").write_text("import shifted\n")

    def shift_clock(self, seconds):
        self._shifted.run(f"echo {seconds} 0 > shifts; mv shifts /etc/shifts")

    def block_port(self, node, port):
        """Drop what arrives at a port, and what leaves for it. ``unblock`` undoes that."""
        chains = "".join(
            f"chain {hook} {{\ntype filter hook {hook} priority 0;\ntcp dport {port} drop\n}}\n"
            for hook in ("input", "output")
        )
        rules = f"table inet blocked {{\n{chains}}}\n"
        subprocess.run(self.net.on(node, ["nft", "-f", "-"]), input=rules, text=True, check=True)

    def unblock(self, node):
        subprocess.run(self.net.on(node, ["nft", "delete", "table", "inet", "blocked"]), check=True)


SYSTEMD_SITES = {"service": Service, "grown": Grown}
