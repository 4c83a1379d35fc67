"""Reads what an earlier installation has set up. This module does no IO.

An operator may have edited the unit. No such edit is dropped without an error or a warning.
"""

import re
from pathlib import Path
from typing import Final, NamedTuple

from cluster.deployment.paths import SERVICE_FILE
from cluster.errors import UsageError
from cluster.install.users import SERVICE_USER
from cluster.runner import parse_unit_settings, split_unit_command

#: A further line with one of these adds to a list, and the service may not start without it.
_LIST_SETTINGS: Final = frozenset(
    {"After", "EnvironmentFile", "ExecStartPre", "LoadCredential", "ReadWritePaths", "Wants"}
)
#: These lines depend on the release or on the host, and have their own checks.
_VARYING_LINE_PATTERN: Final = re.compile(
    r"ExecStart=|ExecStartPre=\+(mountpoint |chown -h stele: (\S*/stele) \2/\S+$)"
)


class Served(NamedTuple):
    """The options of a host that runs ``stele serve``."""

    directory: Path
    backup: str | None = None
    port: int | None = None
    public: bool = False
    config: Path | None = None
    interval_s: float | None = None


class Joined(NamedTuple):
    """A host that runs a node file."""

    file: Path


def parse_unit(unit: str) -> Served | Joined:
    """Return the options of a unit that ``stele unit`` has printed. Raises UsageError."""
    try:
        return _parse_service(dict(parse_unit_settings(unit)))
    except ValueError as error:
        raise UsageError(
            f"cannot adopt {SERVICE_FILE}, because {error}. Change that, or keep managing this "
            "host with `stele unit`."
        ) from None


def _parse_service(settings: dict[str, str]) -> Served | Joined:
    command = settings.get("ExecStart", "")
    if settings.get("User") != SERVICE_USER:
        raise ValueError(f"its user is not {SERVICE_USER}")
    words = split_unit_command(command)
    if words[:2] == ["/bin/sh", "-c"]:
        words = split_unit_command(words[-1])
    match words:
        case [*_, "run", file, "--directory", "/var/lib/stele"]:
            return Joined(Path(file))
    if "serve" not in words[:-1]:
        raise ValueError("it runs no node")
    return _parse_serve(*words[words.index("serve") + 1 :])


def _parse_serve(directory: str, *options: str) -> Served:
    served, words = Served(Path(directory)), iter(options)
    for word in words:
        name, equals, value = word.partition("=")
        if name in ("--backup", "--port", "--config", "--interval", "--ca-key") and not equals:
            value = next(words, "")
        if name == "--backup":
            served = served._replace(backup=value)
        elif name == "--port":
            served = served._replace(port=int(value))
        elif name == "--public":
            served = served._replace(public=True)
        elif name == "--config":
            served = served._replace(config=Path(value))
        elif name == "--interval":
            served = served._replace(interval_s=float(value))
        # Only a restore reads --ca-key.
        elif name not in ("--secure", "--no-token", "--ca-key"):
            raise ValueError(f"`stele install` would drop its option {name}")
    return served


def required_mounts(unit: str) -> list[Path]:
    """Return the mount points without which a unit does not start."""
    commands = (value for name, value in parse_unit_settings(unit) if name == "ExecStartPre")
    return [
        Path(split_unit_command(command)[1])
        for command in commands
        if command.startswith("+mountpoint ")
    ]


class Edits(NamedTuple):
    """The lines of a unit that Stele would not write."""

    added: list[str]
    #: Other values of Stele's own settings. They may also come from another release.
    changed: list[str]


def find_edits(unit: str, printed: str) -> Edits:
    """Compare a unit with the one that this release prints for the same options."""
    own, edits = parse_unit_settings(printed), Edits([], [])
    for name, value in parse_unit_settings(unit):
        if (name, value) not in own and not _VARYING_LINE_PATTERN.match(line := f"{name}={value}"):
            is_added = name in _LIST_SETTINGS or name not in dict(own)
            (edits.added if is_added else edits.changed).append(line)
    return edits


def overrides_command(drop_in: str) -> bool:
    return any(name in ("ExecStart", "User") for name, _ in parse_unit_settings(drop_in))
