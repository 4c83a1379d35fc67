"""The search for many traces at once, and the decoding of backups."""

import base64
import json
from compression import zstd
from itertools import product
from random import Random

import pytest

from scripts.erasure.traces import TraceIndex

# The first use compiles the search.
pytestmark = pytest.mark.long

CHANCE = Random(0)
TRACES = [CHANCE.randbytes(size) for size in (16, 16, 24, 32)]


def test_index_finds_exactly_the_traces_that_a_file_has(tmp_path):
    index = TraceIndex(TRACES)
    for position, trace in enumerate(TRACES):
        for before, after in product(range(17), (0, 1, 7)):
            (tmp_path / "whole").write_bytes(bytes(before) + trace + bytes(after))
            (tmp_path / "cut").write_bytes(bytes(before) + TRACES[position - 1][:15])
            assert index.search(tmp_path) == {position: "whole"}


@pytest.mark.parametrize("traces", [[b"short"], [bytes(16) + b"a", bytes(16) + b"b"]])
def test_index_rejects_traces_that_it_would_confuse(traces):
    with pytest.raises(ValueError, match="must differ in their first 16 bytes"):
        TraceIndex(traces)


def test_search_decodes_the_fields_of_a_backup(tmp_path):
    attributes = base64.b64encode(b"\x81" + TRACES[0]).decode()
    line = json.dumps({"attributes": attributes, "fingerprint": TRACES[1].hex()})
    (tmp_path / "000.jsonl.zst").write_bytes(zstd.compress(line.encode()))
    assert TraceIndex(TRACES).search(tmp_path).keys() == {0, 1}
