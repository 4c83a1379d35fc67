"""Generates the systemd unit of a host's nodes, of ``stele serve``, or of a follower.

The sandbox of all three is that of ``stele.service``, with one exception. systemd implements
``ReadWritePaths`` as a bind mount, which fails on a dead share, and keeps a replaced one. So the
unit of a backup in a directory names no path on the way to it. It makes the other top-level
directories read-only instead of the whole file system.
"""

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from cluster.backup.locations import is_url, parse_target
from cluster.deployment.host_file import HostFile, Supervisor
from cluster.deployment.paths import (
    DATA_DIRECTORY,
    DEFAULT_NODE_FILE,
    FAILED_CHECK_FILE,
    S3_FILE,
    TOKENS_DIRECTORY,
)
from cluster.directory import BACKUP_KEY_FILE
from cluster.errors import UsageError
from cluster.local.supervisor import read_node_file
from kvnode.config.key_list import credential_source, key_list_path
from kvnode.runtime.paths import files_like, is_mount

_TEMPLATES: Final = Path(__file__).parent
_IGNORE_SIGNALS: Final = "/usr/bin/env --ignore-signal=HUP,USR1"
FOLLOWER_OPERATOR_FILE: Final = Path("/etc/stele/backup.stele")
#: The units have their own of these, which systemd removes when they stop.
_PRIVATE_DIRECTORIES: Final = ("/tmp", "/var/tmp", "/dev")  # noqa: S108 (they are rejected)
#: The top-level directories that ``ProtectSystem=strict`` and ``ProtectHome`` would protect.
_PROTECTED_DIRECTORIES: Final = (
    *("/boot", "/efi", "/etc", "/home", "/media", "/mnt", "/opt"),
    *("/root", "/run", "/srv", "/usr", "/var"),
)
#: A missed run is not repeated at boot, when the node is still starting.
_TIMER: Final = """\
[Unit]
Description={}

[Timer]
OnCalendar={}
RandomizedDelaySec=10min

[Install]
WantedBy=timers.target
"""


def describe_joined(file: Path) -> HostFile:
    """Return the file of a service that runs a node file on this machine. Raises UsageError."""
    if not file.is_absolute() or file.parent.name != DEFAULT_NODE_FILE.parent.name:
        raise UsageError(
            f"{file} must be an absolute path in a directory named stele, such as "
            f"{DEFAULT_NODE_FILE}. The service takes ownership of the file's directory, so that "
            "directory must not be shared."
        )
    if " " in str(file):
        # systemd lists such a path like two, so nobody could audit what root hands over.
        raise UsageError(f"{file} has a space. Choose another path, such as {DEFAULT_NODE_FILE}.")
    disks = filter(is_mount, (DATA_DIRECTORY, *_listable_entries(DATA_DIRECTORY)))
    return HostFile(
        supervisor=Supervisor.SYSTEMD, directory=DATA_DIRECTORY, node_file=file, disks=tuple(disks)
    )


def nodes_unit_text(program: str, host: HostFile, source: Path | None = None) -> str:
    """Return the unit for a node file, which may not have been copied from ``source`` yet."""
    assert host.node_file is not None
    credentials = _credential_sources(source or host.node_file)
    return systemd_unit_text(program, host.node_file, host.disks, credentials)


def _listable_entries(directory: Path) -> list[Path]:
    try:
        return files_like(directory, "*")
    except PermissionError:
        # Any user may print the unit.
        return []


def _credential_sources(file: Path) -> list[Path]:
    """Return the lists of node keys that systemd must pass to the nodes of a node file."""
    # The unit is usually installed before the node file, and any user may print it.
    if not os.access(file, os.R_OK):
        return []
    settings, bundle = read_node_file(file)
    paths = (key_list_path(settings.storage, file, own.name) for own in bundle.credentials)
    return sorted({source for path in paths if path and (source := credential_source(path))})


