"""Starts a cluster of real processes on loopback, and runs ``stele`` commands against it."""

import io
import signal
import subprocess
import sys
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout

import pytest

from cluster.__main__ import main
from scripts.stage.cluster import ClusterError, LocalCluster, call, wait_until

QUICK = '[storage]\nballast_bytes = 0\nfsync = "os"\n[gossip]\ninterval_s = 0.2\n'
#: Nothing is traced unless a test asks for it, however slow the machine is.
UNTRACED = "[trace]\nsample_ratio = 0\nslow_ms = 60000\n"
#: Settings for two regions. Only the outbox delivers writes to the other region quickly. Within a
#: region, the next anti-entropy repair delivers a write that was in flight to a killed node.
REGIONS = """
[antientropy]
interval_s = 10
[regions]
ship_interval_s = 0.1
"""


def typed(words, place, content=b""):
    """Run ``stele`` in a directory, in this process, which is ten times as fast as a subprocess.

    Returns the exit code, stdout and stderr.
    """
    out, err = io.StringIO(), io.StringIO()
    with (
        chdir(place),
        pytest.MonkeyPatch.context() as patch,
        redirect_stdout(out),
        redirect_stderr(err),
    ):
        patch.setattr(sys, "argv", ["stele", *words])
        patch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(content)))
        with pytest.raises(SystemExit) as ended:
            main()
    return int(ended.value.code or 0), out.getvalue(), err.getvalue()


class Cluster(LocalCluster):
    """A cluster whose commands run in this process."""

    def stele(self, *arguments, exit_code=0, content=b""):
        """Run ``stele`` from the directory that holds VAR. ``exit_code`` None accepts any code."""
        code, out, err = typed([*arguments, "--var", "var"], self.directory, content)
        if exit_code not in (None, code):
            raise ClusterError(f"{arguments} ended with {code}\n{out}{err}{self.logs()}")
        return subprocess.CompletedProcess(arguments, code, out, err)


@contextmanager
def routing(cluster, python=sys.executable):
    """URL of a ``python -m docservice`` in front of a cluster."""
    port, ops_port = cluster.port_base + 109, cluster.port_base + 2109
    files = ("--cluster-file", cluster.var.cluster_file, "--secret-file", cluster.var.secret_file)
    ports = ("--port", str(port), "--ops-port", str(ops_port))
    command = [python, "-m", "docservice", *files, *ports]

    def is_ready():
        try:
            return call("GET", f"http://127.0.0.1:{ops_port}/readyz").status == 200
        except OSError:
            return False

    # Run outside the checkout, whose packages Python would otherwise find first.
    with subprocess.Popen(command, cwd=cluster.directory, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until(is_ready)
            yield f"http://127.0.0.1:{port}"
            process.send_signal(signal.SIGTERM)
            assert process.wait(60) == 0, "the router stops cleanly"
        finally:
            process.kill()
