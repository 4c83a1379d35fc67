"""The settings that a node reports, and the findings from comparing those of several nodes.

Each host has its own file, and some settings must be equal everywhere. For example, a node without
the identity provider's settings rejects that provider's users. Machine-specific limits may differ.
"""

from collections import Counter
from collections.abc import Container, Iterator, Mapping
from typing import Any, Final, Literal

import msgspec

from kvnode.topology.ranges import describe_range_problem
from kvnode.topology.settings import ACCESS_LOG_KEY, COPIES_KEY
from kvnode.views.findings import Finding, make_finding

#: How a setting is changed: with ``stele config`` and at once ("live") or at the next start
#: ("restart"), only in each node's file ("per-node"), or never ("fixed").
SettingKind = Literal["live", "restart", "per-node", "fixed"]
#: Where a value comes from, from the lowest precedence to the highest.
SettingSource = Literal["default", "file", "cluster", "pinned"]

#: Tables whose values may differ between the machines' files.
_PER_MACHINE_TABLES: Final = frozenset({"storage", "http", "trace", "log", "edge"})
#: The keys in those tables that must still be equal.
_SHARED_KEYS: Final = frozenset({"http.cors_origins", "http.request_timeout_ms"})
#: Settings that are file paths. The paths may differ, but either all hosts or none must set them.
#: ``jwks`` may also be a URL, which must be the same everywhere.
_FILE_PATH_KEYS: Final = frozenset({"tls.certificate", "tls.key", "auth.jwks"})


class SettingView(msgspec.Struct, frozen=True):
    """One setting of one node."""

    #: The value that is in effect.
    value: Any
    #: The value that ``source`` specifies. It differs until a restart, or if there is a problem.
    wanted: Any
    default: Any
    source: SettingSource
    kind: SettingKind
    #: Why the node has not applied the wanted value.
    problem: str = ""


class SettingsView(msgspec.Struct, frozen=True):
    """The response to ``GET /admin/settings``."""

    #: The values in the node's file, by table and name.
    tables: dict[str, dict[str, Any]]
    settings: dict[str, SettingView] = {}

    @property
    def file_values(self) -> dict[str, Any]:
        return {
            f"{table}.{name}": value
            for table, values in self.tables.items()
            for name, value in values.items()
        }

    @property
    def overrides(self) -> dict[str, Any]:
        """The values that ``stele config set`` has stored in the cluster."""
        return {
            key: setting.wanted
            for key, setting in self.settings.items()
            if setting.source == "cluster" and key != COPIES_KEY
        }


class SettingsChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``POST /admin/settings``."""

    values: dict[str, Any] = msgspec.field(default_factory=dict, name="set")
    unset: list[str] = []
    #: Whether to only validate the change.
    dry_run: bool = False


def settings_findings(views: Mapping[str, SettingsView]) -> Iterator[Finding]:
    """Report settings that differ from most nodes' or are out of range, and overridden files."""
    overridden = {key for view in views.values() for key in view.overrides}
    compared = {name: _values_that_must_match(view, overridden) for name, view in views.items()}
    shared = set[str].intersection(*map(set, compared.values())) if compared else set()
    differing: dict[str, list[str]] = {}
    for key in sorted(shared):
        ((majority, _),) = Counter(values[key] for values in compared.values()).most_common(1)
        for name, values in compared.items():
            if values[key] != majority:
                differing.setdefault(name, []).append(key)
    others = [name for name in compared if name not in differing]
    for name, keys in differing.items():
        shown = [f"[{key.replace('.', '] ')}" for key in keys]
        kind = "override" if overridden.issuperset(keys) else "file"
        yield make_finding("settings", name, others=others, keys=shown, kind=kind)
    for name, view in views.items():
        in_file = view.file_values
        # A generated file lists every default, so only other values show an operator's intent.
        if keys := [
            key
            for key, value in view.overrides.items()
            if in_file[key] not in (value, view.settings[key].default)
        ]:
            yield make_finding("settings-overridden", name, keys=keys)
    yield from _range_findings(views)
    yield from _access_log_findings(views)


def _access_log_findings(views: Mapping[str, SettingsView]) -> Iterator[Finding]:
    """Report the nodes without an access log, if any other node has one."""
    logging = [name for name, view in views.items() if view.file_values.get(ACCESS_LOG_KEY)]
    if logging and (off := [name for name in views if name not in logging]):
        yield make_finding("access-log-off", *off, others=logging)


def _range_findings(views: Mapping[str, SettingsView]) -> Iterator[Finding]:
    """Yield one finding for each value outside its working range, with all nodes that have it."""
    nodes: dict[tuple[str, str, str], list[str]] = {}
    for name, view in views.items():
        for key, setting in view.settings.items():
            if why := describe_range_problem(key, setting.wanted):
                kind = "fixed" if setting.kind == "fixed" else setting.source
                nodes.setdefault((key, why, kind), []).append(name)
    for (key, why, place), names in nodes.items():
        yield make_finding("settings-range", *names, keys=key, why=why, kind=place)


def _values_that_must_match(view: SettingsView, overridden: Container[str]) -> dict[str, str]:
    # Wanted values are compared, because a node itself reports those that it has not applied.
    wanted = view.file_values | {key: setting.wanted for key, setting in view.settings.items()}
    return {
        key: repr(bool(value) if key in _FILE_PATH_KEYS and "://" not in value else value)
        for key, value in wanted.items()
        if key in overridden
        or key in _SHARED_KEYS
        or (key != COPIES_KEY and key.partition(".")[0] not in _PER_MACHINE_TABLES)
    }
