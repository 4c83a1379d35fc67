"""Examines the files of the nodes and the backup, without any help from the running cluster."""

import hashlib
import json
import pickle
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from compression import zstd
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from cluster.audit.sealed import Decrypter, Keys
from cluster.secure.key_sources import find_node_keys
from kvnode.config.secret import read_secret
from kvnode.model.attributes import StoredAttributes, encode_attributes
from kvnode.model.codec import decode
from kvnode.model.record import FINGERPRINT_BYTES
from kvnode.model.subjects import SubjectHasher
from kvnode.storage.database import open_database
from kvnode.storage.keys import RECORD_PREFIX, document_id_of
from scripts.erasure.population import TENANTS, Document, Person, Population
from scripts.erasure.traces import TraceIndex
from scripts.mutants.forks import run_in_forks
from scripts.stage.backups import decrypt_backup_file
from scripts.stage.cluster import ClusterError, LocalCluster

_BACKUP: Final = "the backup"
#: A replica stores these traces of a document. The others would reveal a leak, such as in a log.
_STORED: Final = frozenset({"content", "key", "SHA-256", "fingerprint", "subject's hash"})
_EXAMPLES_MAX: Final = 3
_TAG_BYTES: Final = 16


class _Trace(NamedTuple):
    kind: str
    value: bytes


class _BackupLine(msgspec.Struct, gc=False):
    id: str
    content: str | None = None
    deleted_at_ms: int | None = None


class Audit:
    """Checks the files of a secure cluster against what its population should have left there.

    Each check returns its problems.
    """

    def __init__(self, cluster: LocalCluster, backup: Path, population: Population) -> None:
        self._cluster, self._backup, self._population = cluster, backup, population
        settings = cluster.var.settings()
        secret = read_secret(cluster.var.secret_file)
        self._places = {node: cluster.var.node_directory(node) for node in cluster.nodes}
        self._places[_BACKUP] = backup
        #: The groups of places that together have all documents.
        self._groups = {f"region {name}": nodes for name, nodes in cluster.regions.items()}
        self._groups[_BACKUP] = [_BACKUP]
        self._copies = settings.replication.copies
        self._hashers = {
            tenant: SubjectHasher(secret, bytes.fromhex(settings.cluster_id), tenant)
            for tenant in TENANTS
        }

    def search(self, control: Collection[Document]) -> list[str]:
        """Search all files once, for every erased document and for a positive control.

        Every stored trace of the control's documents must be found in each region and the backup.
        """
        population, cluster = self._population, self._cluster
        people = {document.person for document in population.erased}
        forgotten = people - {document.person for document in population.live()}
        forbidden = self._traces(population.erased, forgotten)
        # No file may contain a subject's string, even before its erasure.
        forbidden += {_Trace("subject", person.subject.encode()) for person in people}
        required = self._stored_traces(control)
        traces = [*forbidden, *required]
        places = self._places | {"the logs": cluster.var.log_file(cluster.nodes[0]).parent}
        found = _in_parallel(places, TraceIndex(trace.value for trace in traces).search)
        problems = []
        for place, files in found.items():
            if left := {at: file for at, file in files.items() if at < len(forbidden)}:
                kinds = Counter(traces[at].kind for at in left)
                examples = ", ".join(sorted(set(left.values()))[:_EXAMPLES_MAX])
                problems.append(f"{place} still has {_count(kinds)}, for example in {examples}")
        for name, group in self._groups.items():
            seen = {at for place in group for at in found[place]}
            missing = Counter(
                trace.kind
                for at, trace in enumerate(required, len(forbidden))
                # A backup stores no checksum that follows from the content.
                if at not in seen and (name, trace.kind) != (_BACKUP, "SHA-256")
            )
            problems += _control_problems(name, missing)
        return problems

    def search_holder(self, node: str, pending: Collection[Document]) -> list[str]:
        """Check that the search finds the documents that a node holds for other nodes."""
        traces = self._stored_traces(pending)
        found = TraceIndex(trace.value for trace in traces).search(self._places[node])
        missing = Counter(trace.kind for at, trace in enumerate(traces) if at not in found)
        return _control_problems(node, missing)

    def compare_documents(self) -> list[str]:
        """Check that exactly the documents that were not erased are live, on every replica.

        The nodes must be stopped. The backup must have each of those documents too.
        """
        live = {document.content for document in self._population.live()}
        contents = _in_parallel(
            self._places,
            lambda path: _contents_in_backup(path) if path == self._backup else _contents_in(path),
        )
        problems = []
        for name, group in self._groups.items():
            counts, copies = Counter[str](), 1 if name == _BACKUP else self._copies
            for place in group:
                counts.update(contents.pop(place))
            if wrong := sum(counts[content] != copies for content in live):
                problems.append(f"{wrong:,} documents do not have {copies} live copies in {name}")
            if unexpected := len(counts.keys() - live):
                problems.append(f"{name} has {unexpected:,} erased or unknown documents")
        return problems

    def _stored_traces(self, documents: Collection[Document]) -> list[_Trace]:
        traces = self._traces(documents, {document.person for document in documents})
        return [trace for trace in traces if trace.kind in _STORED]

    def _traces(self, documents: Collection[Document], people: set[Person]) -> list[_Trace]:
        traces = [trace for document in documents for trace in self._traces_of(document)]
        for hashed in map(self._hash, people):
            traces += _with_hex("subject's hash", hashed)
        return traces

    def _traces_of(self, document: Document) -> Iterator[_Trace]:
        checksum = hashlib.sha256(content := document.content.encode()).digest()
        # kvnode/storage/FORMAT.md defines the fingerprint.
        attributes = StoredAttributes(key=document.key, subjects=(self._hash(document.person),))
        covered = checksum + bytes(8) + encode_attributes(attributes)
        fingerprint = hashlib.blake2b(covered, digest_size=FINGERPRINT_BYTES).digest()
        yield _Trace("content", content)
        yield from (*_with_hex("SHA-256", checksum), *_with_hex("fingerprint", fingerprint))
        if document.key:
            yield _Trace("key", document.key.encode())

    def _hash(self, person: Person) -> bytes:
        return self._hashers[person.tenant].hash(person.subject)


