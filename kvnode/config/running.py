"""``RunningSettings`` holds the settings that are in effect in a node or a document service.

Rules
-----
1. Settings are immutable. A change replaces them as a whole, and calls all watchers before any
   other code runs. A request therefore starts with either the old or the new settings.
2. A node applies all stored overrides when it starts, and after that only the live ones. A document
   service has no disk and no background work, so it applies all overrides at any time.
"""

from collections.abc import Callable, Collection, Mapping

from kvnode.config.overrides import (
    DEFAULT_BY_KEY,
    KIND_BY_KEY,
    PINNED_KEYS_VARIABLE,
    apply_overrides,
    require_settable,
    values_by_key,
    with_values,
)
from kvnode.errors import ConfigError
from kvnode.topology.settings import COPIES_KEY, ClusterSettings, CurrentRegions
from kvnode.views.settings import SettingSource, SettingsView, SettingView


class RunningSettings:
    """Combines a process's file with the cluster's overrides, and announces each change.

    Args:
        pinned_keys: The keys for which overrides are ignored.
    """

    def __init__(self, from_file: ClusterSettings, pinned_keys: Collection[str] = ()) -> None:
        self.settings = from_file
        #: The longest timeout that a request in flight may have, even if the setting was lowered.
        self.request_timeout_ms_max = from_file.http.request_timeout_ms
        #: By key, why a watcher has not put a setting into effect, such as a port that is in use.
        self.failures: dict[str, str] = {}
        self.keys_awaiting_restart: list[str] = []
        self._from_file, self._pinned_keys = from_file, pinned_keys
        #: The file's settings, with the current replication factor and regions.
        self._base = from_file
        self._after_restart = from_file
        self._overrides: dict[str, object] = {}
        self._skipped: dict[str, str] = {}
        self._frozen_values: dict[str, object] = {}
        self._watchers: list[Callable[[ClusterSettings], None]] = []

    def watch(self, watcher: Callable[[ClusterSettings], None]) -> None:
        """Call ``watcher`` with the new settings after each change."""
        self._watchers.append(watcher)

    def freeze_restart_settings(self) -> None:
        """Keep the current values of the settings that need a restart."""
        values = values_by_key(self.settings).items()
        self._frozen_values = {key: value for key, value in values if KIND_BY_KEY[key] == "restart"}

    def set_overrides(self, overrides: Mapping[str, object]) -> None:
        """Replace all overrides. Unknown keys come from a later release, and are ignored."""
        relevant = {
            key: value
            for key, value in overrides.items()
            if key in KIND_BY_KEY and key not in self._pinned_keys
        }
        # Unlike ``!=``, this distinguishes 1 from true.
        if repr(relevant) != repr(self._overrides):
            self._overrides = relevant
            self._recompute()

    def set_copies(self, copies: int) -> None:
        """Replace the file's replication factor with the layout's."""
        if copies != self._base.replication.copies:
            self._base = self._base.with_copies(copies)
            self._recompute()

    def set_regions(self, regions: CurrentRegions) -> None:
        """Replace the file's regions with the cluster's."""
        if regions != self._base.current_regions:
            self._base = self._base.with_regions(regions)
            self._recompute()

    def is_overridden(self, key: str) -> bool:
        return key in self._overrides

    def preview(self, values: Mapping[str, object], unset: Collection[str]) -> ClusterSettings:
        """Return the settings that a change would lead to. Raises ConfigError if it is invalid."""
        for key in values:
            if key in self._pinned_keys:
                raise ConfigError(pinned_key_message(key))
        for key in (*values, *unset):
            require_settable(key, values.get(key))
        kept = {
            key: value
            for key, value in self._overrides.items()
            if key not in unset and key not in self._skipped
        }
        return with_values(self._base, kept | dict(values))

    @property
    def problems(self) -> dict[str, str]:
        """By key, why a setting could not be applied."""
        return self._skipped | self.failures

    def report(self) -> SettingsView:
        """Return each setting's value and source, for ``GET /admin/settings``."""
        in_file, wanted = values_by_key(self._from_file), values_by_key(self._after_restart)
        problems = self.problems

        def source_of(key: str) -> SettingSource:
            if key in self._pinned_keys:
                return "pinned"
            if key in self._overrides or (key == COPIES_KEY and wanted[key] != in_file[key]):
                return "cluster"
            return "default" if in_file[key] == DEFAULT_BY_KEY[key] else "file"

        views = {
            key: SettingView(
                value=value,
                wanted=self._overrides[key] if key in self._skipped else wanted[key],
                default=DEFAULT_BY_KEY[key],
                source=source_of(key),
                kind=KIND_BY_KEY[key],
                problem=problems.get(key, ""),
            )
            for key, value in values_by_key(self.settings).items()
        }
        return SettingsView(self._from_file.values_by_section, views)

    def _recompute(self) -> None:
        self._after_restart, self._skipped = apply_overrides(self._base, self._overrides)
        before, wanted = self.settings, values_by_key(self._after_restart)
        frozen = {key: value for key, value in self._frozen_values.items() if wanted[key] != value}
        self.keys_awaiting_restart = list(frozen)
        self.settings = with_values(self._after_restart, frozen)
        if self.settings == before:
            return
        timeout_ms = self.settings.http.request_timeout_ms
        self.request_timeout_ms_max = max(self.request_timeout_ms_max, timeout_ms)
        for watcher in self._watchers:
            watcher(self.settings)


def pinned_key_message(key: str) -> str:
    """Return the error for an attempt to override a pinned key."""
    return (
        f"{key} is pinned to the nodes' files by {PINNED_KEYS_VARIABLE}. On Kubernetes, change it "
        "in the chart's values, and run `helm upgrade`."
    )
