"""Measures the cost of the native core's hardening flags: ``make hardening-cost``.

The differences are smaller than the noise of a timed benchmark. So this builds the core with and
without the flags, and counts the instructions of its hot functions with Valgrind's Callgrind.
"""

import os
import re
import shutil
import sys
from array import array
from collections import deque
from collections.abc import Callable
from importlib import import_module
from itertools import starmap
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, Final

from docservice.creation import PreparedDocument
from docservice.http.wire.headers import HEADER_NAMES
from kvnode.model.codec import HEADER_BYTES
from kvnode.model.record import Create
from kvnode.storage.commit import KeyValueChanges
from kvnode.storage.database import build_write_batch
from kvnode.storage.keys import record_key
from kvnode.topology.ids import DocumentId
from scripts.corebuild.build import MODULE, NATIVE
from scripts.corebuild.commands import BuildError, run
from scripts.corebuild.compiler import Compiler
from scripts.corebuild.options import ROOT, Options
from scripts.corebuild.sources import find_compiler

_CALLS: Final = 2000
_NOW_MS: Final = 1_800_000_000_000
_PARTITIONS: Final = 256
_HEAD: Final = (
    b"GET /documents/0123abcd-0000-7000-8000-000000000000 HTTP/1.1\r\nHost: 127.0.0.1:8080\r\n"
    b"Connection: keep-alive\r\nAccept: */*\r\nAccept-Language: *\r\nUser-Agent: node\r\n"
    b"Accept-Encoding: gzip, deflate\r\n\r\n"
)


def call_hot_functions() -> None:
    """Call the functions of the module ``core``, and print their names. Runs under Callgrind."""
    core, random, mask = import_module("core"), Random(0), bytes(16)

    def measure(name: str, function: Callable[..., Any], calls: list[tuple[Any, ...]]) -> None:
        assert function(*calls[0]) is not None, f"{name} was left to Python"
        os.getppid()  # Callgrind writes its counts at each getppid, and restarts them.
        deque(starmap(function, calls[1:]), maxlen=0)
        os.getppid()
        print(name)

    wanted = [PreparedDocument(b"Some text. " * 93, b"", 0, None)]
    creates = [
        (Create, wanted, _NOW_MS, random.randbytes(10), 0, _PARTITIONS, mask, "", mask)
        for _ in range(1 + _CALLS)
    ]
    built = list(starmap(core.new_documents, creates))
    records: dict[DocumentId, bytes] = dict(flat for flat, _ in built)
    database = core.DB("database", create_if_missing=True)
    rows: KeyValueChanges = {record_key(name): record for name, record in records.items()}
    build_write_batch(database, rows, sync=False).write()

    parser = core.HeadParser(lambda *fields: fields, HEADER_NAMES, (), 8000, 8000, 100)
    measure("parse a request's head", parser.parse, [(_HEAD, 0)] * len(creates))
    measure(
        "read a document and format the response",
        core.ReadResponder(b"key", b"ab", 1, _PARTITIONS, None, *[""] * 4).respond,
        [(database, mask, _NOW_MS, document_id, None, b"") for document_id in records],
    )
    measure("build a new document's record", core.new_documents, creates)
    terms = _PARTITIONS, lambda _: True, -1, core.IdFilter(0), False, None, 1, 0, int
    measure("merge the record", core.merge_plain, [([pair], *terms) for pair in records.items()])
    trees = array("Q", bytes(8 << 16)), array("Q", bytes(8 * _PARTITIONS))
    measure(
        "add it to the Merkle tree",
        core.add_leaves,
        [([name + record[:HEADER_BYTES]], *trees, {}) for name, record in records.items()],
    )
    measure(
        "format the response to the create",
        core.CreateResponder(b"key", "", "").respond,
        [("", *created[0], "", b"", b"") for _, created in built],
    )
    database.close()


def count_instructions(compiler: Compiler) -> dict[str, float]:
    """Build the core, and return the instructions per call of each hot function."""
    with TemporaryDirectory(dir=ROOT / "build") as scratch:
        compiler.link(compiler.compile(list(NATIVE.glob("*.cc"))), Path(scratch, MODULE))
        callgrind = ("--tool=callgrind", "--dump-before=getppid", "--callgrind-out-file=counts")
        program = "from scripts.hardening import call_hot_functions; call_hot_functions()"
        names = run(
            *("valgrind", *callgrind, sys.executable, "-c", program),
            cwd=Path(scratch),
            environment={"PYTHONPATH": str(ROOT), "PYTHONHASHSEED": "0"},
        )
        counts = {}
        for number, name in enumerate(names.splitlines(), 1):
            dump = Path(scratch, f"counts.{2 * number}").read_text(encoding="utf-8")
            (total,) = re.findall(r"^totals: (\d+)", dump, re.MULTILINE)
            counts[name] = int(total) / _CALLS
    return counts


def main() -> None:
    """Print a table of the instructions per call."""
    if not shutil.which("valgrind"):
        raise SystemExit("make hardening-cost: valgrind is not installed. Install it.")
    options = Options.read()
    (ROOT / "build").mkdir(exist_ok=True)
    try:
        toolchain = find_compiler(options, print).toolchain
        plain = count_instructions(Compiler(toolchain, options, hardened=False))
        hardened = count_instructions(Compiler(toolchain, options))
    except BuildError as error:
        raise SystemExit(f"{error.output}make hardening-cost: {error}") from error
    print("| instructions per call | without | with | cost |\n|---|---:|---:|---:|")
    for name, before in plain.items():
        after = hardened[name]
        print(f"| {name} | {before:,.0f} | {after:,.0f} | {100 * (after / before - 1):.1f} % |")


if __name__ == "__main__":
    main()