def _with_hex(kind: str, value: bytes) -> tuple[_Trace, _Trace]:
    return _Trace(kind, value), _Trace(f"{kind} in hex", value.hex().encode())


def _count(kinds: Counter[str]) -> str:
    return ", ".join(f"{count:,} x {kind}" for kind, count in kinds.items())


def _control_problems(place: str, missing: Counter[str]) -> list[str]:
    problem = f"the positive control fails: in {place}, the search misses {_count(missing)}"
    return [problem] if missing else []


def _in_parallel[T](places: Mapping[str, Path], examine: Callable[[Path], T]) -> dict[str, T]:
    results: dict[str, T] = {}
    for place, result in run_in_forks(places, lambda name: pickle.dumps(examine(places[name]))):
        if result is None:
            raise ClusterError(f"the process that examined {place} was killed")
        results[place] = pickle.loads(result)  # noqa: S301 (from a child of this process)
    return results


def _contents_in(directory: Path) -> list[str]:
    """Return the content of each live record in a stopped node's database."""
    with (
        closing(open_database(directory)) as database,
        closing(database.raw_iterator(verify_checksums=True)) as rows,
        (directory / "KEYS.0").open("rb") as file,
    ):
        keys = Keys(find_node_keys(directory).keys)
        keys.add(file)

        def opened(value: bytes) -> bytes:
            return b"".join(Decrypter(keys).decrypt([value]))[:-_TAG_BYTES] or value

        contents = []
        rows.seek(RECORD_PREFIX)
        while rows.valid() and (row := rows.item())[0].startswith(RECORD_PREFIX):
            record = decode(document_id_of(row[0]), opened(row[1]))
            if record.create is not None and record.tombstone is None:
                contents.append(record.create.content.decode())
            rows.next()
        return contents


def _contents_in_backup(target: Path) -> list[str]:
    """Return the content of each live document, as cluster/backup/FORMAT.md describes it."""
    newest: dict[str, str | None] = {}
    decode_lines = msgspec.json.Decoder(_BackupLine).decode_lines
    for layer in json.loads((target / "manifest.json").read_bytes())["layers"]:
        for part in layer["parts"]:
            compressed = decrypt_backup_file(target / part["data"]["name"], target)
            for line in decode_lines(zstd.decompress(compressed)):
                newest[line.id] = line.content if line.deleted_at_ms is None else None
    return [content for content in newest.values() if content is not None]
