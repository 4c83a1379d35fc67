"""Reads and validates cluster files.

Rules
-----
1. Unknown keys and out-of-range values are rejected at startup, never ignored or clamped. Otherwise
   a misspelt retention time would fall back to the default, and data would be purged too early.
2. An error names the line in the file, and the allowed values (``kvnode.config.tomlfile``).
3. A ``--config`` file overrides settings once, when the cluster is created. After that only the
   cluster file applies, so a restart with different arguments cannot change the settings.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from kvnode.config.tomlfile import (
    explain_validation_error,
    line_number_prefix_for_key,
    parse_toml,
    read_text,
)
from kvnode.config.validation import find_settings_problems
from kvnode.errors import ConfigError
from kvnode.topology.settings import (
    ClusterSettings,
    NodeSettings,
)

#: The tables that a node file or an operator file adds to a cluster file.
CREDENTIALS_TOML_TABLES: Final = ("trust", "credentials")
#: Matches the key that a validation message starts with.
_SETTING_KEY_IN_ERROR_PATTERN: Final = re.compile(r"(?P<key>[a-z_]+\.[a-z_]+) = ")


def read_cluster_file(path: Path) -> ClusterSettings:
    """Read and validate the settings in a cluster file, node file or operator file."""
    text = read_text(path)
    raw = parse_toml(text, path)
    for table in CREDENTIALS_TOML_TABLES:
        raw.pop(table, None)
    return _convert_and_validate(raw, str(path), text)


def find_node(settings: ClusterSettings, name: str) -> NodeSettings:
    """Return the settings of the node with this id. Raises ConfigError if there is none."""
    for node in settings.node:
        if node.id == name:
            return node
    known = ", ".join(node.id for node in settings.node)
    raise ConfigError(f"the cluster file has no node {name!r}. Its nodes are {known}.")


def apply_config_file(settings: ClusterSettings, config: Path) -> ClusterSettings:
    """Return the settings with the overrides from a ``--config`` file applied."""
    text = read_text(config)
    overrides = parse_toml(text, config)
    for key in ("node", "cluster_id"):
        if key in overrides:
            raise ConfigError(
                f"{config}: {key} cannot be set here, because it is generated when the cluster is "
                "created. Remove it."
            )
    return override_settings(settings, overrides, str(config), text)


def override_settings(
    settings: ClusterSettings, tables: Mapping[str, object], source: str, text: str = ""
) -> ClusterSettings:
    """Return the settings with the overrides in ``tables`` applied.

    Args:
        tables: The parsed TOML tables with the new values.
        source: The origin of the overrides, such as a file name. Error messages start with it.
        text: The TOML text of the overrides, if any, for line numbers in error messages.
    """
    merged = msgspec.to_builtins(settings)
    for name, table in tables.items():
        known = merged.get(name)
        merged[name] = (
            known | table if isinstance(known, dict) and isinstance(table, dict) else table
        )
    return _convert_and_validate(merged, source, text)


def validate_settings(settings: ClusterSettings, source: str) -> ClusterSettings:
    """Return the settings if they are valid.

    Otherwise raise ConfigError, with a message that starts with ``source``.
    """
    return _convert_and_validate(msgspec.to_builtins(settings), source)


def _convert_and_validate(raw: dict[str, object], source: str, text: str = "") -> ClusterSettings:
    """Convert parsed TOML to ``ClusterSettings``, and validate them. Raises ConfigError.

    ``text`` is the file's text, which is used to find line numbers for error messages.
    """
    try:
        settings = msgspec.convert(raw, ClusterSettings, strict=True)
    except msgspec.ValidationError as error:
        raise ConfigError(
            f"{source}: {explain_validation_error(error, raw, ClusterSettings, text)}"
        ) from error
    for problem in find_settings_problems(settings):
        key_match = _SETTING_KEY_IN_ERROR_PATTERN.match(problem)
        line = line_number_prefix_for_key(text, key_match["key"].split(".")) if key_match else ""
        raise ConfigError(f"{source}: {line}{problem}")
    return settings
