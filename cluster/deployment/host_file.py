"""The *host file* has what was chosen for a host, and who runs it. This module does no IO.

``cluster.deployment.host_store`` keeps it, and ``cluster.install.units`` generates the units from
it.
"""

import json
from enum import StrEnum
from pathlib import Path
from typing import Final

import msgspec

from cluster.deployment.paths import TOKENS_DIRECTORY

#: The node of ``stele serve``.
FIRST_NODE: Final = "a1"


class Supervisor(StrEnum):
    """What runs the nodes of a directory."""

    #: The supervisor of ``stele up``, which a directory without a host file has.
    BACKGROUND = "background"
    #: ``stele serve``, in a terminal or a container, or under a program that Stele cannot control.
    TERMINAL = "terminal"
    #: The service ``stele``.
    SYSTEMD = "systemd"


class HostFile(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The content of a host file. A reader ignores the fields of later releases."""

    supervisor: Supervisor
    #: The data directory of a service. A directory's own file omits it, so that it can be moved.
    directory: Path | None = None
    #: The file that a service runs. Without one, the host runs ``stele serve``.
    node_file: Path | None = None
    port: int | None = None
    public: bool = False
    insecure: bool = False
    config: Path | None = None
    #: The followed backup, as a URL or an absolute path.
    backup: str | None = None
    interval_s: float | None = None
    #: The directory into which the service moves its keys (``cluster.serving.key_move``).
    keys: Path | None = None
    #: The mount points without which a service must not start.
    disks: tuple[Path, ...] = ()
    #: The SHA-256 of the unit that was generated from the other fields.
    unit_digest: str = ""

    @classmethod
    def parse(cls, text: str | bytes) -> HostFile:
        """Raises ValueError."""
        return msgspec.convert(json.loads(text), cls, dec_hook=lambda _, value: Path(value))

    def format(self) -> str:
        # Unlike msgspec, ``json`` can write a path that is not UTF-8.
        return json.dumps(msgspec.to_builtins(self, enc_hook=str), indent=2) + "\n"

    @property
    def is_service(self) -> bool:
        return self.supervisor is Supervisor.SYSTEMD

    @property
    def tokens_directory(self) -> Path | None:
        """The directory whose token files a timer of this host renews."""
        return TOKENS_DIRECTORY if self.is_service else None

    def interval_options(self) -> list[str]:
        return [f"--interval={self.interval_s:g}"] if self.interval_s else []

    def serve_options(self) -> list[str]:
        """Return the options with which ``stele serve`` runs this host."""
        options = ["--secure", "--no-token"] * self.is_service
        options += [f"--port={self.port}"] * bool(self.port)
        options += ["--public"] * self.public + ["--insecure"] * self.insecure
        options += [f"--config={self.config}"] * bool(self.config) + self.interval_options()
        return options + (["--backup", self.backup] if self.backup else [])
