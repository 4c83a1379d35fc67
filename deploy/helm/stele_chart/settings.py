"""Merges the chart's settings into cluster files, and removes settings dropped from the values.

A cluster file is TOML with settings, the list of nodes, and credentials.
"""

import json
import re
import tomllib
from collections.abc import Collection, Iterator
from typing import Any, Final

Tables = dict[str, Any]

_NOT_SETTINGS: Final = ("node", "trust", "credentials")
_RESERVED: Final = (*_NOT_SETTINGS, "cluster_id", "secure", "insecure", "initial_placement")
#: Nodes compute the first layout from these replication settings, so files never change them.
_FIXED: Final = ("copies", "partitions")
_COPIES_DEFAULT: Final = 3
_BACKUP_REQUIRED: Final = "lifecycle.backup_required"
#: Settings that follow the values even if those omit them. The chart opens the Redis port, mounts
#: the certificate, and must know how many nodes the cluster needs.
_ALWAYS_PINNED: Final = (
    "redis.enabled",
    "redis.port_offset",
    "replication.copies",
    "tls.certificate",
    "tls.key",
)


def parse_config(config: str, overrides: Tables) -> Tables:
    """Parse the `config` value and apply overrides. Raises ValueError."""
    tables = tomllib.loads(config)
    if reserved := [key for key in _RESERVED if key in tables]:
        raise ValueError(f"{reserved[0]} is managed by the chart; remove it from config")
    return _merged(tables, overrides)


def keys_of(tables: Tables) -> list[str]:
    """Return the name of every setting in the tables, as TABLE.KEY."""
    return sorted(
        f"{name}.{key}"
        for name, table in tables.items()
        if isinstance(table, dict)
        for key in table
    )


def pinned(keys: Collection[str]) -> str:
    """Return STELE_PINNED_SETTINGS for a node that gets these settings from the values."""
    return ",".join(sorted({*keys, *_ALWAYS_PINNED}))


def backup_requirement_change(settings: Tables, *, needs_backup: bool) -> Tables | None:
    """Return the body of the request that applies `backup.none`, if one is needed.

    The files cannot carry this setting: a change would restart the nodes, and the previous image
    rejects the key.

    Args:
        settings: The settings in a node's response to GET /admin/settings.
    """
    found = settings.get(_BACKUP_REQUIRED)
    if not found or found["source"] == "pinned" or found["wanted"] == needs_backup:
        return None
    return {"set": {_BACKUP_REQUIRED: needs_backup}}


def copies_of(tables: Tables, default: int = _COPIES_DEFAULT) -> int:
    replication = tables.get("replication")
    copies = replication.get("copies") if isinstance(replication, dict) else None
    return copies if isinstance(copies, int) else default


def with_copies(tables: Tables, copies: int) -> Tables:
    return _merged(tables, {"replication": {"copies": copies}})


def configured(file: Tables, wanted: Tables, previous_keys: Collection[str]) -> Tables:
    """Return a cluster file with the wanted settings. Other previous keys revert to defaults.

    The file keeps its number of copies, because the controller raises that in the layout.

    Raises:
        ValueError: The settings change the number of partitions, or lower that of copies.
    """
    if copies_of(wanted, 0) > copies_of(file):
        wanted = with_copies(wanted, copies_of(file))
    stale = set(previous_keys) - {f"replication.{key}" for key in _FIXED}
    kept = {
        name: {key: value for key, value in table.items() if f"{name}.{key}" not in stale}
        if isinstance(table, dict)
        else table
        for name, table in file.items()
    }
    # After a rollback, the image rejects a table that it does not know, even an empty one.
    result = _merged({name: table for name, table in kept.items() if table != {}}, wanted)
    before, after = file["replication"], result["replication"]
    for key in _FIXED:
        if isinstance(after, dict) and after[key] != before[key]:
            raise ValueError(
                f"replication.{key} cannot change from {before[key]} to {after[key]}; restore a "
                "backup into a new release instead"
            )
    return result


def with_settings_of(file: Tables, source: Tables) -> Tables:
    """Return a cluster file with its own nodes and credentials, and another file's settings."""
    settings = {name: table for name, table in source.items() if name not in _NOT_SETTINGS}
    return settings | {name: file[name] for name in _NOT_SETTINGS}


def _merged(base: Tables, overrides: Tables) -> Tables:
    result = dict(base)
    for name, table in overrides.items():
        both_are_tables = isinstance(base.get(name), dict) and isinstance(table, dict)
        result[name] = base[name] | table if both_are_tables else table
    return result


def to_toml(file: Tables) -> str:
    """Serialise a cluster file. The standard library can only read TOML."""
    scalars: Tables = {}
    sections: list[str] = []
    for name, value in file.items():
        if isinstance(value, dict):
            sections += ["", f"[{_key(name)}]", *_assignments(value)]
        elif name in _NOT_SETTINGS:
            for table in value:
                sections += ["", f"[[{name}]]", *_assignments(table)]
        else:
            scalars[name] = value
    return "\n".join([*_assignments(scalars), *sections, ""])


def _assignments(table: Tables) -> Iterator[str]:
    for key, value in table.items():
        yield f"{_key(key)} = {_literal(value)}"


def _key(key: str) -> str:
    return key if re.fullmatch("[A-Za-z0-9_-]+", key) else _literal(key)


def _literal(value: object) -> str:
    # JSON's strings, numbers and arrays are valid TOML, except that TOML must escape DEL.
    return json.dumps(value, ensure_ascii=False, default=str).replace("\x7f", "\\u007f")