def systemd_unit_text(
    program: str,
    file: Path = DEFAULT_NODE_FILE,
    mounted: Sequence[Path] = (),
    credentials: Sequence[Path] = (),
) -> str:
    """Return the unit that runs the nodes of a node file.

    The service starts only if each path in ``mounted`` is a mount point. It gets each file in
    ``credentials`` as a credential of the same name.
    """
    text = _read_template("stele.service")
    run = [program, "run", str(file), "--directory", str(DATA_DIRECTORY)]
    lines = {
        "ExecStartPre": f"+chown -h stele: {_quote_command([str(file.parent), str(file)])}",
        "ExecStart": f"{_IGNORE_SIGNALS} {_quote_command(run)}",
        "ReadWritePaths": _quote(str(file.parent)),
    }
    text = re.sub(f"(?m)^({'|'.join(lines)})=.*", lambda old: f"{old[1]}={lines[old[1]]}", text)
    checks = "".join(
        f"ExecStartPre=+mountpoint {_quote_command([str(disk)])}\n" for disk in mounted
    )
    if checks:
        checks = f"# Without its data disk, a node would be rebuilt on the system disk.\n{checks}"
    loads = "".join(f"LoadCredential={_credential(source)}\n" for source in credentials)
    if loads:
        loads = f"# The node keys. systemd reads them only when the service starts.\n{loads}"
    text = re.sub("(?m)^ExecStartPre=.*\n", lambda line: line[0] + checks + loads, text)
    return _retrying_data_disk(text) if DATA_DIRECTORY in mounted else text


def _retrying_data_disk(unit: str) -> str:
    """Make a unit wait for the disk at DATA_DIRECTORY, which it has checked with ``mountpoint``.

    ``StateDirectory`` requires that mount, and systemd never restarts a unit whose requirement has
    failed. A mount that is only wanted is attempted again at each restart.
    """
    mount = f"{'-'.join(DATA_DIRECTORY.parts[1:])}.mount"
    wanting = (
        f"# A disk that is late is mounted at the next restart.\nWants={mount}\nAfter={mount}\n"
    )
    check = f"ExecStartPre=+mountpoint {DATA_DIRECTORY}\n"
    owning = f"ExecStartPre=+install -d -o stele -g stele -m 0700 {DATA_DIRECTORY}\n"
    state = "StateDirectory=stele\nStateDirectoryMode=0700\n"
    unit = unit.replace("\n\n[Service]", f"\n{wanting}\n[Service]").replace(check, check + owning)
    return unit.replace(state, f"ReadWritePaths=-{DATA_DIRECTORY}\n")


def _credential(source: Path) -> str:
    """Return the value of ``LoadCredential``, which has no quoting. Raises UsageError."""
    if not re.fullmatch(r"[\w.@+-]+", source.name, re.ASCII):
        raise UsageError(
            f"systemd cannot pass the credential {source.name!r}. In storage.node_keys, choose a "
            "name of letters, digits, dots and dashes."
        )
    return f"{source.name}:{source}"


def describe_service(directory: Path, host: HostFile) -> HostFile:
    """Complete the file of a service that serves a directory on this machine. Raises UsageError."""
    disks = [*filter(is_mount, (directory, *directory.parents[:-1]))]
    return replace(
        host,
        directory=directory,
        config=host.config and visible_path(host.config),
        backup=None if host.backup is None else parse_target(host.backup, directory),
        disks=tuple(disks[:1]),
    )


def serve_unit_text(program: str, host: HostFile, *options: str) -> str:
    """Return the unit that runs ``stele serve``, with further ``options``."""
    assert host.directory is not None
    command = [program, "serve", str(host.directory), *host.serve_options(), *options]
    access = _access_to_data(host.directory)
    for disk in host.disks:
        access += ["# Without its data disk, the node would be restored onto the system disk."]
        access += [f"ExecStartPre=+mountpoint {_quote_command([str(disk)])}"]
    text = _fill_template(
        "stele-serve.service", access, host.backup, command=_quote_command(command)
    )
    is_on_own_disk = host.directory == DATA_DIRECTORY and DATA_DIRECTORY in host.disks
    return _retrying_data_disk(text) if is_on_own_disk else text


def follower_unit_text(
    program: str, backup: str, file: Path = FOLLOWER_OPERATOR_FILE, options: Sequence[str] = ()
) -> str:
    """Return the unit that runs the follower with the operator's file ``file``."""
    target, key = parse_target(backup, file), str(file.with_name(BACKUP_KEY_FILE))
    command = [program, "--cluster", str(file), "backup", target, "--follow", "--backup-key", key]
    command += options
    return _fill_template("stele-follower.service", [], target, command=_quote_command(command))


def check_commands(backup: str | None) -> list[list[str]]:
    """Return the arguments of the nightly check. A lasting warning must not skip the backup."""
    # Without --all, a note would count as seen although only the journal has it.
    return [*([["backup", "verify", backup]] if backup else []), ["doctor", "--all"]]


