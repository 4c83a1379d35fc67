"""Follows the tutorial as a user who has no checkout, with the commands of the page itself."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

from tests.support.pages import README, examples_of, matches_output

#: New namespaces free the tutorial's ports, and end its processes if a step fails.
ISOLATED = ["unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"]
_SEPARATOR = "-- end of example --"
#: The examples do not retry, so a busy machine must not make a request time out.
_PATIENT = "[http]\nrequest_timeout_ms = 30000\n"


def follow_tutorial(directory, source):
    """Install Stele from a wheel or a git URL in an empty directory, and check each example."""
    page = (README.parent / "docs/tutorial.md").read_text("utf-8")
    block = re.search(r"Without a checkout.*?\n\n((?: {4}[^\n]*\n)+)", page, re.DOTALL)
    create, activate, install, start = (line.strip() for line in block[1].splitlines())
    bash(directory, [create, activate, install.replace("SOURCE", shlex.quote(str(source)))])

    (directory / "patient.toml").write_text(_PATIENT)
    examples = examples_of(page)
    lines = ["ip link set lo up", activate, f"{start} --config patient.toml"]
    for example in examples:
        lines += [f"echo '{_SEPARATOR}'", example.code]
    # Bash would replace itself with its last command, which would then have to reap the nodes.
    started, *outputs = bash(directory, [*lines, "true"], ISOLATED).split(_SEPARATOR)
    assert any(example.output for example in examples)
    for example, printed in zip(examples, outputs, strict=True):
        if example.output is not None:
            assert matches_output(example.output, printed), f"{example.code}\n{printed}"
    return "".join([started, *outputs])


def bash(directory, lines, prefix=()):
    """Run commands in a shell that cannot find this environment's programs or modules."""
    environment = {
        name: value
        for name, value in os.environ.items()
        if name not in ("PYTHONPATH", "VIRTUAL_ENV", "STELE_CLUSTER")
    }
    others = [part for part in os.get_exec_path() if Path(part) != Path(sys.prefix, "bin")]
    environment["PATH"] = os.pathsep.join([f"{sys.base_prefix}/bin", *others])
    environment |= {"COLUMNS": "80", "no_proxy": "localhost,127.0.0.1"}
    done = subprocess.run(
        [*prefix, "bash", "-e", "-o", "pipefail", "-c", "\n".join(lines)],
        cwd=directory,
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        timeout=1200,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
