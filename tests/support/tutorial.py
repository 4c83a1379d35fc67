"""Follows the manual as a user who has no checkout, with the commands of the pages themselves."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

from tests.support.pages import README, WORKED_PAGES, Walkthrough, text_of

#: New namespaces free the tutorial's ports, and end its processes if a step fails.
ISOLATED = ["unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"]
#: The examples do not retry, so a busy machine must not make a request time out.
_PATIENT = "[http]\nrequest_timeout_ms = 30000\n"


def follow_manual(directory, source):
    """Install Stele from a wheel or a git URL in an empty directory, and check each example."""
    page = (README.parent / "docs/reference/build.md").read_text("utf-8")
    block = re.search(r"# Without a checkout.*?\n\n((?: {4}[^\n]*\n)+)", page, re.DOTALL)
    create, activate, install, start = (line.strip() for line in block[1].splitlines())
    bash(directory, [create, activate, install.replace("SOURCE", shlex.quote(str(source)))])
    # The README names the environment of a checkout.
    (directory / ".venv").symlink_to("venv")

    (directory / "patient.toml").write_text(_PATIENT)
    pages = [Walkthrough(text_of(names)) for names in WORKED_PAGES]
    lines = ["ip link set lo up", activate, f"{start} --config patient.toml >&2"]
    lines += [line for page in pages for line in page.lines]
    # Bash would replace itself with its last command, which would then have to reap the nodes.
    printed = bash(directory, [*lines, "true"], ISOLATED)
    for page in pages:
        printed = page.check(printed)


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
