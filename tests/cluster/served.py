"""Runs ``stele serve`` as a user does, in a directory and on ports of its own."""

import os
import signal
import subprocess
import sys

from scripts.stage.cluster import claim_ports, wait_until
from tests.support.clusters import typed

#: For a busy machine.
WITHIN_S = 120
PATIENT = "[http]\nrequest_timeout_ms = 30000\n"
_LAST_LINE_OF_BANNER = '"purpose": "demo"}\'\n'


class Served:
    """The directory ``root/var``, and the process that serves it."""

    def __init__(self, root, settings=PATIENT, regions=1):
        self.root, self.process = root, None
        self.port_base, self._claims = claim_ports(regions)
        self.port, self.redis_port = self.port_base + 101, self.port_base + 105
        self.url = f"http://127.0.0.1:{self.port}"
        (root / "config.toml").write_text(f"{settings}[edge]\ndrain_s = 0.1\n")

    def spawn(self, *options):
        """Start the command in its own process group, as a shell does."""
        if not (self.root / "var").exists():
            options = ("--port", str(self.port), "--config", "config.toml", *options)
        environment = {name: value for name, value in os.environ.items() if "STELE_" not in name}
        with (self.root / "out").open("wb") as out, (self.root / "err").open("wb") as err:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "cluster", "serve", *options],
                cwd=self.root,
                env=environment,
                stdout=out,
                stderr=err,
                process_group=0,
            )

    def start(self, *options):
        """Start the node, and return what the command prints once it is ready."""
        self.spawn(*options)

        def has_announced():
            assert self.process.poll() is None, self.errors
            return (self.root / "out").read_text().endswith((f"{_LAST_LINE_OF_BANNER}\n", "}\n"))

        wait_until(has_announced, WITHIN_S)
        return (self.root / "out").read_text()

    @property
    def errors(self):
        return (self.root / "err").read_text()

    def stop(self, number=signal.SIGINT):
        """Signal the process group, as a terminal does, and return the exit code."""
        os.killpg(self.process.pid, number)
        return self.process.wait(WITHIN_S)

    def stele(self, *words, exit_code=0, content=b""):
        """Run another command in this process, and return all its output."""
        code, out, err = typed(words, self.root, content)
        assert code == exit_code, f"{words}\n{out}{err}"
        return out if code == 0 else out + err

    def rejection(self, *options):
        """Return the error of a ``stele serve`` that must not start."""
        command = [sys.executable, "-m", "cluster", "serve", *options]
        done = subprocess.run(
            command, cwd=self.root, capture_output=True, text=True, timeout=WITHIN_S, check=False
        )
        assert done.returncode in (1, 2), done.stdout + done.stderr
        return done.stderr

    def close(self):
        if self.process and self.process.poll() is None:
            self.stop(signal.SIGKILL)
        for claim in self._claims:
            claim.close()
