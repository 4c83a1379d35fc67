"""All nodes lose power in the middle of a write, with real processes and real files."""

import re
import shlex
import struct

import pytest

from kvnode.storage.recovery.replacement import mark_corrupt
from scripts.stage.cluster import call
from tests.cluster.documents import check_readable, create

pytestmark = pytest.mark.cluster


def cut_power(cluster):
    """Append a batch to each log of which only a few bytes reached the disk."""
    for node in cluster.nodes:
        cluster.kill(node)
    for node in cluster.nodes:
        log = max(cluster.var.node_directory(node).glob("*.log"))
        torn = struct.pack("<IHB", 0x12345678, 5000, 1) + b"half a record" + bytes(4987)
        log.write_bytes(log.read_bytes() + torn)


def check_gone(cluster, deleted):
    for document_id in deleted:
        for node in cluster.nodes:
            assert call("GET", f"{cluster.http_url(node)}/documents/{document_id}").status == 410


@pytest.mark.long
def test_power_loss_on_all_nodes_loses_no_document(make_cluster):
    """This also holds if an older version has mistaken the torn write for corruption.

    That version moved all databases aside, and no node was left to rebuild them from.
    """
    cluster = make_cluster()
    cluster.up()
    documents = create(cluster, "a1", 10) | create(cluster, "a2", 10)
    deleted = list(documents)[::5]
    for document_id in deleted:
        del documents[document_id]
        # Otherwise a node may still show a document whose deletion had only reached another one.
        url = f"{cluster.http_url('a3')}/documents/{document_id}?w=all"
        assert call("DELETE", url).status == 204

    cut_power(cluster)
    cluster.up()
    assert not list(cluster.var.root.glob("nodes/*/damaged-*"))
    check_readable(cluster, documents)
    check_gone(cluster, deleted)

    documents |= create(cluster, "a3", 10)
    cut_power(cluster)
    for node in cluster.nodes:  # what it did when LevelDB refused the log
        mark_corrupt(cluster.var.node_directory(node), "Corruption: checksum mismatch")
    refused = cluster.up(exit_code=1).stderr
    (typed,) = re.findall(r"`(stele recover[^`]*)`", refused)
    assert f"`{typed}`" in cluster.stele("doctor", exit_code=None).stdout
    cluster.stele(*shlex.split(typed)[1:2])
    cluster.wait_connected()
    check_readable(cluster, documents)
    check_gone(cluster, deleted)
    assert "recover" not in cluster.stele("doctor").stdout
