"""Clusters whose files and databases have an older format, on real processes.

These tests lower the format of this tree's databases. `make upgrade-check` runs the old releases.
"""

import re
import signal
import subprocess
import sys
from contextlib import closing

import pytest
from msgspec.structs import replace

from kvnode.storage import migration
from kvnode.storage.migration import read_identity
from scripts.stage.cluster import call, wait_until
from tests.cluster.hosts import Hosts, start_document_service
from tests.support.clusters import QUICK, routing, typed

pytestmark = pytest.mark.cluster

#: Runs `stele`, which is killed when it has migrated one database.
KILLED_HALFWAY = """
import os, signal
from cluster.__main__ import main
from kvnode.storage import migration
write = migration._write_identity
migration._write_identity = lambda *given: (write(*given), os.kill(os.getpid(), signal.SIGKILL))
main()
"""


def remove_initial_format(*files):
    for file in files:
        file.write_text(re.sub(r"(?m)^initial_format = .*\n", "", file.read_text()))


def lower_format(*directories):
    for directory in directories:
        migration._write_identity(directory, replace(read_identity(directory), format_version=5))


def formats_of(directories):
    return [read_identity(directory).format_version for directory in directories]


def test_local_cluster_is_migrated_by_up_alone_even_after_a_kill(make_cluster):
    cluster = make_cluster(config=QUICK)
    cluster.up()
    cluster.stele("put", "--key", "kept", content=b"text")
    cluster.stele("down")
    disks = [*map(cluster.var.node_directory, cluster.nodes)]
    remove_initial_format(cluster.var.cluster_file)
    lower_format(*disks)

    before = read_identity(disks[0])
    # On a busy machine, the command stops waiting before the node has given up on its peers.
    cluster.stele("start", "a1", exit_code=1)
    wait_until(lambda: cluster.events("a1", "node.refused"))
    cluster.stele("down")
    message = cluster.events("a1", "node.refused")[0]["detail"]
    assert "upgrade finalize" in message
    assert "upgrade migrate" in message
    assert read_identity(disks[0]) == before

    command = [sys.executable, "-c", KILLED_HALFWAY, "up", "--var", cluster.var.root]
    assert subprocess.run(command, check=False).returncode == -signal.SIGKILL
    assert formats_of(disks) == [6, 5, 5]
    assert "Migrated a2, a3 to cluster format 6" in cluster.stele("up").stdout
    with routing(cluster) as url:
        assert call("GET", f"{url}/documents?key=kept&r=all").json["content"] == "text"

    # A disk that has missed the migration adopts the format from its peers.
    cluster.stop("a3")
    lower_format(disks[2])
    cluster.start("a3")
    cluster.stele("down")
    assert formats_of(disks) == [6, 6, 6]
    assert "Migrated" not in cluster.stele("up").stdout


def test_hosts_start_on_empty_disks_and_are_migrated_by_one_command(tmp_path):
    with closing(Hosts(tmp_path)) as hosts:
        names = [node.id for node in hosts.nodes]
        disks = [hosts.disk(name) / name for name in names]
        remove_initial_format(*hosts.prod.glob("*.stele"))

        def stop(*stopped):
            for name in stopped:
                hosts.running[name].terminate()
            assert {hosts.running.pop(name).wait(60) for name in stopped} == {0}

        def migrate(*options):
            file, directory = hosts.prod / "a1.stele", hosts.disk("a1")
            words = ["upgrade", "migrate", str(file), "--directory", str(directory), *options]
            code, out, err = typed(words, tmp_path)
            return code, " ".join((out + err).split())

        # As after the loss of all disks, there is nothing to migrate.
        for name in names:
            hosts.start(name)
        hosts.wait_ready()
        hosts.stele("put", "--key", "kept", content=b"text")

        stop("a1")
        lower_format(disks[0])
        code, message = migrate()
        assert (code, formats_of(disks[:1])) == (1, [5])
        assert "still running: a2, a3" in message

        stop("a2", "a3")
        lower_format(*disks[1:])
        assert migrate()[1].startswith("Migrated a1 to cluster format 6.")
        assert migrate() == (0, "No migration is needed for a1.")
        hosts.start("a1")
        start_document_service(hosts)
        for name in names[1:]:
            hosts.start(name)
        hosts.wait_ready()
        assert hosts.stele("get", "--key", "kept").strip() == "text"
        assert hosts.stele("upgrade", "status").count("supports the newest format") == 3
