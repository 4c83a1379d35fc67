"""Opens a large cluster of an older release, and kills its nodes while they convert their files.

Nodes of format 6 seal their rows. Those of format 7 wrap their key files, and rotate their keys.

Most documents are *cold*: the old release stores them, and the workload never touches them. Each
belongs to a person, and people are looked up and erased at every step.

Each node is killed as it starts to wrap its key files, and twice during a rotation. With the node
keys, every live document must then open, and no erased one; without them, nothing.
"""

import json
import os
import re
import time
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from cluster.audit.search import audit
from cluster.secure.key_sources import find_node_keys
from docservice.http.wire.bodies import BULK_OPERATIONS_MAX
from kvnode.storage.database import open_database
from kvnode.storage.keys import SUBJECT_INDEX_PREFIX
from kvnode.storage.sealing.values import SEALED_PREFIXES, has_content, is_sealed
from kvnode.topology.formats import SEALING_FORMAT
from scripts.stage.checker import erased_marks
from scripts.stage.cluster import LocalCluster, call, redis_config
from scripts.stage.expect import expect
from scripts.stage.load import running_load
from scripts.stage.mixed import TIMEOUT_S, MixedCluster
from scripts.stage.play import LoadMonitor
from scripts.stage.releases import Release, install_release
from scripts.stage.report import say
from scripts.stage.workload.history import MARK_BYTES, MARK_PATTERN
from scripts.upgrade import wrapping

_NEW: Final = os.environ
_DOCUMENTS_PER_PERSON: Final = 10
_KEYED_EVERY: Final = 25
#: Cold contents start like the workload's, but have a letter that is no hexadecimal digit.
_COLD_PREFIX: Final = "MARKx"
_ANY_MARK: Final = re.compile(MARK_PATTERN + rb"|MARKx\d{12}")
_LOOKUPS: Final = 20
_KILLS_MAX: Final = 6
_PAUSE_S: Final = 1.0
_POLL_S: Final = 2.0
#: A slower sealing counts as stuck.
_DOCUMENTS_PER_S_MIN: Final = 250
#: The erasure deadline stays a day, so that no regular pass does the work of the sealing.
_CONFIG: Final = "[storage]\nballast_bytes = 0\n[http]\nrequest_timeout_ms = 30000\n"


def _mark(number: int) -> str:
    return f"{_COLD_PREFIX}{number:012}"


def _content(number: int) -> str:
    return f"{_mark(number)} {'cold content ' * 8}"


def _post(cluster: LocalCluster, node: str, path: str, body: object) -> dict[str, Any]:
    response = call("POST", cluster.http_url(node) + path, body)
    expect(response.status < 300, f"POST {path} succeeds, not {response}")
    return response.json


