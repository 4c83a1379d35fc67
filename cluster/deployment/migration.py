"""Derives a host file from what a host has instead. This module does no IO.

It is the only code that parses a unit or a command line. Release 0.9 kept a host's options in its
unit or in a record of its arguments, and a unit from ``stele unit`` has no host file either.
An operator may have edited the unit. No such edit is dropped without an error or a warning.
"""

import re
import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from cluster.deployment.host_file import HostFile, Supervisor
from cluster.deployment.paths import DATA_DIRECTORY, SERVICE_USER

#: In the directory of ``stele serve``.
OPTIONS_RECORD: Final = Path("run/serve-options")
_FIELD_BY_OPTION: Final = {
    "--backup": ("backup", str),
    "--port": ("port", int),
    "--config": ("config", Path),
    "--interval": ("interval_s", float),
}
#: A further line with one of these adds to a list, and the service may not start without it.
_LIST_SETTINGS: Final = frozenset(
    {"After", "EnvironmentFile", "ExecStartPre", "LoadCredential", "ReadWritePaths", "Wants"}
)
#: These lines depend on the release or on the host, and have their own checks.
_VARYING_LINE_PATTERN: Final = re.compile(
    r"ExecStart=|ExecStartPre=\+(mountpoint |chown -h stele: (\S*/stele) \2/\S+$)"
    r"|StateDirectory(=stele|Mode=0700)$"
)


class Migrated(NamedTuple):
    """The host that a unit runs."""

    host: HostFile
    #: Why a unit that is generated from ``host`` would run it differently, or "".
    obstacle: str


def read_unit(unit: str) -> Migrated:
    """Raises ValueError if the unit runs no node."""
    settings = _settings_of(unit)
    words = _split_command(dict(settings).get("ExecStart", ""))
    if words[:2] == ["/bin/sh", "-c"]:
        words = _split_command(words[-1])
    fields: dict[str, Any]
    unknown: list[str]
    if words[-4:-3] == ["run"] and words[-2:] == ["--directory", str(DATA_DIRECTORY)]:
        fields, unknown = {"directory": DATA_DIRECTORY, "node_file": Path(words[-3])}, []
    elif "serve" in words[:-1]:
        directory, *options = words[words.index("serve") + 1 :]
        fields, unknown = _read_options(options)
        fields["directory"] = Path(directory)
    else:
        raise ValueError("it runs no node")
    checks = (value for name, value in settings if name == "ExecStartPre")
    disks = (Path(_split_command(line)[1]) for line in checks if line.startswith("+mountpoint "))
    host = HostFile(supervisor=Supervisor.SYSTEMD, disks=tuple(disks), **fields)
    if dict(settings).get("User") != SERVICE_USER:
        return Migrated(host, f"its user is not {SERVICE_USER}")
    return Migrated(host, f"`stele install` would drop its option {unknown[0]}" if unknown else "")


def read_options_record(text: str) -> HostFile:
    """Convert the content of ``OPTIONS_RECORD``. Raises ValueError."""
    fields, _ = _read_options(msgspec.json.decode(text, type=list[str]))
    return HostFile(supervisor=Supervisor.TERMINAL, **fields)


def _read_options(options: Iterable[str]) -> tuple[dict[str, Any], list[str]]:
    """Return the fields that the options of ``stele serve`` set, and the other options."""
    fields, unknown, words = dict[str, Any](), list[str](), iter(options)
    for word in words:
        name, equals, value = word.partition("=")
        if name in (*_FIELD_BY_OPTION, "--ca-key") and not equals:
            value = next(words, "")
        if name in _FIELD_BY_OPTION:
            field, convert = _FIELD_BY_OPTION[name]
            fields[field] = convert(value)
        elif name in ("--public", "--insecure"):
            fields[name.removeprefix("--")] = True
        # Only a restore reads --ca-key.
        elif name not in ("--secure", "--no-token", "--ca-key"):
            unknown.append(name)
    if "--rehearse" in unknown:
        fields |= {"backup": None, "interval_s": None}
    return fields, unknown


def _settings_of(unit: str) -> list[tuple[str, str]]:
    return re.findall(r"(?m)^[ \t]*(\w+)[ \t]*=[ \t]*(.*?)[ \t]*$", unit.replace("\\\n", " "))


def _split_command(value: str) -> list[str]:
    """Split a command line of a unit into its words. Raises ValueError."""
    return [word.replace("%%", "%").replace("$$", "$") for word in shlex.split(value)]


class Edits(NamedTuple):
    """The lines of a unit that Stele would not write."""

    added: list[str]
    #: Other values of Stele's own settings. They may also come from another release.
    changed: list[str]


def find_edits(unit: str, printed: str) -> Edits:
    """Compare a unit with the one that this release prints for the same options."""
    own, edits = _settings_of(printed), Edits([], [])
    for name, value in _settings_of(unit):
        if (name, value) not in own and not _VARYING_LINE_PATTERN.match(line := f"{name}={value}"):
            is_added = name in _LIST_SETTINGS or name not in dict(own)
            (edits.added if is_added else edits.changed).append(line)
    return edits


def overrides_command(drop_in: str) -> bool:
    return any(name in ("ExecStart", "User") for name, _ in _settings_of(drop_in))
