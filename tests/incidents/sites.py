"""A cluster with data and a followed backup, for each way of running that needs no root.

The hosts are loopback addresses. Stand-ins for ``ssh`` and ``scp`` record their arguments, and the
site then does what those commands would do.
"""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import textwrap
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from cluster.directory import ClusterDirectory
from cluster.local import processes
from scripts.stage.cluster import claim_ports
from scripts.stage.disks import DISK_FINDINGS
from scripts.stage.processes import kill_all_under
from tests.cluster.mixed import SITECUSTOMIZE
from tests.support.clusters import QUICK, typed
from tests.support.mounts import small_disk

WITHIN_S = 120
SETTINGS = f"{QUICK}[replication]\npartitions = 8\n[edge]\nport = 0\ndrain_s = 0\n"
#: These depend on the speed and the disk of the machine.
_LOAD_FINDINGS = {"lag", "commits", "slow", *DISK_FINDINGS}


def commands_in(text):
    return text.split("`")[1::2]


class Site:
    """What all ways of running share. Paths are as the operator's shell sees them."""

    poll_interval_s = 0.5
    nodes = ("a1",)
    is_secure = True
    #: Whether ``stele serve`` runs the first node and the follower, and whether systemd runs that.
    is_served = has_service = False
    directory: str
    backup: str

    def __init__(self):
        self._kept, self._erased, self._may_be_lost = [], [], set()
        #: Is closed with the site.
        self._stack = ExitStack()

    def run(self, script):
        """Return the exit code and all output of a shell script."""
        raise NotImplementedError

    def try_stele(self, *words, content=""):
        """Return the exit code, standard output and standard error of a command."""
        raise NotImplementedError

    def sh(self, script, exit_code=0):
        code, output = self.run(script)
        assert exit_code in (None, code), f"{script} exited with {code}\n{output}"
        return output

    def follow(self, command, exit_code=0, **placeholders):
        """Run a command as printed, with the operator's values for its placeholders."""
        for name, value in ({"BACKUP": self.backup, "TARGET": self.backup} | placeholders).items():
            command = re.sub(rf"\b{name}\b", str(value), command)
        return self.sh(command, exit_code)

    def stele(self, *words, exit_code=0, content=""):
        code, out, err = self.try_stele(*words, content=content)
        assert exit_code in (None, code), f"{words} exited with {code}\n{out}{err}"
        return out + err

    def wait(self, probe):
        """Poll until ``probe`` returns no complaint."""
        deadline_s = time.monotonic() + WITHIN_S
        while complaint := probe():
            assert time.monotonic() < deadline_s, complaint
            time.sleep(self.poll_interval_s)

    def advice(self, code):
        """Wait until the doctor prints a finding, and return the line with its advice."""
        found = None

        def probe():
            nonlocal found
            text = self.stele("doctor", exit_code=None)
            found = re.search(rf"\[{code}\]\n +(.*)", text)
            return "" if found else f"no {code} in:\n{text}"

        self.wait(probe)
        return found[1]

    def follow_advice(self, code, exit_code=0, **placeholders):
        return self.follow(commands_in(self.advice(code))[0], exit_code, **placeholders)

    def write(self):
        """Store two documents, erase one of them, and wait until the backup has both changes."""
        kept, erased = f"kept{len(self._kept)}", f"erased{len(self._kept)}"
        for key in (kept, erased):
            self.stele("put", "-c", "all", "--key", key, "--subject", key, content=key)
        # An old database that was set aside makes the receipt incomplete.
        self.stele("erase", "--subject", erased, exit_code=None)
        self._kept.append(kept)
        self._erased.append(erased)
        self.wait_for_backup()

    def wait_for_backup(self):
        since_s = time.monotonic()

        def probe():
            age_s = time.monotonic() - since_s
            view = json.loads(self.try_stele("status", "-o", "json")[1])["followed_backup"]
            is_current = view and view["complete_to_ms"] and view["lag_s"] < age_s
            return "" if is_current else f"the backup does not follow: {view}"

        self.wait(probe)

    def wait_until_healthy(self):
        """Wait until the doctor passes. It may first ask for a lost disk to be confirmed."""

        def probe():
            code, out, err = self.try_stele("doctor", "-o", "json")
            if not out:
                return f"the doctor has exited with {code}: {err}"
            problems = {
                found["code"]: found
                for found in json.loads(out)["findings"]
                if found["severity"] != "note" and found["code"] not in _LOAD_FINDINGS
            }
            if [*problems] == ["unwiped"]:
                self.follow(problems["unwiped"]["command"])
            return problems

        self.wait(probe)

    def check(self):
        """The doctor passes, no document is lost or back, and the backup follows."""
        self.wait_until_healthy()
        # The latest are those that the incident could have affected most.
        for key in {*self._kept[:1], *self._kept[-2:]} - self._may_be_lost:
            assert self.stele("get", "-c", "all", "--key", key).strip() == key
        for key in {*self._erased[:1], *self._erased[-2:]}:
            error = self.stele("get", "-c", "all", "--key", key, exit_code=1)
            assert re.search("delete|no such document", error.lower()), error
        self.write()

    def forget_documents_that_may_be_lost(self):
        """A salvage withholds documents. It must still not bring an erased one back."""
        self._may_be_lost = {*self._kept}

    def data(self, node):
        return f"{self.directory}/nodes/{node}"

    def database(self, node):
        return self.data(node)

    def pid(self, node):
        nodes = json.loads(self.try_stele("status", "-o", "json")[1])["nodes"]
        return next(found["pid"] for found in nodes if found["id"] == node)

    def follower_pid(self):
        pid = self.pid("a1")
        children = self.sh(f"cat /proc/{pid}/task/*/children").split()
        (follower,) = (c for c in children if "--follow" in self.sh(f"cat /proc/{c}/cmdline", None))
        return follower

    def snapshot(self):
        """Copy the stopped nodes' files, and then write more."""
        self.stop(*self.nodes)
        for node in self.nodes:
            self.sh(f"rm -rf snapshot-{node}; cp -a {self.data(node)} snapshot-{node}")
        self.start(*self.nodes)
        self.wait_until_healthy()
        self.write()

    def roll_back(self):
        """Stop the nodes, and put the snapshot in place."""
        self.stop(*self.nodes)
        for node in self.nodes:
            self.sh(f"rm -r {self.data(node)}; cp -a snapshot-{node} {self.data(node)}")


