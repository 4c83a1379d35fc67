"""``make consistency`` names what it has checked, and counts the examples and states."""

import re
import subprocess
import sys

from tests.support.project import ROOT


def test_each_check_is_named_with_its_number_of_examples_or_states():
    selected = "merge_is_commutative_associative or TestOutbox or (its_own and clock)"
    command = [sys.executable, "-m", "tests.consistency", "-n", "0", "-k", selected]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    for line in (
        r"1/3 +[\d,]+ examples  merge is commutative associative and idempotent",
        r'3/3 +[\d,]+ states  the model keeps its promises in the scope "clock"',
        r"Replication between regions +1/1 +[\d,]+ examples",
    ):
        assert re.search(line, output), output
