"""Erases a subject, a list of ids and a tenant from a large cluster, under faults.

The cluster is secure, and has two regions of three nodes. Each region keeps two copies, so that a
node can hold a document that it does not own, as a hint and in its outbox.

The run first measures what an erasure costs. Each of the three erasures then starts while one node
is down and region b is frozen, and another node is killed during it. Once all nodes are back, the
receipt is replayed until it is complete, and all files are searched. A failed check does not stop
the run.

Each search has a positive control: it must find the documents of the next erasure in both regions
and in the backup. At the end, every other document must be live on all its replicas and in the
backup. Two million documents need about 5 GB of disk space.
"""

import json
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from random import Random
from typing import Annotated, Any, Final, NamedTuple

import typer

from scripts.command import run
from scripts.erasure.audit import Audit
from scripts.erasure.population import (
    DOCUMENTS_PER_PERSON,
    TENANTS,
    Application,
    Document,
    Person,
    Population,
)
from scripts.stage.cluster import ClusterError, wait_until
from scripts.stage.mixed import MixedCluster
from scripts.stage.report import print_raw, say

#: SIGKILL loses no write that the kernel has, so the run does not need fsync.
_CONFIG: Final = """\
[replication]
copies = 2
[storage]
ballast_bytes = 0
fsync = "os"
[http]
request_timeout_ms = 60000
"""
_SHOP, _BANK, _LEAVER = TENANTS
#: The node that holds the pending writes, the node that is killed, and the node that is down.
_HOLDER, _KILLED, _DOWN = "a1", "a2", "a3"
#: The documents are loaded in this many parts. The first figure is measured after one part.
_PARTS: Final = 10
_PEOPLE_TIMED: Final = 5
_LIST_SIZE_MAX: Final = 10_000
_PENDING_DOCUMENTS: Final = 30
#: This timeout is generous: only a failing run reaches it.
_TIMEOUT_S: Final = 3600.0
_REQUEST_EVENT: Final = re.compile(rb'"erasure\.(requested|ordered)"')


class _Round(NamedTuple):
    """One of the three erasures."""

    name: str
    documents: list[Document]
    #: The person whose documents are pending when the erasure starts.
    person: Person
    #: The arguments of ``stele erase``. Without any, it gets the documents' ids in a file.
    arguments: Sequence[str] = ()