class _People:
    """The cold documents. A person's documents are numbered far apart, so they share no request."""

    def __init__(self, document_count: int) -> None:
        self._count = max(document_count // _DOCUMENTS_PER_PERSON, 2 * _LOOKUPS)
        self.numbers = range(self._count * _DOCUMENTS_PER_PERSON)
        #: The ids of the erasures so far. They cover the first people.
        self._erasures: list[str] = []

    def live(self) -> list[int]:
        return [number for number in self.numbers if number % self._count >= len(self._erasures)]

    def store(self, cluster: LocalCluster) -> None:
        def send(node: str, first: int) -> None:
            creates = [
                {"op": "create", "content": _content(n), "subjects": [f"user:{n % self._count}"]}
                | ({} if n % _KEYED_EVERY else {"idempotency_key": f"cold-{n}"})
                for n in self.numbers[first : first + BULK_OPERATIONS_MAX]
            ]
            body = {"operations": creates}
            results = _post(cluster, node, "/documents/_bulk?consistency=all", body)["results"]
            failed = [result for result in results if result["status"] != 201]
            expect(not failed, f"all creates succeed, not {failed[:1]}")

        with ThreadPoolExecutor(len(cluster.nodes)) as pool:
            list(pool.map(send, cycle(cluster.nodes), self.numbers[::BULK_OPERATIONS_MAX]))
        say(f"stored {len(self.numbers):,} documents of {self._count:,} people")

    def look_up(self, cluster: LocalCluster) -> None:
        """Check the documents of all erased people, and of some others."""
        erased = len(self._erasures)
        people = [*range(erased), *range(erased, self._count, self._count // _LOOKUPS)]
        for node, person in zip(cycle(cluster.nodes), people):
            page = _post(cluster, node, "/subjects/documents", {"subject": f"user:{person}"})
            found = sorted(document["content"] for document in page["documents"])
            numbers = self.numbers[person :: self._count] if person >= erased else ()
            expect(found == [*map(_content, numbers)], f"{node} finds user:{person}, not {page}")

    def erase_next(self, cluster: LocalCluster) -> None:
        person = len(self._erasures)
        node = cluster.nodes[person % len(cluster.nodes)]
        erasure = _post(cluster, node, "/subjects/erase", {"subject": f"user:{person}"})
        is_right = erasure["documents"] == _DOCUMENTS_PER_PERSON
        expect(is_right, f"all documents of user:{person} are erased, not {erasure}")
        self._erasures.append(erasure["id"])
        self.look_up(cluster)

    def are_erasures_complete(self, cluster: LocalCluster) -> bool:
        url = f"{cluster.http_url('a1')}/subjects/erasures"
        return all(call("GET", f"{url}/{name}").json.get("complete") for name in self._erasures)


def check_sealing(
    founder: Release, document_count: int, directory: Path, builds: Path, _regions: int
) -> bool:
    """Return True if no retryable request and no check failed. The cluster has one region."""
    first = install_release(founder, builds)
    people = _People(document_count)
    timeout_s = TIMEOUT_S + document_count / _DOCUMENTS_PER_S_MIN
    old_backup, new_backup = directory / "old-backup", directory / "new-backup"
    with closing(MixedCluster(directory, regions=1, config=redis_config(3) + _CONFIG)) as cluster:
        cluster.create(first, secure=False)
        people.store(cluster)
        cluster.show_with(first, "backup", str(old_backup))
        erase = partial(people.erase_next, cluster)
        steps: dict[str, Callable[[], object]]
        cluster.stop(*cluster.nodes)
        if founder.format < SEALING_FORMAT:
            expect(all(_has_plaintext(cluster, n) for n in cluster.nodes), "plaintext is found")
            cluster.start_all(_NEW)
            steps = {
                "sealing and kills": partial(_kill_while_sealing, cluster, people, timeout_s),
                "the last rewrite": partial(_wait_for_rewrite, cluster, people, timeout_s),
            }
        else:
            wrapping.start_and_kill(cluster)
            steps = {"rotations and kills": partial(wrapping.rotate_and_kill, cluster, erase)}
        target = replace(cluster.target(), consistency="quorum", pause_s=_PAUSE_S)
        with running_load(target) as load:
            monitor = LoadMonitor({"clients": load})
            for name, action in steps.items():
                monitor.run_step(name, action)
                erase()
            say("the files are audited after the workload's checks, once the nodes have stopped")
            passed = monitor.end(partial(cluster.wait_converged, TIMEOUT_S))
        _wait(partial(people.are_erasures_complete, cluster), TIMEOUT_S, "the erasures complete")
        cluster.show("backup", str(new_backup))
        cluster.stop(*cluster.nodes)
        erased = {mark.encode() for mark in erased_marks(load.history, target)}
        for node in cluster.nodes:
            _check_files(cluster.var.node_directory(node), people.live(), erased)
        _check_without_keys(cluster.var.node_directory(cluster.nodes[0]))
        _check_restore(cluster, old_backup, _People(document_count))
        _check_restore(cluster, new_backup, people)
    return passed and not monitor.failures


def _kill_while_sealing(cluster: MixedCluster, people: _People, timeout_s: float) -> None:
    def has_sealed(node: str) -> bool:
        return bool(cluster.events(node, "sealing.completed"))

    def kill(node: str, when: str) -> None:
        cluster.kill(node)
        say(f"killed {node} {when}")
        cluster.spawn(node, _NEW)
        cluster.wait_settled(TIMEOUT_S)
        people.erase_next(cluster)

    for node in islice(cycle(cluster.nodes), _KILLS_MAX):
        if not has_sealed(node):
            kill(node, "while it sealed its rows")
    deadline_s, sealing = time.monotonic() + timeout_s, set(cluster.nodes)
    while sealing:
        expect(time.monotonic() < deadline_s, f"{sorted(sealing)} seal all rows")
        people.look_up(cluster)
        for node in [*filter(has_sealed, sealing)]:
            sealing.remove(node)
            is_rewriting = _has_plaintext(cluster, node)
            kill(node, f"{'while' if is_rewriting else 'after'} it rewrote its tables")
        time.sleep(_POLL_S)


def _wait_for_rewrite(cluster: LocalCluster, people: _People, timeout_s: float) -> None:
    _wait(partial(people.are_erasures_complete, cluster), timeout_s, "the erasures complete")
    for node in cluster.nodes:
        expect(not _has_plaintext(cluster, node), f"{node} has rewritten all its tables")


def _wait(condition: Callable[[], bool], timeout_s: float, what: str) -> None:
    deadline_s = time.monotonic() + timeout_s
    while not condition():
        expect(time.monotonic() < deadline_s, what)
        time.sleep(_POLL_S)


def _has_plaintext(cluster: LocalCluster, node: str) -> bool:
    """Search the raw bytes of a running node's files, which is much quicker than an audit."""
    while True:
        try:
            paths = [*cluster.var.node_directory(node).iterdir()]
            return any(_ANY_MARK.search(path.read_bytes()) for path in paths)
        except FileNotFoundError:
            # A compaction has moved the file's rows.
            continue


def _check_files(directory: Path, live: Iterable[int], erased: Collection[bytes]) -> None:
    """Check that a stopped node has exactly the live documents, and has them only sealed."""
    node, node_keys = directory.name, find_node_keys(directory).keys
    result = audit(directory, _ANY_MARK.findall, MARK_BYTES, node_keys)
    expect(not result.not_checked, f"all files are searched, not {result.not_checked}")
    plain = [path.name for path, file in result.files.items() if file.plaintext]
    expect(not plain, f"{node} has no plaintext, but it has in {plain}")
    opened = {mark for file in result.files.values() for mark in file.sealed}
    cold = {mark.decode() for mark in opened if mark.startswith(_COLD_PREFIX.encode())}
    wanted = {*map(_mark, live)}
    expect(not wanted - cold, f"{node} has all documents, but {len(wanted - cold):,} do not open")
    left = len(cold - wanted) + len(opened.intersection(erased))
    expect(erased and not left, f"no erased document opens on {node}, but {left:,} do")
    with closing(open_database(directory)) as database:
        rows, unsealed = database.raw_iterator(verify_checksums=True), set()
        with closing(rows):
            rows.seek(b"")
            while rows.valid():
                key, value = rows.item()
                must_be_sealed = key[0] in SEALED_PREFIXES and has_content(key, value)
                if key.startswith(SUBJECT_INDEX_PREFIX) or (
                    must_be_sealed and not is_sealed(key, value)
                ):
                    unsealed.add(key[:1])
                rows.next()
    expect(not unsealed, f"{node} has no unsealed rows, but it has some under {unsealed}")
    say(f"{node}: no plaintext; all {len(cold):,} cold documents open, and no erased one")


def _check_without_keys(directory: Path) -> None:
    result = audit(directory, _ANY_MARK.findall, MARK_BYTES, ())
    opened = sum(file.opened_count for file in result.files.values())
    expect(not opened, f"no row opens without the node keys, but {opened:,} do")
    expect(result.missing_node_keys, "an audit without the node keys reports that it lacks them")


def _check_restore(source: LocalCluster, backup: Path, people: _People) -> None:
    directory = backup.with_name(f"restored-{backup.name}")
    directory.mkdir()
    export = directory / "export.jsonl"
    with closing(LocalCluster(directory, nodes=1, config=_CONFIG)) as cluster:
        cluster.stele("up", *cluster.up_options, "--like", str(source.var.root))
        cluster.show("restore", str(backup))
        people.look_up(cluster)
        cluster.show("export", str(export))
    with export.open("rb") as lines:
        found = [json.loads(line)["content"] for line in lines if _COLD_PREFIX.encode() in line]
    expect(sorted(found) == [*map(_content, people.live())], f"{backup.name} has every document")
    say(f"restored {backup.name}: all {len(found):,} cold documents are intact")