class LoopbackSite(Site):
    """An operator who works in ``root``, on a cluster that is not in the default directory."""

    def __init__(self, root):
        super().__init__()
        self.root, self.directory, self.backup = root, "data", str(root / "backup")
        self.port_base, self._claims = claim_ports(2)
        self._processes = {}
        (root / "config.toml").write_text(SETTINGS)
        (root / "bin").mkdir()
        (root / "bin/stele").symlink_to(Path(sys.executable).with_name("stele"))
        for name in ("ssh", "scp"):
            (root / "bin" / name).write_text(f'#!/bin/sh\necho {name} "$@" >> {root}/remote\n')
            (root / "bin" / name).chmod(0o755)
        path = f"{root}/bin:{os.environ['PATH']}"
        self._variables = os.environ | {"PATH": path, "PYTHONFAULTHANDLER": "1"}

    @property
    def var(self):
        return ClusterDirectory(self.root / self.directory)

    def path(self, name):
        return self.root / name

    def try_stele(self, *words, content=""):
        return typed(["--cluster", self.directory, *words], self.root, content.encode())

    def run(self, script):
        (self.root / "remote").write_text("")
        done = subprocess.run(
            ["sh", "-ec", script],
            cwd=self.root,
            env=self._variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=3 * WITHIN_S,
            check=False,
        )
        for line in (self.root / "remote").read_text().splitlines():
            self._run_remotely(line)
        return done.returncode, done.stdout

    def _run_remotely(self, line):
        raise AssertionError(f"this cluster has no other hosts: {line}")

    def spawn(self, name, *words):
        with (self.root / f"{name}.log").open("wb") as log:
            self._processes[name] = subprocess.Popen(
                [sys.executable, "-m", "cluster", *words],
                cwd=self.root,
                env=self._variables,
                stdout=log,
                stderr=log,
            )

    def end(self, name):
        with suppress(KeyError):
            process = self._processes.pop(name)
            process.terminate()
            process.send_signal(signal.SIGCONT)
            process.wait(WITHIN_S)

    def start_follower(self):
        self.end("follower")
        options = ["--follow", "--interval=0.5", *["--plaintext"] * (not self.is_secure)]
        options += ["--allow-same-disk"]
        self.spawn("follower", "--cluster", self.directory, "backup", self.backup, *options)

    def follower_pid(self):
        return self._processes["follower"].pid

    def wait_for_backup(self):
        try:
            super().wait_for_backup()
        except AssertionError as error:
            if follower := self._processes.get("follower"):
                error.add_note(f"the follower's exit code was {follower.poll()}")
                # One that hangs prints where.
                follower.send_signal(signal.SIGABRT)
                follower.send_signal(signal.SIGCONT)
                follower.wait(WITHIN_S)
                error.add_note((self.root / "follower.log").read_text())
            raise

    def mount_small_disk(self, directory, size_bytes):
        self._stack.enter_context(small_disk(self.path(directory), size_bytes))

    def prepare_clock(self, node=""):
        """Let ``shift_clock`` set the clock of a node, or of all processes, from the next start."""
        is_affected = f"re.search(r'\\b{node}\\b', ' '.join(sys.orig_argv))"
        (self.root / "sitecustomize.py").write_text(
            f"import re, sys\nif {is_affected}:\n{textwrap.indent(SITECUSTOMIZE, '    ')}"
        )
        self.shift_clock(0)
        self._variables |= {"PYTHONPATH": str(self.root), "SHIFTS": str(self.root / "shifts")}

    def shift_clock(self, seconds):
        (self.root / "shifts.new").write_text(f"{seconds} 0")
        (self.root / "shifts.new").replace(self.root / "shifts")

    def close(self):
        for process in self._processes.values():
            process.kill()
            process.wait()
        kill_all_under(self.root)
        self._stack.close()
        for claim in self._claims:
            claim.close()


