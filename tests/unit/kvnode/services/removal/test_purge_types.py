"""The purge removes data for good, so the type checker must reject slips in its messages."""

import re
import subprocess
import sys

import pytest

from tests.support.project import ROOT

PURGE = "kvnode/services/removal/purge.py"
#: Correct code, the slip that replaces it, and the code of mypy's error.
SLIPS = [
    (
        "PromiseResponse(veto, self.long_absent_nodes())",
        "PromiseResponse(self.long_absent_nodes(), veto)",
        "arg-type",
    ),
    ("elif response.veto is not None", "elif response[1] is not None", "index"),
    (".append(response.absent_nodes)", ".append(response.veto)", "arg-type"),
    ("return Veto.HINTS", "return Veto.HINT", "attr-defined"),
    ("return Veto.FENCED", 'return "fencd"', "return-value"),
    ('(absent, "unreachable")', '(absent, "unreachble")', "arg-type"),
    ("reply(request_id, DONE, 0)", "reply(request_id, request, 0)", "arg-type"),
]


@pytest.mark.long
def test_mypy_rejects_swapped_fields_a_wrong_index_and_a_misspelt_veto(tmp_path):
    source, expected = (ROOT / PURGE).read_text(), set()
    for correct, slip, code in SLIPS:
        assert source.count(correct) == 1, correct
        expected.add((str(source[: source.index(correct)].count("\n") + 1), code))
        source = source.replace(correct, slip)
    (tmp_path / "purge.py").write_text(source)
    options = ["--cache-dir", tmp_path / "cache", "--shadow-file", PURGE, tmp_path / "purge.py"]
    command = [sys.executable, "-m", "mypy", *options, PURGE]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    errors = re.findall(rf"^{PURGE}:(\d+): error: .*\[([a-z-]+)\]$", output, re.MULTILINE)
    assert expected <= set(errors), output
