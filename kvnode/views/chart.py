"""Translates suggested ``stele`` commands for a cluster that the Helm chart runs.

Whoever reads a pod's output has kubectl, but not that pod's files. Only the pod ``NAME-tools``
reaches the backup, and only the controller may change the cluster's members and credentials.

No translation drops a word. A command either runs in a pod with all of its arguments, or is quoted
in full beside the change of the values that does its work.
"""

import re
from collections.abc import Collection
from typing import Final, NamedTuple

#: In a pod that reaches the release's backup, this word stands for its location.
OWN_BACKUP: Final = "BACKUP"


def cite_runbook(heading: str) -> str:
    return f'"{heading}" in docs/kubernetes.md'


#: How the chart does the work of the commands that match a pattern. The first match applies.
_EQUIVALENT_BY_PATTERN: Final = {
    r"add": "raise the value nodes",
    r"leave": "lower the value nodes",
    r"config set replication\.copies": "raise replication.copies in the value config",
    r"rotate start.* --force": "set rotation.start and rotation.force to the rotation's number",
    r"rotate start": "set rotation.start to the rotation's number",
    r"rotate finish.* --force": "set rotation.finish and rotation.force to rotation.start's value",
    r"rotate finish": "set rotation.finish to the value of rotation.start",
    r"upgrade finalize": "set upgrade.finalizeFormat to the new format",
    r"backup.* --take-over": "set backup.takeOver",
    r"backup.* --follow": "set backup.url or backup.size, and leave backup.follow on",
    r"config set lifecycle\.backup_required": "set backup.none",
    r"backup (new|recovery)-key": f"see {cite_runbook('The backup key')}",
    r"token renew": "let the application reload its Secret, which the controller renews",
}
#: With these options, those commands update a standalone service, or accept the present copies.
_NOT_ABOUT_VALUES: Final = frozenset(("--service", "--no-wait"))
#: The commands that need the cluster's files, or would interfere with the controller.
_CONTROLLER_COMMAND_PATTERN: Final = re.compile(
    r"(renew|forget|layout (stage|commit)|operator new)( |$)|replace .*="
)
#: The options that can read their file from standard input.
_FILE_OPTION_PATTERN: Final = re.compile(r"(--receipt|--replay|--[a-z]+-from) FILE\b(.*)")
_BACKUP_PLACEHOLDER_PATTERN: Final = re.compile(r"(?<= )(TARGET|DIRECTORY)(?= |$)")
#: A command that needs a backup's location, but has only options after its name.
_NO_LOCATION_PATTERN: Final = re.compile(r"(backup verify|backup|restore)((?: --\S+)*)")


def name_values(text: str) -> str:
    """Replace the follower's option in a message with the chart's value that passes it."""
    return text.replace("pass --take-over", "set the value backup.takeOver").replace(
        "with --take-over", "with the value backup.takeOver"
    )


class HelmRelease(NamedTuple):
    """A release of the chart. ``name`` is the prefix of its objects' names."""

    namespace: str
    name: str

    def kubectl(self, words: str) -> str:
        return f"`kubectl --namespace {self.namespace} {words}`"

    def translate(self, command: str) -> str:
        """Return the equivalent of ``stele COMMAND``, unless that starts or stops single nodes."""
        words = command.split()
        if words == ["restart", "--all"]:
            return self.kubectl(f"rollout restart statefulset/{self.name}")
        if equivalent := self._find_equivalent(command, words):
            return f'the chart\'s equivalent of "stele {command}" ({equivalent})'
        # For a StatefulSet, kubectl prefers a ready pod. Advice is often about one that is down.
        pod, remark = f"statefulset/{self.name}", ""
        is_about_backup = words[0] in ("backup", "restore") or "--backup" in words
        if is_about_backup and {"-", "--unfollow", "--accept-loss"}.isdisjoint(words):
            if re.fullmatch("backup (TARGET|DIRECTORY)", command):
                remark = " (needs the value backup.url or backup.size)"
            pod, command = f"deployment/{self.name}-tools", _name_own_backup(command)
        piped, count = _FILE_OPTION_PATTERN.subn(r"\1 -\2 < FILE", command)
        return self.kubectl(f"exec{' -i' * count} {pod} -- stele {piped}") + remark

    def _find_equivalent(self, command: str, words: Collection[str]) -> str:
        """Return how the chart does a command's work, or "" if the command can run in a pod."""
        for pattern, equivalent in _EQUIVALENT_BY_PATTERN.items():
            if re.match(f"{pattern}( |$)", command) and _NOT_ABOUT_VALUES.isdisjoint(words):
                return equivalent
        if _CONTROLLER_COMMAND_PATTERN.match(command):
            logs = self.kubectl(f"logs deployment/{self.name}-controller")
            return f"its controller follows the values; see {logs}"
        return ""


def _name_own_backup(command: str) -> str:
    if found := _NO_LOCATION_PATTERN.fullmatch(command):
        return f"{found[1]} {OWN_BACKUP}{found[2]}"
    return _BACKUP_PLACEHOLDER_PATTERN.sub(OWN_BACKUP, command)
