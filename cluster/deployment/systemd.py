"""Controls the service ``stele`` for a command that has dropped root.

A command drops root before it opens the service's directory (``cluster.local.owner``). It first
starts a shell that stays root, and that does nothing but control this one service.
"""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, Literal

from cluster.deployment.host_file import HostFile
from cluster.errors import CommandError

_END_OF_OUTPUT: Final = "exit code of the request: "
_CONTROL_SCRIPT: Final = f"""
while read -r request; do
  case $request in
    start|stop) systemctl --no-ask-password "$request" stele ;;
    kill) systemctl --no-ask-password kill --signal=KILL stele ;;
    ActiveState|MainPID) systemctl show --value --property="$request" stele ;;
    log) journalctl --no-pager --unit=stele --lines=10 --output=cat ;;
  esac 2>&1 < /dev/null
  echo "{_END_OF_OUTPUT}$?"
done
"""
_Request = Literal["start", "stop", "kill", "ActiveState", "MainPID", "log"]


class Service:
    """The systemd service that runs ``stele serve``."""

    def __init__(self) -> None:
        self.is_controlled_by_root = False
        self._shell: subprocess.Popen[str] | None = None

    @contextmanager
    def under_control(self, host: HostFile) -> Iterator[None]:
        """Run the shell that the other methods need, if this service runs ``host``."""
        if not host.is_service:
            yield
            return
        self.is_controlled_by_root = os.geteuid() == 0
        with subprocess.Popen(  # noqa: S603 (a constant)
            ["/bin/sh", "-c", _CONTROL_SCRIPT],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            errors="replace",
            start_new_session=True,
        ) as self._shell:
            yield

    def is_started(self) -> bool:
        """Return whether the service runs, or systemd is about to restart it."""
        return self._request("ActiveState") not in ("inactive", "failed")

    def start(self) -> int:
        """Start the service, and return its pid, or 0 if it has already exited."""
        self._request("start")
        return int(self._request("MainPID"))

    def stop(self, *, kill: bool = False) -> None:
        if kill and int(self._request("MainPID")):
            self._request("kill")
        self._request("stop")

    def describe_log(self) -> str:
        with suppress(CommandError):
            return f"`journalctl -u stele` ends with:\n\n{self._request('log')}"
        return "`journalctl -u stele` shows why."

    def _request(self, request: _Request) -> str:
        """Return the output of a request. The unit's own timeouts limit the wait."""
        shell, output, code = self._shell, "", "unknown"
        assert shell is not None
        assert shell.stdin is not None
        assert shell.stdout is not None
        print(request, file=shell.stdin, flush=True)
        for line in shell.stdout:
            if line.startswith(_END_OF_OUTPUT):
                code = line.removeprefix(_END_OF_OUTPUT).strip()
                break
            output += line
        if code == "0":
            return output.strip()
        problem = " ".join(output.split()).rstrip(".") or f"exit code {code}"
        advice = (
            "`journalctl -u stele` may show why"
            if self.is_controlled_by_root
            else "Run this command as root"
        )
        raise CommandError(
            f"the service stele runs this node, and systemctl has failed: {problem}. {advice}."
        )
