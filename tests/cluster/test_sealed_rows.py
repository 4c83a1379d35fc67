"""Real nodes keep every live key and destroy every dropped one, despite kills and lost key files.

The erasure deadline stays a day, so no rewrite of tables can hide a key that was not destroyed.
"""

import itertools
import re
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException

import pytest

from cluster.audit.search import audit
from cluster.secure.key_sources import find_node_keys
from scripts.stage.cluster import call, wait_until
from tests.cluster.documents import check_readable
from tests.support.clusters import QUICK

pytestmark = pytest.mark.cluster

SECRET = re.compile(rb"secret-\d{8}")
PAGE_BYTES = 4096


def opened_on(cluster, node):
    """Return the secrets that a node's keys open. None may be in plaintext."""
    directory = cluster.var.node_directory(node)
    result = audit(directory, SECRET.findall, 15, find_node_keys(directory).keys)
    assert result.not_checked == {}
    assert not [path for path, file in result.files.items() if file.plaintext]
    return {secret.decode() for file in result.files.values() for secret in file.sealed}


class Secrets:
    """Creates documents, and erases or takes two of three. Unacknowledged ones are in no set."""

    def __init__(self, cluster):
        self._cluster, self._numbers = cluster, itertools.count()
        self.live, self.erased, self.stopped = {}, set(), threading.Event()

    def run(self, node):
        url = f"{self._cluster.http_url(node)}/documents"
        while not self.stopped.is_set():
            number = next(self._numbers)
            try:
                self._send(url, number, f"secret-{number:08}")
            except OSError, HTTPException:
                self.stopped.wait(0.1)

    def _send(self, url, number, secret):
        headers = {"Idempotency-Key": f"key-{number}"} if number % 2 else {}
        body = {"content": secret, "subjects": [f"user:{number % 7}"]}
        created = call("POST", f"{url}?w=quorum", body, headers)
        if created.status != 201:
            return
        document = f"{url}/{created.json['id']}"
        if number % 3 == 0:
            self.live[created.json["id"]] = secret
            return
        request = (
            ("POST", f"{document}/take")
            if number % 3 == 1
            else ("DELETE", f"{document}?erase=true")
        )
        if call(*request).status < 300:
            self.erased.add(secret)

    def wait_for_more(self):
        count = len(self.erased)
        wait_until(lambda: len(self.erased) > count + 30)


@pytest.mark.parametrize(
    ("fsync", "has_core"),
    [
        ("always", True),
        pytest.param("always", False, marks=pytest.mark.long),
        pytest.param("interval", True, marks=pytest.mark.long),
        pytest.param("os", False, marks=pytest.mark.long),
    ],
)
def test_after_kills_under_load_every_live_document_opens_and_no_erased_one(
    make_cluster, request, fsync, has_core
):
    if not has_core:
        request.getfixturevalue("core_hider")
    cluster = make_cluster(config=QUICK.replace('"os"', f'"{fsync}"'))
    cluster.up()
    secrets = Secrets(cluster)
    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(secrets.run, node) for node in cluster.nodes]
        try:
            for victims in (["a1"], ["a2"], cluster.nodes):
                secrets.wait_for_more()
                cluster.kill(*victims)
                acknowledged = {*secrets.live.copy().values()}
                assert acknowledged <= set().union(*(opened_on(cluster, n) for n in cluster.nodes))
                cluster.start(*victims)
            secrets.wait_for_more()
        finally:
            secrets.stopped.set()
        for client in clients:
            client.result()
    cluster.wait_converged()
    for node in cluster.nodes:
        wait_until(lambda node=node: not opened_on(cluster, node) & secrets.erased)
        assert opened_on(cluster, node) >= {*secrets.live.values()}
    check_readable(cluster, secrets.live)


def remove(*names):
    def damage(_, directory):
        for name in names:
            (directory / name).unlink()

    return damage


