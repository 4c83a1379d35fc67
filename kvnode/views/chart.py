"""Translates suggested ``stele`` commands for a cluster that the Helm chart runs.

Whoever reads a pod's output has kubectl, but not that pod's files. Only the chart's Jobs can reach
the backup, and only its controller may change the cluster's members and credentials.
"""

import re
from typing import Final, NamedTuple

#: The changes of the chart's values that do the work of these commands.
_VALUES_BY_COMMAND: Final = {
    "add": "raise the value nodes",
    "leave": "lower the value nodes",
    "config set replication.copies": "raise replication.copies in the value config",
    "rotate start": "set rotation.start to the rotation's number",
    "rotate finish": "set rotation.finish to the value of rotation.start",
    "upgrade finalize": "set upgrade.finalizeFormat to the new format",
}
#: With these options, those commands update a standalone service, or accept the present copies.
_NOT_ABOUT_VALUES: Final = frozenset(("--service", "--no-wait"))
#: The commands that need the cluster's files, or would interfere with the controller.
_CONTROLLER_COMMAND_PATTERN: Final = re.compile(
    r"(renew|forget|layout (stage|commit)|operator new)( |$)|replace .*="
)
#: The options that can read their file from standard input.
_FILE_OPTION_PATTERN: Final = re.compile(r"(--receipt|--[a-z]+-from) FILE$")


def cite_runbook(heading: str) -> str:
    return f'"{heading}" in docs/kubernetes.md'


class HelmRelease(NamedTuple):
    """A release of the chart. ``name`` is the prefix of its objects' names."""

    namespace: str
    name: str

    def kubectl(self, words: str) -> str:
        return f"`kubectl --namespace {self.namespace} {words}`"

    def create_job(self, cronjob: str) -> str:
        """Return the command that runs a CronJob now. Each Job needs a name of its own."""
        return self.kubectl(
            f"create job {cronjob}-$(date +%s) --from=cronjob/{self.name}-{cronjob}"
        )

    def translate(self, command: str) -> str:  # noqa: PLR0911 (a list of rules)
        """Return the equivalent of ``stele COMMAND``, unless that starts or stops single nodes."""
        words = command.split()
        for prefix, values in _VALUES_BY_COMMAND.items():
            if f"{command} ".startswith(f"{prefix} ") and _NOT_ABOUT_VALUES.isdisjoint(words):
                return f"`helm upgrade` ({values})"
        if _CONTROLLER_COMMAND_PATTERN.match(command):
            logs = self.kubectl(f"logs deployment/{self.name}-controller")
            return f"the chart's controller (it follows the Helm values; see {logs})"
        match words:
            case ["backup", "verify", *_]:
                return self.create_job("verify")
            case ["backup", *arguments] if {"-", "--unfollow"}.isdisjoint(arguments):
                return f"{self.create_job('backup')} (needs the value backup.url or backup.size)"
            case ["restore", *_]:
                runbook = cite_runbook("Restore after the loss of all volumes")
                return f"the chart's restore Job (see {runbook})"
            case ["restart", "--all"]:
                return self.kubectl(f"rollout restart statefulset/{self.name}")
        piped, count = _FILE_OPTION_PATTERN.subn(r"\1 - < FILE", command)
        # For a StatefulSet, kubectl prefers a ready pod. Advice is often about one that is down.
        return self.kubectl(f"exec{' -i' * count} statefulset/{self.name} -- stele {piped}")
