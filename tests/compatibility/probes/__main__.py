"""Runs one part of the probes in the working directory, and writes outcomes.json.

Usage: python -m tests.compatibility.probes TREE {up OPTION... | calls PORT | others PORT}
"""

import json
import shlex
import sys
from pathlib import Path

import stele

import kvnode
from tests.compatibility.probes import calls, commands

tree, part, *arguments = sys.argv[1:]
# Otherwise this tree would be compared with itself.
assert all(Path(each.__file__).resolve().is_relative_to(tree) for each in (kvnode, stele))
if part == "up":
    outcomes = {"stele up": commands.run_line(shlex.join(["up", *arguments]))}
elif part == "calls":
    outcomes = dict(calls.record(Path(tree), int(arguments[0])))
else:
    # The web frameworks are slow to import.
    from tests.compatibility.probes import framings, results

    url = f"http://127.0.0.1:{arguments[0]}"
    outcomes = dict(results.record(url))
    outcomes.update(framings.record(url, int(arguments[0])))
    # These are last, because they stop and reconfigure the node.
    outcomes.update(commands.record(url))
Path("outcomes.json").write_text(json.dumps(outcomes, indent=1))