def copy_files(source, target, *, keys):
    """Replace a directory's key files, or else all its other files, by those of another."""

    def selected(directory):
        return [p for p in directory.iterdir() if p.is_file() and p.match("KEYS.*") == keys]

    for path in selected(target):
        path.unlink()
    for path in selected(source):
        shutil.copy(path, target)


def overwrite_first_page(*names):
    def damage(_, directory):
        for name in names:
            with (directory / name).open("r+b") as file:
                file.write(b"?" * PAGE_BYTES)

    return damage


def copy_from(node, *, keys):
    return lambda earlier, directory: copy_files(earlier / node, directory, keys=keys)


#: Each damage gets a directory with earlier copies of the nodes' files, and the directory of a3.
#: It is followed by the finding that doctor must report, and a part of its text.
DAMAGES = {
    "missing": (remove("KEYS.0", "KEYS.1"), "keys-unusable", "key files are missing"),
    "foreign": (copy_from("a2", keys=True), "keys-unusable", "belong to another database"),
    "older": (copy_from("a3", keys=True), "keys-unusable", "older than its tables"),
    "newer": (copy_from("a3", keys=False), "keys-unusable", "newer than its tables"),
    "one copy is missing": (remove("KEYS.0"), "keys-repaired", "from the other copy"),
    "one copy is corrupt": (overwrite_first_page("KEYS.1"), "keys-repaired", "repaired 1 page"),
    "both copies of a page": (overwrite_first_page("KEYS.0", "KEYS.1"), "keys-lost", "is missing"),
}


@pytest.mark.parametrize(
    "name",
    [name if name == "older" else pytest.param(name, marks=pytest.mark.long) for name in DAMAGES],
)
def test_a_node_with_damaged_key_files_is_repaired_and_doctor_names_the_cause(
    make_cluster, tmp_path, name
):
    damage, code, cause = DAMAGES[name]
    cluster = make_cluster(config=f"{QUICK}[antientropy]\ninterval_s = 2\n")
    cluster.up()
    directory, url = cluster.var.node_directory("a3"), f"{cluster.http_url('a1')}/documents"

    def create_many(first):
        """Create more documents than a page has keys."""
        secrets = [f"secret-{number:08}" for number in range(first, first + 300)]
        body = {"operations": [{"op": "create", "content": secret} for secret in secrets]}
        results = call("POST", f"{url}/_bulk?consistency=all", body).json["results"]
        return {result["id"]: secret for result, secret in zip(results, secrets, strict=True)}

    documents = create_many(0)
    cluster.stop("a3")
    shutil.copytree(directory, tmp_path / "old" / "a3")
    cluster.restore_all_nodes()
    erased_id = next(iter(documents))
    del documents[erased_id]
    assert call("DELETE", f"{url}/{erased_id}?erase=true&w=all").status == 204
    documents |= create_many(300)
    shutil.copytree(cluster.var.node_directory("a2"), tmp_path / "old" / "a2")
    cluster.stop("a3")
    damage(tmp_path / "old", directory)
    cluster.restore_all_nodes()

    check_readable(cluster, dict(itertools.islice(documents.items(), 0, None, 20)))
    wait_until(lambda: f'"{code}"' in cluster.stele("doctor", "-o", "json", exit_code=None).stdout)
    assert cause in cluster.stele("doctor", exit_code=None).stdout
    assert bool(cluster.events("a3", "database.replaced")) == (code == "keys-unusable")
    for aside in directory.glob("damaged-*"):
        shutil.rmtree(aside)
    wait_until(lambda: opened_on(cluster, "a3") == {*documents.values()})
    wait_until(lambda: (directory / "KEYS.0").read_bytes() == (directory / "KEYS.1").read_bytes())
    gets = {"operations": [{"op": "get", "id": document_id} for document_id in documents]}
    results = call("POST", f"{cluster.http_url('a3')}/documents/_bulk", gets).json["results"]
    assert [result["document"]["content"] for result in results] == [*documents.values()]