class Up(LoopbackSite):
    """``stele up``, with a follower beside it."""

    nodes = ("a1", "a2", "a3")
    is_secure = False

    def open(self):
        regions = {node[0] for node in self.nodes}
        shape = f"--nodes={len(self.nodes) // len(regions)} --regions={len(regions)}"
        self.sh(
            f"stele up --cluster data {shape} --port-base={self.port_base} --config=config.toml"
            + " --secure" * self.is_secure
        )
        if self.is_secure and not self.var.backup_key_file.exists():
            self.stele("backup", "new-key", str(self.var.backup_key_file))
        self.start_follower()

    def stop(self, *nodes):
        self.stele("stop", *nodes)

    def start(self, *nodes):
        self.stele("start", *nodes, exit_code=None)


class SecureUp(Up):
    nodes = ("a1",)
    is_secure = True


class TwoRegions(Up):
    nodes = ("a1", "b1")


class Balanced(Up):
    """Envoy runs in front of the node."""

    nodes = ("a1",)

    def open(self):
        (self.root / "config.toml").write_text(SETTINGS.replace("port = 0\n", ""))
        super().open()


class Serve(LoopbackSite):
    """``stele serve --backup``, in a terminal."""

    is_served = True

    def open(self):
        first = f"--port={self.port_base + 101} --config=config.toml"
        self.sh(
            f"{self.serve_command} {first}"
            + " --secure --no-token --allow-same-disk" * self.is_secure
        )

    @property
    def serve_command(self):
        return f"stele serve {self.directory} --backup {self.backup} --interval=0.5"

    def run(self, script):
        """``stele serve`` keeps running, as in another terminal. It counts as done once ready."""
        if not re.match(r"\S*stele serve ", script) or "--prepare-only" in script:
            return super().run(script)
        self.end("a1")
        self.spawn("a1", *shlex.split(script)[1:])
        process, log = self._processes["a1"], self.root / "a1.log"
        announced = re.compile("Stele is ready|stele: a1 is not ready")
        self.wait(lambda: process.poll() is None and not announced.search(log.read_text()))
        return process.poll() or 0, log.read_text()

    def stop(self, *_):
        self.end("a1")

    def start(self, *_):
        self.sh(self.serve_command)

    def refusal(self):
        """Start the node as usual, and return why it has refused."""
        code, output = self.run(self.serve_command)
        assert code, output
        return output

    def follower_pid(self):
        return Site.follower_pid(self)


