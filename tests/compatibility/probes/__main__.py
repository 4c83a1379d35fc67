"""Starts a node in the working directory, and writes one part's outcomes to outcomes.json."""

import json
import sys
from pathlib import Path

import stele

import kvnode
from tests.compatibility.probes import calls, commands, framings, results
from tests.compatibility.probes.outcomes import has_failed

part, tree, port, *up_options = sys.argv[1:]
# Otherwise this tree would be compared with itself.
assert all(Path(each.__file__).resolve().is_relative_to(tree) for each in (kvnode, stele))
url = f"http://127.0.0.1:{port}"
commands.import_all()
assert not has_failed(started := commands.run(["up", *up_options])), started
try:
    if part == "commands":
        outcomes = dict(commands.record(url))
    else:
        outcomes = dict(results.record(url))
        outcomes.update(framings.record(url, int(port)))
        outcomes.update(calls.record(Path(tree), int(port)))
finally:
    commands.run(["down"])
Path("outcomes.json").write_text(json.dumps(outcomes, indent=1))
