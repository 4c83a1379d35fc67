"""An operator's shell, which runs the commands of the manual and of messages as printed."""

import json
import os
import re
import shlex
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from scripts.kubernetes import runbook
from scripts.kubernetes.release import NAME, TIMEOUT_S, Release
from scripts.stage.cluster import ClusterError
from scripts.stage.expect import expect
from scripts.stage.report import print_raw

#: Signs of advice that only works inside a pod, or on hosts.
_UNUSABLE: Final = re.compile(
    r"\btmp/|--cluster|--like|--backup|`ssh |`scp |`stele [^`]*`(?! failed)"
)


class Shell:
    """A working directory with the chart, and with the files that the operator has saved.

    The manual's commands run with the release's namespace as the default. Printed commands run
    without that, so they must name the namespace themselves. Failures raise ClusterError.
    """

    def __init__(self, release: Release, directory: Path) -> None:
        self._release = release
        self.directory = directory
        (directory / "deploy").symlink_to(release.chart.parent)
        self._config = directory / "kubeconfig"
        self._config.touch(0o600)
        self._config.write_text(release.kubectl("config", "view", "--minify", "--flatten"))
        default = f"--namespace={release.namespace}"
        release.kubectl(
            f"--kubeconfig={self._config}", "config", "set-context", "--current", default
        )

    def follow(self, heading: str, *steps: int, job_fails: bool = False) -> str:
        """Run these steps of a section of the manual, and return their output."""
        commands = runbook.commands(heading, *steps)
        expect(commands, f"{heading!r} has commands in the steps {steps}")
        return self.run(commands, job_fails=job_fails, in_namespace=True)

    def run(
        self, commands: Iterable[str], *, job_fails: bool = False, in_namespace: bool = False
    ) -> str:
        """Run commands, wait for each Job and restart that they start, and return their output."""
        environment = {**os.environ, **({"KUBECONFIG": str(self._config)} if in_namespace else {})}
        (self.directory / f"{NAME}-values.yaml").write_text(
            json.dumps(self._release.complete_values(self._release.values))
        )
        outputs = []
        for command in commands:
            print_raw(f"$ {command}")
            outputs.append(output := self._run(command, environment))
            if job := re.fullmatch(r"job\.batch/(\S+) created\n", output):
                outputs.append(self._release.wait_for_job(job[1], fails=job_fails))
            elif restarted := re.match(r"(\S+) restarted", output):
                self._release.kubectl("rollout", "status", restarted[1], f"--timeout={TIMEOUT_S}s")
        return "\n".join(outputs)

    def _run(self, command: str, environment: dict[str, str]) -> str:
        if command.endswith(" --watch") or " logs -f " in command:
            # These run until the operator presses Ctrl-C.
            command = f"timeout 10 {command} || test $? = 124"
        prelude = runbook.apply_function(gitops=self._release.gitops)
        if values := self._release.setup.values:
            prelude = prelude.replace("/helm ", f"/helm -f {shlex.quote(str(values.absolute()))} ")
        try:
            done = subprocess.run(
                ["bash", "-o", "pipefail", "-c", f"{prelude}\n{command}"],
                cwd=self.directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise ClusterError(f"`{command}` timed out") from error
        if done.returncode:
            raise ClusterError(f"`{command}` failed: {done.stdout[-2000:]}{done.stderr}".strip())
        return done.stdout


@contextmanager
def operator_shell(release: Release) -> Iterator[Shell]:
    with TemporaryDirectory(prefix="stele-kubernetes-") as directory:
        yield Shell(release, Path(directory))


def advice_in(message: str, *, cites: str = "") -> list[str]:
    """Check that a pod's message suits a reader with kubectl, and return its commands.

    Args:
        cites: A section of the manual that the message must refer to.
    """
    print_raw(message.strip())
    unusable = _UNUSABLE.search(message)
    expect(not unusable, f"the advice works outside a pod, unlike {unusable and unusable[0]!r}")
    expect(not cites or cites in runbook.cited_sections(message), f"the advice cites {cites!r}")
    return runbook.suggested_commands(message)