class _Run:
    def __init__(self, cluster: MixedCluster, document_count: int) -> None:
        self._cluster, self._document_count = cluster, document_count
        self._backup = cluster.directory / "backup"
        self._population, self._application = Population(), Application(cluster)
        self._audit = Audit(cluster, self._backup, self._population)
        self._list_size = min(_LIST_SIZE_MAX, document_count // 20)
        self._chance = Random(0)
        self.problems: list[str] = []
        self.figures: list[str] = []

    def run(self) -> None:
        for part in range(1, _PARTS + 1):
            self._load_part()
            if part in (1, _PARTS):
                with self._step("time the erasure of subjects"):
                    self._time_subject_erasures()
        with self._step("measure the bytes rewritten"):
            self._measure_rewrites()
        with self._step("back up"):
            self._stele("backup", str(self._backup))
        rounds = self._plan_rounds()
        with self._step("search for the positive control"):
            self._report(self._audit.search(rounds[0].documents))
        controls = [later.documents for later in rounds[1:]] + [self._sample(_BANK, 1000)]
        for erasure, control in zip(rounds, controls, strict=True):
            with self._step(f"erase {erasure.name} under faults"):
                self._erase_under_faults(erasure)
            with self._step(f"search for {len(self._population.erased):,} erased documents"):
                self._report(self._audit.search(control))
            with self._step("create a later document of the same subject and tenant"):
                self._create([self._population.add_document(erasure.person, has_key=True)])
        with self._step(f"compare the other {len(self._population.live()):,} documents"):
            self._settle()
            self._stele("backup", str(self._backup))
            self._cluster.stop(*self._cluster.nodes)
            self._report(self._audit.compare_documents())

    # Steps and commands -------------------------------------------------------------------------

    @contextmanager
    def _step(self, name: str) -> Iterator[None]:
        say(f"{name} ...")
        started_s, problem_count = time.monotonic(), len(self.problems)
        try:
            yield
        except (ClusterError, OSError, subprocess.TimeoutExpired) as error:
            self._report([f"{name}: {str(error).partition('--- ')[0]}"])
        verdict = "FAILED" if self.problems[problem_count:] else "done"
        say(f"{verdict} after {time.monotonic() - started_s:.1f} s")

    def _report(self, problems: Sequence[str]) -> None:
        for problem in problems:
            print_raw(f"WRONG: {problem}")
        self.problems += problems

    def _note(self, figure: str) -> None:
        say(figure)
        self.figures.append(figure)

    def _start_stele(self, *arguments: str, output: Path) -> subprocess.Popen[bytes]:
        with output.open("wb") as file:
            command = self._cluster.command(*arguments, "-o", "json")
            return subprocess.Popen(command, cwd=self._cluster.directory, stdout=file)

    def _stele(self, *arguments: str) -> dict[str, Any]:
        """Run a command that may take minutes, and return its output. Raises ClusterError."""
        output = self._cluster.directory / "output.json"
        if code := self._start_stele(*arguments, output=output).wait(_TIMEOUT_S):
            raise ClusterError(f"`stele {arguments[0]}` exited with {code}: {_summary(output)}")
        printed: dict[str, Any] = json.loads(output.read_bytes())
        return printed

    def _erase(self, *arguments: str) -> dict[str, Any]:
        """Run ``stele erase``, and return its receipt, which must be complete."""
        receipt = self._stele("erase", *arguments, "--timeout-s", str(_TIMEOUT_S))
        confirmed = {node["node"] for node in receipt["nodes"] if node["state"] == "confirmed"}
        if not receipt["complete"] or confirmed != set(self._cluster.nodes):
            raise ClusterError(f"the exit code is 0, but only {sorted(confirmed)} have confirmed")
        return receipt

    def _arguments_for(self, documents: Sequence[Document]) -> list[str]:
        file = self._cluster.directory / "ids.txt"
        file.write_text("".join(f"{document.id}\n" for document in documents), "ascii")
        return ["--ids-from", str(file), "--tenant", documents[0].person.tenant]

    # Documents ----------------------------------------------------------------------------------

    def _load_part(self) -> None:
        people = self._document_count // _PARTS // DOCUMENTS_PER_PERSON
        self._create(self._population.add_people(people))
        say(f"{len(self._population.documents):,} documents are stored")

    def _create(self, documents: list[Document]) -> None:
        self._application.create(documents, self._cluster.nodes, "all")

    def _settle(self) -> None:
        self._cluster.wait_settled(_TIMEOUT_S)
        self._cluster.wait_replicated(_TIMEOUT_S)

    def _sample(self, tenant: str, count: int) -> list[Document]:
        return self._chance.sample(self._population.live(tenant), count)

    def _intact_people(self, tenant: str, count: int) -> list[Person]:
        affected = {document.person for document in self._population.erased}
        people = [person for person in self._population.people if person.tenant == tenant]
        return self._chance.sample([person for person in people if person not in affected], count)

    # Figures ------------------------------------------------------------------------------------

    def _time_subject_erasures(self) -> None:
        """Erase subjects as an application does, and time until no node serves their documents."""
        self._settle()
        with ExitStack() as stack:
            connections = [
                stack.enter_context(closing(self._application.connection_to(node)))
                for node in self._cluster.nodes
            ]
            people = self._intact_people(_SHOP, _PEOPLE_TIMED)
            times_s = [self._time_subject_erasure(person, connections) for person in people]
        reported, verified = (
            ", ".join(f"{1000 * time_s:.0f}" for time_s in column)
            for column in zip(*times_s, strict=True)
        )
        self._note(
            f"with {len(self._population.documents):,} documents, a subject's "
            f"{DOCUMENTS_PER_PERSON} are unreadable after {reported} ms "
            f"(including a read from each node: {verified} ms)"
        )

    def _time_subject_erasure(
        self, person: Person, connections: Sequence[HTTPConnection]
    ) -> tuple[float, float]:
        """Return the seconds until the response, and until reads from all nodes confirm it."""
        application, documents = self._application, self._population.documents_of(person)

        def statuses() -> set[int]:
            return {code for node in connections for code in application.statuses(node, documents)}

        if statuses() != {200}:
            raise ClusterError("a document cannot be read before its erasure")
        self._population.erased.update(documents)
        body, started_s = {"subject": person.subject}, time.monotonic()
        erasure = application.post(connections[0], person.tenant, "/subjects/erase", body)
        responded_s = time.monotonic() - started_s
        if (found := statuses()) != {410} or not erasure["unreadable"]:
            raise ClusterError(f"after the response {erasure}, reads have the statuses {found}")
        return responded_s, time.monotonic() - started_s

    def _measure_rewrites(self) -> None:
        """Erase one document, and then many."""
        cluster, figures = self._cluster, []
        for count in (1, self._list_size):
            documents, started_s = self._sample(_BANK, count), time.monotonic()
            self._population.erased.update(documents)
            nodes = self._erase(*self._arguments_for(documents))["nodes"]
            rewritten_bytes = sum(node["rewritten_bytes"] for node in nodes)
            elapsed_s = time.monotonic() - started_s
            figures.append(
                f"erasing {count:,} rewrites {rewritten_bytes / 1e6:,.2f} MB in {elapsed_s:.1f} s"
            )
        tables = (cluster.var.node_directory(node).glob("*.ldb") for node in cluster.nodes)
        stored_bytes = sum(path.stat().st_size for paths in tables for path in paths)
        self._note(f"of {stored_bytes / 1e6:,.0f} MB on all nodes, {'; '.join(figures)}")

    # Erasures under faults ----------------------------------------------------------------------

    def _plan_rounds(self) -> list[_Round]:
        population = self._population
        subject, listed = self._intact_people(_SHOP, 2)
        # The list has all documents of one person, so that a subject must disappear with it.
        others = [
            document
            for document in population.live(_SHOP)
            if document.person not in (subject, listed)
        ]
        random_count = self._list_size - DOCUMENTS_PER_PERSON - _PENDING_DOCUMENTS
        return [
            _Round(
                "a subject",
                population.documents_of(subject),
                subject,
                ("--subject", subject.subject, "--tenant", _SHOP),
            ),
            _Round(
                f"a list of {self._list_size:,} ids",
                population.documents_of(listed) + self._chance.sample(others, random_count),
                listed,
            ),
            _Round(
                "a tenant",
                population.live(_LEAVER),
                self._intact_people(_LEAVER, 1)[0],
                ("--tenant", _LEAVER, "--all", "--yes"),
            ),
        ]

    def _erase_under_faults(self, erasure: _Round) -> None:
        cluster, receipt = self._cluster, self._cluster.directory / "receipt.json"
        with self._unavailable_nodes():
            documents = erasure.documents + self._create_pending(erasure.person)
            self._population.erased.update(documents)
            arguments = erasure.arguments or self._arguments_for(documents)
            requested_count = self._requested_count()
            with self._start_stele("erase", *arguments, output=receipt) as command:
                wait_until(
                    lambda: command.poll() is not None or self._requested_count() > requested_count,
                    _TIMEOUT_S,
                )
                cluster.kill(_KILLED)
                cluster.spawn(_KILLED, {})
                say(f"{_KILLED} was killed with SIGKILL during the erasure, and restarts")
                command.wait(_TIMEOUT_S)
            say(f"exit code {command.returncode}: {_summary(receipt)}")
            if command.returncode != 1 or json.loads(receipt.read_bytes())["complete"]:
                self._report([f"the erasure of {erasure.name} succeeded without all nodes"])
        # A document stays "not found" if all its replicas were unreachable in the first run.
        options = ["--backup", str(self._backup), *["--missing-ok"] * (not erasure.arguments)]
        replayed = self._erase("--receipt", str(receipt), *options)
        targets = (*replayed["documents"], *replayed["subjects"], *replayed["tenants"])
        results = Counter(target["result"] for target in targets)
        rewritten_bytes = sum(node["rewritten_bytes"] for node in replayed["nodes"])
        say(f"complete after another {rewritten_bytes / 1e6:,.2f} MB of rewrites: {dict(results)}")

    def _requested_count(self) -> int:
        logs = (self._cluster.var.log_file(node).read_bytes() for node in (_HOLDER, _KILLED))
        return sum(len(_REQUEST_EVENT.findall(log)) for log in logs)

    @contextmanager
    def _unavailable_nodes(self) -> Iterator[None]:
        """Keep one node down and region b frozen for the duration of a ``with`` block."""
        cluster, frozen = self._cluster, self._cluster.regions["b"]
        cluster.kill(_DOWN)
        try:
            for node in frozen:
                cluster.send_signal(node, signal.SIGSTOP)
            wait_until(lambda: {_DOWN, *frozen} <= cluster.status(_HOLDER)["apart"].keys())
            yield
        finally:
            for node in frozen:
                cluster.send_signal(node, signal.SIGCONT)
            cluster.spawn(_DOWN, {})
            cluster.wait_connected(_TIMEOUT_S)

    def _create_pending(self, person: Person) -> list[Document]:
        """Create a person's documents that wait in hints and the outbox, with others among them."""
        population, bystander = self._population, self._sample(_BANK, 1)[0].person
        pending, others = (
            [population.add_document(owner, has_key=True) for _ in range(_PENDING_DOCUMENTS)]
            for owner in (person, bystander)
        )
        self._application.create(pending + others, [_HOLDER], "one")
        status = self._cluster.status(_HOLDER)
        hints, waiting = status["hints"][_DOWN]["count"], status["regions"]["b"]["waiting"]
        say(f"{_DOWN} is down, b is frozen; {_HOLDER} has {hints} hints, {waiting} outbox entries")
        self._report(self._audit.search_holder(_HOLDER, pending))
        if not waiting:
            self._report([f"the outbox of {_HOLDER} is empty"])
        return pending


def _summary(output: Path) -> str:
    """Describe a receipt by its nodes' states and what is pending, and other output by its end."""
    text = output.read_text()
    receipt = json.loads(text or "{}")
    if "pending" not in receipt:
        return " ".join(text.split())[-1000:]
    states = ", ".join(f"{node['node']} {node['state']}" for node in receipt["nodes"])
    is_confirmed = all(node["state"] == "confirmed" for node in receipt["nodes"])
    return " ".join(receipt["pending"]) if is_confirmed else states


def main(
    documents: Annotated[int, typer.Option(min=20_000, help="Number of documents.")] = 20_000,
) -> None:
    """Erase a subject, a list of ids and a tenant under faults, and search all files for them.

    Exit code 1: a check failed. The cluster's files and logs are then kept.
    """
    directory = Path(tempfile.mkdtemp(prefix="stele-erasure-"))
    problems, figures = list[str](), list[str]()
    try:
        with closing(MixedCluster(directory, regions=2, config=_CONFIG)) as cluster:
            cluster.create({}, secure=True)
            erasing = _Run(cluster, documents)
            problems, figures = erasing.problems, erasing.figures
            erasing.run()
    except (ClusterError, OSError) as error:
        problems.append(str(error).partition("--- ")[0])
    finally:
        if not problems:
            shutil.rmtree(directory)
    for line in (*figures, *(f"WRONG: {problem}" for problem in problems)):
        print_raw(line)
    print_raw(f"FAILED: the files and logs are in {directory}" if problems else "PASSED")
    raise typer.Exit(1 if problems else 0)


if __name__ == "__main__":
    run("erasure", main)
