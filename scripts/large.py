"""Sends documents of 1,000,000 random bytes through every path that copies records.

After each step, the script compares checksums, and checks that the replicas have the documents on
their own disks. Run it with ``make faults NAME=large``.
"""

import argparse
import base64
import hashlib
import random
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from kvnode.model.record import CONTENT_BYTES_MAX
from scripts.stage.cluster import LocalCluster, call, wait_until
from scripts.stage.expect import expect
from scripts.stage.report import say

_CONFIG: Final = f"""
[documents]
content_bytes_max = {CONTENT_BYTES_MAX}
[replication]
partitions = 16
[hints]
target_bytes_max = {{hint_bytes}}
[antientropy]
rate_bytes_per_s = 67108864
"""
_CLIENTS: Final = 4
_TIMEOUT_S: Final = 180.0


def _checksum(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def _create(cluster: LocalCluster, numbers: range) -> dict[str, str]:
    """Create documents, half of them with a TTL. Returns their checksums by id."""

    def create(number: int) -> tuple[str, str]:
        content = random.Random(number).randbytes(CONTENT_BYTES_MAX)
        body: dict[str, object] = {"content": base64.b64encode(content).decode()}
        body |= {"encoding": "base64", **({"ttl_seconds": 86_400} if number % 2 else {})}
        response = call("POST", f"{cluster.http_url('a1')}/documents?w=quorum", body)
        expect(response.status == 201, f"a create succeeds: {response.body[:300]!r}")
        return response.json["id"], _checksum(content)

    with ThreadPoolExecutor(_CLIENTS) as pool:
        return dict(pool.map(create, numbers))


def _verify_through(cluster: LocalCluster, node: str, expected: Mapping[str, str]) -> None:
    """Read every document through a node."""
    for document, wanted in expected.items():
        response = call("GET", f"{cluster.http_url(node)}/documents/{document}")
        expect(response.status == 200, f"{node} returns {document}: {response.body[:300]!r}")
        found = _checksum(base64.b64decode(response.json["content"]))
        expect(found == wanted, f"{document} has the right content on {node}")


def _wait_for_copies(cluster: LocalCluster, nodes: Sequence[str], copies: int) -> None:
    """Wait until these nodes store ``copies`` live documents in total."""

    def stored_count() -> int:
        return sum(cluster.status(node)["documents_estimate"] for node in nodes)

    wait_until(lambda: stored_count() == copies, _TIMEOUT_S)


def _replicate(cluster: LocalCluster, count: int) -> dict[str, str]:
    """Exercise hints, repair, a second region, a rebuild, a layout change and a bulk delete."""
    cluster.stele("stop", "a3")
    expected = _create(cluster, range(count))
    hinted = cluster.status("a1")["hints"]["a3"]["count"]
    expect(0 < hinted < count, f"both hints and repair have work to do, with {hinted} hints")
    # Unlike `stele start`, this waits for as long as a busy machine needs.
    cluster.stele("up")
    _wait_for_copies(cluster, ("a3",), count)
    cluster.wait_settled(_TIMEOUT_S)
    _verify_through(cluster, "a3", expected)
    say(f"hints ({hinted} documents) and repair ({count - hinted}): ok")

    _wait_for_copies(cluster, cluster.regions["b"], 3 * count)
    _verify_through(cluster, "b2", expected)
    say("second region: ok")

    cluster.stele("stop", "a2")
    cluster.stele("replace", "a2")
    cluster.wait_settled(_TIMEOUT_S)
    _wait_for_copies(cluster, ("a2",), count)
    _verify_through(cluster, "a2", expected)
    say("rebuild: ok")

    cluster.stele("layout", "stage", "--add", "a4")
    cluster.stele("layout", "commit")
    _wait_for_copies(cluster, ("a1", "a2", "a3", "a4"), 3 * count)
    moved = cluster.status("a4")["documents_estimate"]
    expect(moved, "the new node gets documents")
    _verify_through(cluster, "a4", expected)
    say(f"layout change ({moved} documents moved): ok")

    to_delete = [*expected][: count // 2]
    body = {"operations": [{"op": "delete", "id": document} for document in to_delete]}
    results = call("POST", f"{cluster.http_url('b1')}/documents/_bulk?w=all", body).json["results"]
    expect(all(result["status"] < 300 for result in results), f"the bulk delete works: {results}")
    _wait_for_copies(cluster, (*cluster.nodes, "a4"), 6 * (count - len(to_delete)))
    say(f"bulk delete of {len(to_delete)}: ok")
    return {document: digest for document, digest in expected.items() if document not in to_delete}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--documents", type=int, default=64, help="Number of documents.")
    arguments = parser.parse_args()
    config = _CONFIG.format(hint_bytes=arguments.documents * CONTENT_BYTES_MAX // 2)
    with TemporaryDirectory(prefix="stele-large-") as name:
        directory = Path(name)
        backup, exported = str(directory / "backup"), str(directory / "export.jsonl")
        with closing(LocalCluster(directory, regions=2, config=config)) as first:
            first.up()
            expected = _replicate(first, arguments.documents)
            first.stele("backup", backup)
            first.stele("export", exported, "--with-ids")
        for label, command in {
            "backup and restore": ("restore", backup),
            "export and load": ("load", exported, "--with-ids"),
        }.items():
            (other_directory := directory / command[0]).mkdir()
            with closing(LocalCluster(other_directory, config=config)) as other:
                other.stele("up", *other.up_options, "--like", str(first.var.root))
                other.stele(*command)
                _verify_through(other, "a2", expected)
                say(f"{label}: ok")
    return 0


if __name__ == "__main__":
    sys.exit(main())
