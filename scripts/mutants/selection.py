"""Chooses the Python code to mutate, the tests to run, and a sample of the mutants."""

import ast
from collections import Counter
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path
from typing import Final

from scripts.mutants.mistakes import Mutation


def _files(folder: str, names: str) -> list[str]:
    return [f"{folder}/{name}.py" for name in names.split()]


#: The files and folders in which a bug could lose documents or return wrong ones.
MODULES: Final = (
    *("kvnode/model/record.py", "kvnode/model/codec.py", "kvnode/coordinator", "kvnode/replica"),
    *("kvnode/model/rivals.py", "kvnode/state"),
    *("kvnode/services", "docservice/sessions/session.py", "docservice/client"),
    *("cluster/erasure", "cluster/backup", *_files("kvnode/views", "observations verdict")),
    *_files("kvnode/topology", "claim watching layout membership ring rings"),
)
TEST_FOLDERS: Final = ("tests/simulation", "tests/unit", "tests/http", "tests/contract")
#: A mutant exists only in one process's memory. Ablations patch the code themselves. Crash
#: points are too slow, and so are copy paths, whose shared fixture would be rebuilt for each test.
TEST_OPTIONS: Final = (
    *("-m", "not cluster and not long"),
    *("--ignore-glob=*/test_ablations*.py", "--ignore-glob=*/test_crash_points.py"),
    "--ignore-glob=*/test_copy_paths.py",
)

#: The value of ``--at`` for the code that guarantees one winner and a complete erasure.
GUARANTEES: Final = "guarantees"
GUARANTEE_MODULES: Final = (
    # Elections
    *_files("kvnode/coordinator", "ballot election fast_election keyed voters"),
    *_files("kvnode/replica", "key_voter votes"),
    *_files("kvnode/services", "vote_settler repair/vote_copier"),
    # Takes
    *_files("kvnode/coordinator", "take fast_take take_tally"),
    *_files("kvnode/replica", "reservations"),
    # Erasure orders
    *_files("kvnode/replica", "erasure_orders erasure_filter"),
    *_files("kvnode/services/removal", "order_execution order_sync"),
    # Whether a receipt is complete, a replay is done, and a backup is clean
    *_files("kvnode/services/removal", "cutoff document_plan erasure_coordinator"),
    *_files("kvnode/services/removal", "receipts rewrites"),
    *_files("kvnode/views", "observations verdict"),
    *_files("cluster/erasure", "driver receipt replay"),
    *_files("cluster/backup", "writer/erasing writer/forgetting format/scope storage/s3_leftovers"),
)
_GUARANTEE_TOPICS: Final = (
    *("backup", "blind", "coordinator", "cutoff", "elect", "eras", "former_disks"),
    *("forwarding", "generation", "key", "leftovers", "receipt", "subject", "take", "unfinalized"),
    *("observations", "verdict", "reservations", "vote"),
)


def guarantee_tests(root: Path) -> list[str]:
    """Return the test files whose paths have a topic of ``GUARANTEE_MODULES``."""
    return [
        str(file.relative_to(root))
        for folder in TEST_FOLDERS
        for file in sorted((root / folder).rglob("test_*.py"))
        if any(topic in str(file.relative_to(root)) for topic in _GUARANTEE_TOPICS)
    ]


def shuffled(mutations: Iterable[Mutation], seed: int) -> list[tuple[str, Mutation]]:
    """Return mutants with their ids, in an order that the seed determines.

    Ids and order depend on the mutated text and not on line numbers. A seed therefore selects
    nearly the same sample after the code has changed.
    """
    seen, named = Counter[str](), []
    for mutation in mutations:
        text = f"{mutation.path} {ast.unparse(mutation.right)} {ast.unparse(mutation.wrong)}"
        seen[text] += 1
        named.append((_digest(f"{text} {seen[text]}"), mutation))
    return sorted(named, key=lambda pair: _digest(f"{seed} {pair[0]}"))


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:8]
