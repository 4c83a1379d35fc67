"""The paths of an installed host, and the defaults that they give every ``stele`` command."""

import os
import shlex
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from cluster.errors import UsageError
from kvnode.runtime.paths import exists
from kvnode.views.pasting import DEFAULT_NODE_FILE_PATH

#: The link that puts the program on the PATH.
PROGRAM_LINK: Final = Path("/usr/local/bin/stele")
#: Sets STELE_CLUSTER. It is outside /etc/stele, which belongs to the service on some hosts.
DEFAULTS_FILE: Final = Path("/etc/default/stele")
DEFAULT_NODE_FILE: Final = Path(DEFAULT_NODE_FILE_PATH)
#: The data directory of the systemd service.
DATA_DIRECTORY: Final = Path("/var/lib/stele")
S3_FILE: Final = Path("/etc/stele/s3.env")
PROXY_VARIABLES: Final = (
    *("HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY"),
    *("https_proxy", "http_proxy", "no_proxy"),
)
#: See ``cluster.deployment.host_store``.
HOST_FILE: Final = Path("/etc/stele/host.json")
#: The keys of a first host. It belongs to the service.
KEYS_DIRECTORY: Final = Path("/etc/stele/keys")
#: A timer renews each token file in here.
TOKENS_DIRECTORY: Final = Path("/etc/stele/tokens")
UNITS_DIRECTORY: Final = Path("/etc/systemd/system")
SERVICE_FILE: Final = UNITS_DIRECTORY / "stele.service"
SERVICE_USER: Final = "stele"
#: Exists if systemd runs this machine; see sd_booted(3).
SYSTEMD_DIRECTORY: Final = Path("/run/systemd/system")
#: In the data directory. It exists if the last nightly check has failed.
FAILED_CHECK_FILE: Final = Path("run/check-failed")


def list_s3_variables() -> list[str]:
    """Return the names of the variables in the environment that belong into ``S3_FILE``."""
    return sorted(name for name in os.environ if name.startswith("AWS_") or name in PROXY_VARIABLES)


def own_program() -> Path:
    return Path(sys.executable).with_name("stele")


def apply_host_defaults() -> None:
    """Add the installed host's cluster and S3 credentials to the environment, unless it has any.

    Another copy of Stele, such as a checkout's, keeps its own defaults.
    """
    if not (exists(DEFAULTS_FILE) and PROGRAM_LINK.resolve() == own_program().resolve()):
        return
    wanted = {
        DEFAULTS_FILE: ("STELE_CLUSTER",),
        S3_FILE: ("AWS_ACCESS_KEY_ID", "AWS_PROFILE"),
    }
    for file, overriding in wanted.items():
        if not any(map(os.environ.get, overriding)):
            # Only root can read the credentials. The service gets them from systemd.
            with suppress(PermissionError):
                os.environ.update(read_variables(file) | dict(os.environ))


def read_variables(file: Path) -> dict[str, str]:
    """Parse a systemd ``EnvironmentFile`` with one variable on each line. Raises UsageError.

    A file is ignored if it is missing, or if another user than root and this one has written it.
    """
    try:
        # A named pipe in its place must not block the command.
        descriptor = os.open(file, os.O_RDONLY | os.O_NONBLOCK)
    except FileNotFoundError:
        return {}
    with os.fdopen(descriptor, encoding="utf-8", errors="surrogateescape") as stream:
        owners = {os.fstat(descriptor).st_uid, file.lstat().st_uid}
        lines = stream.read().splitlines() if owners <= {0, os.geteuid()} else []
    variables = {}
    for number, line in enumerate(lines, start=1):
        name, equals, value = (part.strip() for part in line.partition("="))
        if equals and name.isidentifier():
            try:
                variables[name] = " ".join(shlex.split(value)) if value[:1] in "\"'" else value
            except ValueError:
                raise UsageError(
                    f"line {number} of {file} lacks a closing quote. Add it."
                ) from None
    return variables


def format_variables(variables: dict[str, str]) -> str:
    return "".join(f"{name}={shlex.quote(value)}\n" for name, value in sorted(variables.items()))
