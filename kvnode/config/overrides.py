"""Applies the values that ``stele config set`` stores in the cluster (*overrides*) to a file's.

A *key* names a setting with its table, as in ``redis.enabled``.

Rules
-----
1. An override takes precedence over the file, which takes precedence over the default.
2. Paths, addresses and everything that decides who may log in stay in the files. A wrong value
   could otherwise keep all nodes from starting, and the thief of one node file could add an
   identity provider that outlives the rotation of that file's credentials.
3. An override is validated before it is stored, but it can still be invalid on some node: files
   differ, and two operators can change related settings at once. Such an override is skipped and
   reported. It never stops a node.
"""

import os
from collections.abc import Mapping
from difflib import get_close_matches
from pathlib import Path
from typing import Any, Final

import msgspec

from kvnode.config.tomlfile import explain_validation_error
from kvnode.config.validation import find_settings_problems
from kvnode.errors import ConfigError
from kvnode.topology.ranges import describe_range_problem, largest_safe_number
from kvnode.topology.settings import COPIES_KEY, ClusterSettings
from kvnode.views.settings import SettingKind

#: The environment variable that lists, with commas, the keys for which only the file counts. The
#: Helm chart sets it, so that its values stay the truth.
PINNED_KEYS_VARIABLE: Final = "STELE_PINNED_SETTINGS"

#: The keys or whole tables of each kind. All other settings need a restart.
_NAMES_BY_KIND: Final[Mapping[SettingKind, str]] = {
    "fixed": "replication.partitions lifecycle.purge_bucket_s",
    "per-node": "storage edge tls auth log.access trace.otlp_endpoint trace.otlp_queue_max",
    "live": """
        replication documents hints http redis trace log antientropy.rate_bytes_per_s
        lifecycle.recovery_window_s lifecycle.erasure_deadline_s regions.batch_bytes_max
        lifecycle.close_when_behind_backup lifecycle.backup_required
    """,
}


def values_by_key(settings: ClusterSettings) -> dict[str, Any]:
    """Return all settings as plain JSON values."""
    return {
        f"{table}.{name}": value
        for table, values in settings.values_by_section.items()
        for name, value in values.items()
    }


def _classify(key: str) -> SettingKind:
    names = {key, key.partition(".")[0]}
    kinds = (kind for kind, listed in _NAMES_BY_KIND.items() if names.intersection(listed.split()))
    return next(kinds, "restart")


DEFAULT_BY_KEY: Final = values_by_key(ClusterSettings(cluster_id="0" * 32, node=()))
KIND_BY_KEY: Final = {key: _classify(key) for key in DEFAULT_BY_KEY}


def read_pinned_keys() -> frozenset[str]:
    """Return the keys for which this process ignores overrides."""
    return frozenset(os.environ.get(PINNED_KEYS_VARIABLE, "").replace(",", " ").split())


def require_known_key(key: str) -> None:
    """Raise ConfigError, with a suggestion, if no setting has this key."""
    if key in KIND_BY_KEY:
        return
    shown = key[:80]
    similar = [known for known in KIND_BY_KEY if known.endswith(f".{shown}")]
    similar = similar or get_close_matches(shown, KIND_BY_KEY, n=1)
    hint = f"did you mean {' or '.join(similar)}?" if similar else "`stele config get` lists all."
    raise ConfigError(f"there is no setting {shown!r}; {hint}")


def require_overridable(key: str, value: object = None) -> None:
    """Raise ConfigError unless a node can apply an override of this size for this key."""
    require_known_key(key)
    limit = largest_safe_number(key)
    if isinstance(value, int | float) and value > limit:
        raise ConfigError(f"{key} is too large; it must be at most {limit}.")
    if key == COPIES_KEY:
        raise ConfigError(f"{key} can only be raised, with `stele config set {key} NUMBER`.")
    if KIND_BY_KEY[key] == "fixed":
        raise ConfigError(
            f"{key} is fixed when a cluster is created. To change it, restore a backup into a new "
            "cluster."
        )
    if KIND_BY_KEY[key] == "per-node":
        raise ConfigError(
            f"{key} is set for each node. Edit the cluster file or the hosts' node files, and "
            "restart the nodes."
        )


def require_settable(key: str, value: object) -> None:
    """Raise ConfigError unless this may be a new override. Stored ones may exceed the limits."""
    require_overridable(key)
    if problem := describe_range_problem(key, value, only_limits=True):
        raise ConfigError(f"{problem}.")


def require_within_limits(settings: ClusterSettings, file: Path) -> None:
    """Raise ConfigError unless a file's values are within their limits. No start checks this."""
    for key, value in values_by_key(settings).items():
        if problem := describe_range_problem(key, value, only_limits=True):
            raise ConfigError(f"{file}: {problem}.")


def with_values(settings: ClusterSettings, values: Mapping[str, object]) -> ClusterSettings:
    """Return the settings with new values for known keys. Raises ConfigError if any is invalid."""
    if not values:
        return settings
    raw: dict[str, Any] = {**settings.values_by_section, "cluster_id": "0" * 32, "node": []}
    for key, value in values.items():
        table, _, name = key.partition(".")
        raw[table][name] = value
    try:
        converted = msgspec.convert(raw, ClusterSettings)
    except msgspec.ValidationError as error:
        raise ConfigError(explain_validation_error(error, raw, ClusterSettings)) from error
    tables = {key.partition(".")[0] for key in values}
    changed = msgspec.structs.replace(
        settings, **{table: getattr(converted, table) for table in tables}
    )
    for problem in find_settings_problems(changed):
        # A cluster can outgrow its files, and have more copies than a file lists nodes.
        if problem not in find_settings_problems(settings):
            raise ConfigError(problem)
    return changed


def apply_overrides(
    settings: ClusterSettings, overrides: Mapping[str, object]
) -> tuple[ClusterSettings, dict[str, str]]:
    """Return the settings with all valid overrides, and why each other override was skipped."""
    skipped = dict.fromkeys(sorted(overrides), "")
    while True:
        count = len(skipped)
        # An override may become valid through another one, so the skipped ones are tried again.
        for key in list(skipped):
            try:
                require_overridable(key, overrides[key])
                settings = with_values(settings, {key: overrides[key]})
                del skipped[key]
            except ConfigError as error:
                skipped[key] = str(error).rstrip(".")
        if len(skipped) == count:
            return settings, skipped