def renewal_command(tokens: Path) -> list[str]:
    return ["token", "renew", "--if-due", str(tokens)]


def timer_units(program: str, directory: Path, backup: str | None) -> dict[str, str]:
    """Return the timers of a host that runs ``stele serve``, and their services, by file name."""
    stele = [program, f"--cluster={directory}"]
    commands = (f"ExecStart={_quote_command(stele + words)}" for words in check_commands(backup))
    check = _fill_template(
        "stele-check.service",
        _access_to_data(directory),
        backup,
        commands="\n".join(commands),
        marker=_quote_command([str(directory / FAILED_CHECK_FILE)]),
    )
    renew = stele + renewal_command(TOKENS_DIRECTORY)
    return {
        "stele-check.service": check.partition("\n[Install]")[0],
        "stele-check.timer": _TIMER.format("Check Stele and its backup every night", "04:00"),
        "stele-tokens.service": _read_template("stele-tokens.service").format(
            command=_quote_command(renew)
        ),
        "stele-tokens.timer": _TIMER.format("Renew Stele's tokens when they are due", "hourly"),
    }


def drop_ins(host: HostFile) -> dict[str, str]:
    """Return the drop-ins of a host that runs ``stele serve``, by their path among the units.

    A rollback to a release that does not move keys replaces the units, but the keys stay moved.
    """
    text = (
        "# The node renews its certificates here. `stele install` replaces this file.\n\n"
        f"[Service]\nReadWritePaths={_quote(f'-{host.keys}')}\n"
    )
    return {f"{name}.service.d/stele-keys.conf": text for name in ("stele", "stele-check")}


def _access_to_data(directory: Path) -> list[str]:
    if not directory.is_relative_to(DATA_DIRECTORY):
        return [f"ReadWritePaths={_quote(str(directory))}"]
    name = str(directory.relative_to(DATA_DIRECTORY.parent))
    return [f"StateDirectory={_quote(name)}", "StateDirectoryMode=0700"]


def _access_to_target(target: str) -> list[str]:
    if is_url(target):
        return [
            "# The AWS_* variables, unless the machine has a role. Only root needs to read them.",
            f"EnvironmentFile=-{S3_FILE}",
        ]
    path = visible_path(Path(target))
    ways = path, Path(os.path.realpath(path))
    others = (
        top for top in _PROTECTED_DIRECTORIES if not any(way.is_relative_to(top) for way in ways)
    )
    return [
        "# Create the backup's directory for the user above. Do not name it here: the service",
        "# would not start while its share is down, and would keep writing to a replaced share.",
        f"ReadOnlyPaths={' '.join(f'-{top}' for top in others)}",
    ]


def visible_path(path: Path) -> Path:
    """Return a path as systemd accepts it. Raises UsageError if the sandbox hides it."""
    path = Path(os.path.abspath(path))  # noqa: PTH100 (it may be meant for another host)
    if private := next(filter(path.is_relative_to, _PRIVATE_DIRECTORIES), ""):
        raise UsageError(
            f"the service cannot use {path}, because it has its own {private}, which is emptied "
            "when it stops. Choose another directory."
        )
    return path


def _fill_template(name: str, access: Sequence[str], target: str | None, **fields: str) -> str:
    nodes = _read_template("stele.service")
    sandbox = nodes[nodes.index("UMask=") :]
    if target is not None:
        access = [*access, *_access_to_target(target)]
        if not is_url(target):
            sandbox = re.sub("(?m)^Protect(System|Home)=.*\n", "", sandbox)
    text = _read_template(name).format(access="\n".join(access), **fields)
    return text + sandbox


def _read_template(name: str) -> str:
    return (_TEMPLATES / name).read_text(encoding="utf-8")


def _quote_command(words: Sequence[str]) -> str:
    return " ".join(_quote(word.replace("$", "$$")) for word in words)


def _quote(word: str) -> str:
    """Quote a word as in systemd.syntax(7), and escape specifiers. Raises UsageError."""
    if not word.isprintable():
        raise UsageError(f"a unit cannot name {word!r}. Choose a name of printable characters.")
    escaped = re.sub(r'["\\]', r"\\\g<0>", word).replace("%", "%%")
    return escaped if re.fullmatch(r"[\w/.:=@+-]+", word) else f'"{escaped}"'