class InsecureServe(Serve):
    is_secure = False


class GrownInTerminal(Serve):
    """That node after ``stele add``. It listens on all addresses, so its peers get other ports."""

    nodes = ("a1", "a2", "a3")

    def open(self):
        super().open()
        places = [f"{node}=127.0.1.1" for node in self.nodes]
        self.stele("add", *places, "--no-wait")
        for node in self.nodes[1:]:
            shutil.copy(self.var.node_file(node), self.root)
            self.start(node)
        self.stele("add", *places)

    def stop(self, *nodes):
        for node in nodes:
            self.end(node)

    def start(self, *nodes):
        for node in nodes:
            if node == "a1":
                super().start()
            else:
                self.spawn(node, "run", f"{node}.stele", "--directory", "disks")

    def _run_remotely(self, line):
        """Only the peers have a service, so no advice for a1 may name one."""
        stopped = [node for node in self.nodes[1:] if node not in self._processes]
        assert stopped, line
        if line.endswith("systemctl start stele"):
            self.start(*stopped)
        else:
            assert "journalctl -u stele" in line


class Hosts(LoopbackSite):
    """Three hosts that run ``stele run``, and a follower on the operator's machine."""

    nodes = ("a1", "a2", "a3")

    def open(self):
        self.create("data")
        self.start(*self.nodes)
        self.start_follower()

    def create(self, name):
        self.stele("cluster", "new", name, *self.shape)

    @property
    def shape(self):
        """The options of ``stele cluster new``."""
        places = [f"--node={node}={self.address(node)},region={node[0]}" for node in self.nodes]
        return *places, f"--port-base={self.port_base + 101}", "--config=config.toml"

    def deploy(self, directory):
        """Replace the running cluster with the one that was created in ``directory``."""
        self.stop(*self.nodes)
        self.sh("rm -r disks etc")
        self.directory = directory
        self.start(*self.nodes)
        self.wait(lambda: self.try_stele("status")[0])

    def address(self, node):
        return f"127.0.1.{self.nodes.index(node) + 1}"

    def data(self, node):
        return f"disks/{node}"

    def database(self, node):
        return f"{self.data(node)}/{node}"

    def node_file(self, node):
        """Return the host's own copy of its node file."""
        file = self.root / "etc" / node / "node.stele"
        if not file.exists():
            file.parent.mkdir(parents=True)
            shutil.copy(self.var.node_file(node), file)
        return file

    def pid(self, node):
        return processes.file_lock_holder_pid(self.root / self.database(node) / "LOCK")

    def stop(self, *nodes):
        for node in nodes:
            self.end(node)

    def start(self, *nodes):
        for node in nodes:
            self.spawn(node, "run", str(self.node_file(node)), "--directory", self.data(node))

    def _run_remotely(self, line):
        node = self.nodes[int(re.search(r"root@127\.0\.1\.(\d)", line)[1]) - 1]
        if copy := re.fullmatch(r"scp (\S+) \S+:/etc/stele/node\.stele", line):
            shutil.copy(self.root / copy[1], self.node_file(node))
        elif verb := re.fullmatch(r"ssh \S+ systemctl (start|restart) stele", line):
            if verb[1] == "restart" or node not in self._processes:
                self.stop(node)
                self.start(node)
        else:
            assert re.fullmatch(r"ssh \S+ journalctl -u stele .*", line), line


class DistantHosts(Hosts):
    nodes = ("a1", "b1")


SITES = {
    "up": Up,
    "secure-up": SecureUp,
    "two-regions": TwoRegions,
    "balanced": Balanced,
    "serve": Serve,
    "insecure-serve": InsecureServe,
    "terminal-grown": GrownInTerminal,
    "hosts": Hosts,
    "distant-hosts": DistantHosts,
}
