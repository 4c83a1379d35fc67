"""Runs a follower of this tree or of a release beside a real cluster."""

import os
import subprocess
import time
from contextlib import contextmanager

from scripts.corebuild.options import ROOT
from scripts.stage.cluster import wait_until

NEW = {"PYTHONPATH": str(ROOT)}


@contextmanager
def following(cluster, target, release=NEW):
    command = cluster.command("backup", str(target), "--follow", "--plaintext", "--interval=0.2")
    with subprocess.Popen(command, cwd=cluster.directory, env=os.environ | release) as process:
        try:
            yield
        finally:
            process.kill()


def wait_for_update(cluster):
    since_ms = 1000 * time.time()
    wait_until(lambda: (cluster.view("a1", "backup/follower")["complete_to_ms"] or 0) > since_ms)
