"""The checks that follow the last fault: read everything back, probe it, and search the files."""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from scripts.exemptions import Exemptions
from scripts.stage import checker
from scripts.stage.checker import Judgement, Violation
from scripts.stage.load import Load
from scripts.stage.report import print_raw, say
from scripts.stage.search import find_in_database
from scripts.stage.workload import kinds
from scripts.stage.workload.history import (
    MARK_BYTES,
    MARK_PATTERN,
    Document,
    Operation,
    documents_of,
    secrets_of,
)
from scripts.stage.workload.process import Probe, ProbeSecrets, ReadBack
from scripts.stage.workload.requests import new_document

#: Extra time for erasure, because a busy machine may miss a deadline of a few seconds.
_ERASURE_GRACE_S: Final = 60.0
_SEARCH_INTERVAL_S: Final = 1.0
#: If tombstones are retained for longer than this, their purge is not waited for.
_PURGE_WAIT_MAX_S: Final = 30.0


class Files(NamedTuple):
    """The nodes' files, if they can be searched for erased content."""

    #: Returns the nodes' data directories.
    directories: Callable[[], Sequence[Path]]
    #: The cluster's ``lifecycle.erasure_deadline_s``.
    deadline_s: float
    #: Selects the operations whose document is orphaned in a directory's quarantine.
    quarantined: Callable[[Path, Sequence[Operation]], list[Operation]] = lambda *_: []
    #: The sources of the node keys, unless the cluster is local.
    keys: Sequence[Path] = ()


def final_checks(load: Load, files: Files | None) -> Judgement:
    """Check a workload whose clients have stopped, on a cluster whose replicas have converged."""
    target, documents = load.target, documents_of(load.history)
    if files is None:
        print_raw("NOT CHECKED (no access to the files): erasure from the disks")
        return _check_history(load, documents, [])
    tenant, region = target.tenants[0], next(iter(target.http))
    spared = load.send_each(kinds.POST, [new_document(tenant, region, has_key=False) for _ in "12"])
    creates = load.history[-len(spared) :]
    judgement = _check_history(load, documents, spared)
    violations = judgement.violations
    if late := _wait_for_erasure(load, files, judgement.checked):
        violations += late
        return judgement
    # A small database has so few files that rewriting any key range clears all the others too. A
    # range that a node has failed to mark therefore shows only if nothing else is being erased or
    # purged. So two documents are erased last. They have no key, whose vote would mark a range.
    purge_s = target.retention_s if target.retention_s < _PURGE_WAIT_MAX_S else 0.0
    time.sleep(purge_s + files.deadline_s)
    violations += checker.check_search(creates, _marks_in(files.directories(), files.keys))
    load.send_each(kinds.ERASE_BY_ID, spared[:1])
    load.run(Probe(spared[1:]))
    violations += _wait_for_erasure(load, files, judgement.checked)
    return judgement


def _check_history(load: Load, probed: list[Document], spared: list[Document]) -> Judgement:
    load.run(ReadBack(probed + spared))
    load.run(Probe(probed))
    secrets = secrets_of(load.history)
    load.run(ProbeSecrets(secrets))
    say(
        f"{len(probed):,} documents and {len(secrets):,} secrets read back, "
        f"{len(load.history):,} operations checked"
    )
    return checker.judge(load.history, load.target, load.disruptions)


def _report(exempt: Exemptions) -> None:
    for name, count in exempt.counts.items():
        say(f"{count:,} documents needed the exemption {name}")


def _wait_for_erasure(load: Load, files: Files, checked: Counter[str]) -> list[Violation]:
    erased, started_s = checker.erased_marks(load.history, load.target), time.monotonic()
    checked[checker.check_erasure.__name__] = len(erased)
    while True:
        waited_s, violations = time.monotonic() - started_s, list[Violation]()
        exempt = Exemptions()
        for node in files.directories():
            quarantined = {op.value[:MARK_BYTES] for op in files.quarantined(node, load.history)}
            violations += checker.check_erasure(
                erased, str(node), _marks_in([node], files.keys), quarantined, exempt
            )
        if violations and waited_s > files.deadline_s + _ERASURE_GRACE_S:
            return violations
        if not violations:
            say(f"{len(erased):,} erased documents are gone from the files after {waited_s:.0f} s")
            _report(exempt)
            return []
        time.sleep(_SEARCH_INTERVAL_S)


def _marks_in(directories: Sequence[Path], keys: Sequence[Path]) -> set[str]:
    found = (find_in_database(path, MARK_PATTERN, keys) for path in directories)
    return {mark.decode() for marks in found for mark in marks}
