"""Finds out how ``stele serve`` runs a directory, and controls its systemd service.

Rules
-----
1. A directory is the service's if the unit names it. That holds even while the directory is empty,
   or after it was rolled back.
2. Otherwise, ``stele serve`` has recorded the options that its next start needs again. Starting the
   node in the background removes that record.
3. A command drops root before it opens the service's directory (``cluster.local.owner``). It first
   starts a shell that stays root, and that does nothing but control this one service.
"""

import os
import re
import shlex
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Literal

import msgspec

from cluster.deployment.paths import SERVICE_FILE
from cluster.errors import CommandError
from kvnode.config.tomlfile import read_text
from kvnode.errors import ConfigError
from kvnode.runtime.paths import is_dir

#: Exists if systemd runs this machine; see sd_booted(3).
SYSTEMD_DIRECTORY: Final = Path("/run/systemd/system")
_OPTIONS_FILE: Final = Path("run/serve-options")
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


def parse_unit_settings(unit: str) -> list[tuple[str, str]]:
    return re.findall(r"(?m)^[ \t]*(\w+)[ \t]*=[ \t]*(.*?)[ \t]*$", unit.replace("\\\n", " "))


def split_unit_command(value: str) -> list[str]:
    """Split a command line of a unit into its words. Raises ValueError."""
    return [word.replace("%%", "%").replace("$$", "$") for word in shlex.split(value)]


class Service:
    """The systemd service that runs ``stele serve DIR`` with ``options``."""

    def __init__(self, options: Sequence[str]) -> None:
        self.options = list(options)
        self.is_controlled_by_root = False
        self._shell: subprocess.Popen[str] | None = None

    @contextmanager
    def under_control(self) -> Iterator[None]:
        """Run the shell of rule 3, which the other methods need."""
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


def find_service(directory: Path) -> Service | None:
    """Return the service that serves a directory (rule 1), if any."""
    # Without a unit that can be read, the commands act on the node's process.
    with suppress(OSError, ValueError):
        settings = dict(parse_unit_settings(SERVICE_FILE.read_text(encoding="utf-8")))
        words = split_unit_command(settings.get("ExecStart", ""))
        served, *options = words[words.index("serve") + 1 :]
        if is_dir(SYSTEMD_DIRECTORY) and os.path.realpath(served) == os.path.realpath(directory):
            return Service(options)
    return None


def find_backup(options: Sequence[str]) -> str | None:
    """Return the backup that ``stele serve`` updates if it has these options."""
    words = iter(() if "--rehearse" in options else options)
    for word in words:
        name, _, value = word.partition("=")
        if name == "--backup":
            return value or next(words, None)
    return None


def read_serve_options(directory: Path) -> list[str] | None:
    """Return the record of rule 2, if any. Root may paste it, although the node wrote it."""
    with suppress(ConfigError, msgspec.DecodeError):
        options = msgspec.json.decode(read_text(directory / _OPTIONS_FILE), type=list[str])
        if all(word.isprintable() and "`" not in word for word in options):
            return options
    return None


def save_serve_options(directory: Path, options: list[str]) -> None:
    from kvnode.storage.disk import replace_file  # noqa: PLC0415 (slow to import)

    # The record only improves advice, and a node must start even if its disk is full.
    with suppress(OSError):
        if read_serve_options(directory) != options:
            replace_file(directory / _OPTIONS_FILE, msgspec.json.encode(options).decode())


def remove_serve_options(directory: Path) -> None:
    (directory / _OPTIONS_FILE).unlink(missing_ok=True)
