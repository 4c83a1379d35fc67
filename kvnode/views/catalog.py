"""The catalog of findings: the problems and notices that ``stele doctor`` can report.

Each finding has a code, for which the catalog gives the severity, symptom, advice and cause.

Codes are public and never change. To add a finding, add its code to ``FindingCode`` and its entry
to ``FINDING_TYPES_BY_CATEGORY``, declare any new value in ``kvnode.views.templates.FindingValues``,
and run ``make reference`` to update docs/troubleshooting.md.
"""

from collections.abc import Mapping
from typing import Final, Literal

from kvnode.views.follower import WAIT_ADVICE
from kvnode.views.pasting import advice_for_unknown_host, copy_node_file_command, ssh_command
from kvnode.views.rejections import advice_for_rejection
from kvnode.views.releases import OUTDATED_RELEASE_ADVICE
from kvnode.views.templates import (
    FindingType,
    Severity,
    Template,
    TemplateContext,
    first_value,
    format_command_arguments,
    format_counts,
    format_durations,
    format_numbers,
    format_ports,
    format_utc_times,
    format_values,
)

FindingCode = Literal[
    "down", "taken", "hangs", "silent", "barred", "moved", "swallowed", "unreachable",
    "unknown-host", "no-route", "broken-off", "heard", "not-ready", "draining", "drained",
    "stopping", "outside", "edge-idle", "edge-skips", "disk", "commits", "lag", "connections",
    "memory", "certificate", "provider", "openness", "clock", "clock-ahead", "clock-back",
    "downtime", "copy", "damage", "damage-left", "removals", "orphans", "quarantine", "conflicts",
    "comparisons", "purge", "warning", "hellos", "returned", "links", "links-of", "hints", "owed",
    "rebuild", "copies-silent", "copies-doubted", "settings", "backup", "no-backup",
    "region-silent", "region-lost", "region-cut-off", "region-behind", "region-log", "region-owed",
    "regions-gone", "region-gone-unheard", "region-gone-runs", "region-gone", "layout", "zones",
    "layout-waits", "layout-stuck", "begun", "repaired", "removed", "no-database", "no-databases",
    "recoverable", "aside", "suspected", "probation", "erasure-overdue",
    "erasure-undelivered", "unwiped", "few-copies", "settings-unread", "settings-overridden",
    "settings-restart", "settings-failed", "settings-range", "edge-settings", "one-host",
    "restored-copies", "erasure-ahead", "erasure-limit", "damage-quarantined",
    "token-expiring", "rotation-unfinished", "rotation-lagging", "rotation-missed",
    "clock-unconfirmed", "region-blocks-takes", "keys-broken", "keys-lost", "keys-repaired",
    "keys-unusable", "sealing", "sealing-rewrite",
    "node-keys-unreadable", "node-key-removed", "node-key-aside", "node-key-beside-data",
    "unwrapped", "unwrapped-aside", "unchecked-aside",
    "disk-keeps-keys", "no-discard", "disk-unchecked", "stray-files", "disk-unreadable",
    "access-log", "access-log-off", "credentials-unread", "token-expired",
    "backup-unencrypted", "backup-recipient", "backup-lagging", "backup-damaged",
    "backup-ahead", "backup-closed", "backup-wait", "slow", "token-tenants", "check-failed",
    "backup-same-disk", "region-outside", "region-left",
]  # fmt: skip

_REMOVE_OLD_DATABASE_ADVICE: Final = (
    "once all nodes are healthy and no document is missing, remove the old database"
)
#: How to replace an operator file that is beside ca.key, or that is somewhere else.
_OPERATOR_FILE_ADVICE: Final[Mapping[str, Template]] = {
    "operator": "renew it with `stele renew`, then replace its copies, such as the backup host's",
    "operator-copy": lambda v: (
        f"on the machine that has ca.key, run `stele {first_value(v['arguments'])}`, then replace "
        f"the file with the new {first_value(v['file'])}"
    ),
}

#: The advice for a token in the directory that the timer of ``stele install`` renews.
_TOKEN_FILE_ADVICE: Final[Mapping[str, Template]] = {
    "token-file": lambda v: (
        f"renew it with `stele token renew {first_value(v['file'])}`, and make sure that the "
        "application reads that file again; if the timer has failed, `journalctl -u stele-tokens` "
        "shows why"
    ),
}
_NO_BACKUP_ADVICE: Final = (
    "if these documents may be lost, run `stele config set lifecycle.backup_required false`"
)
_REGION_RUNBOOK: Final = 'if it does not return, see "Losing a region" in docs/regions.md'


def _advise_restart_with_node_file(v: TemplateContext) -> str:
    return f"load its current node file with `stele restart {v['nodes']}`"


def _advise_new_token(v: TemplateContext) -> str:
    return (
        f"replace it with `stele token new {first_value(v['arguments'])}`, or renew a file that "
        "holds it with `stele token renew FILE`"
    )


#: The findings under their headings in the manual.
FINDING_TYPES_BY_CATEGORY: Final[Mapping[str, Mapping[FindingCode, FindingType]]] = {
    "A node's process, seen from outside": {
        "down": FindingType(
            Severity.CRITICAL,
            symptom="is down",
            plural_symptom="are down",
            advice=lambda v: (
                f"start it with `stele start {v['nodes']}`; if it crashed, `stele logs "
                f"{v['nodes']}` shows why"
            ),
            cause="The process was stopped or has crashed.",
        ),
        "taken": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: f"is down, and {format_values(v['why'])}",
            advice="stop the other cluster, or give one of the two different ports",
            cause="A node of another cluster listens on this node's port.",
        ),
        "hangs": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: f"is running but does not respond ({format_values(v['why'])})",
            advice=lambda v: f"check its log with `tail {format_command_arguments(v['log'])}`",
            cause="The process is paused, overloaded or blocked on its disk.",
        ),
        "silent": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: f"does not respond ({format_values(v['why'])})",
            plural_symptom=lambda v: f"do not respond ({format_values(v['why'])})",
            advice=lambda v: (
                f"start it with `stele start {v['nodes']}`, or run `stele restart {v['nodes']}` if "
                "it hangs"
            ),
            cause="The request to the node's operations port failed.",
        ),
        "barred": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: f"cannot be queried: {format_values(v['why'])}",
            advice=lambda v: advice_for_rejection(first_value(v["why"])),
            advice_by_kind={
                **_OPERATOR_FILE_ADVICE,
                "clock": (
                    "correct the clock of the node, or that of the machine that has ca.key and "
                    "then issue the file again"
                ),
                "release": OUTDATED_RELEASE_ADVICE,
            },
            cause=(
                "The node and your operator file do not trust each other, or the node's release is "
                "too old for this command."
            ),
        ),
        "moved": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: f"cannot be reached: {format_values(v['why'])}",
            advice=lambda v: f"announce its current address with `stele replace {v['node']}=HOST`",
            cause="A different node listens at the address in your cluster file.",
        ),
        "swallowed": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: (
                f"accepts connections on {format_ports(v['port'])} but does not respond"
            ),
            advice=lambda v: (
                f"check for an MTU problem (`ping -M do -s 1472 {first_value(v['host'])}` must "
                f"get replies); otherwise the node hangs, so run `stele restart {v['nodes']}`"
            ),
            cause="The network drops large packets, or the process hangs.",
        ),
        "unreachable": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: (
                f"cannot be reached: no response from {format_values(v['host'])} on "
                f"{format_ports(v['port'])}"
            ),
            advice="check that the host is up and that no firewall blocks the port",
            cause="The connection attempt timed out.",
        ),
        "unknown-host": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: (
                f"cannot be reached: the host name {format_values(v['host'])} does not resolve"
            ),
            advice=lambda v: advice_for_unknown_host(first_value(v["host"])),
            cause="The name lookup failed on the machine that runs `stele`.",
        ),
        "no-route": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: f"cannot be reached: no route to {format_values(v['host'])}",
            advice="check that the host is up, and check the network",
            cause="The host is off, or its network is unreachable.",
        ),
        "broken-off": FindingType(
            Severity.CRITICAL,
            symptom="closed the connection unexpectedly",
            advice=lambda v: (
                f"check `stele logs {v['nodes']}` for the reason; `stele restart {v['nodes']}` may "
                "help"
            ),
            cause="The node, or a proxy in front of it, reset the connection.",
        ),
        "heard": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: (
                f"cannot be reached from here, but is connected to {format_values(v['others'])}"
            ),
            advice=lambda v: (
                "check the network and firewalls between this machine and "
                f"{format_values(v['host'])}"
            ),
            cause="The node runs, but its operations port is blocked for you.",
        ),
        "not-ready": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: f"is not ready: {format_values(v['reasons'])}",
            advice="it recovers by itself once enough other nodes are up and can reach it",
            cause="A readiness check fails, so load balancers avoid the node.",
            advice_by_kind={
                "catch-up": (
                    "keep all nodes up and wait: it is ready once it has the writes that its "
                    "region missed, and confirms requests with the other region until then"
                ),
                "restore": "wait: it admits clients once its restore has finished",
                "new": (
                    "keep all nodes of its region up and wait: the region serves once it has "
                    "everything, and no other region waits for it"
                ),
                "retire": lambda v: (
                    "keep all nodes of all regions up and wait: `stele region retire --yes "
                    f"{format_values(v['region'])}` shows what is left, and `stele region back "
                    f"{format_values(v['region'])}` cancels the retirement"
                ),
                "return": (
                    "start all nodes of its region and wait: the region serves again once it is "
                    "rebuilt, and the other regions serve without it until then"
                ),
                "clock": (
                    "it recovers by itself once its clock is corrected; `stele clocks` shows all "
                    "clocks"
                ),
            },
        ),
        "draining": FindingType(
            Severity.WARNING,
            symptom="is not ready: an operator is draining it",
            advice=lambda v: f"put it back in service with `stele drain --back {v['nodes']}`",
            cause="`stele drain` is in progress.",
        ),
        "drained": FindingType(
            Severity.WARNING,
            symptom="is not ready: an operator has drained it",
            advice=lambda v: (
                f"stop it with `stele stop {v['nodes']}`, or put it back in service with `stele "
                f"drain --back {v['nodes']}`"
            ),
            cause="`stele drain` has finished, and the node still runs.",
        ),
        "stopping": FindingType(
            Severity.NOTE,
            symptom="is shutting down, and serves requests until it exits",
            advice=lambda v: f"start it again with `stele start {v['nodes']}`",
            cause="The node received SIGTERM.",
            degrades_cluster=True,
        ),
        "outside": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"is not a member of region {format_values(v['region'])}: it has not joined yet, "
                "or it has left"
            ),
            advice=lambda v: (
                "if `stele layout` shows it as staged, admit it with `stele layout commit`; after "
                "the loss of all disks, run `stele restore --configure BACKUP`; if it has left, "
                f"stop it and remove it from the cluster file with `stele forget {v['nodes']}`"
            ),
            cause=(
                "The node is in the cluster file but not in the region's layout. This is a warning "
                "while the node is running."
            ),
        ),
        "edge-idle": FindingType(
            Severity.CRITICAL,
            symptom="has no node to send requests to",
            advice="start the nodes",
            cause="Every node fails the load balancer's health check.",
        ),
        "edge-skips": FindingType(
            Severity.WARNING,
            symptom=lambda v: f"sends no requests to ready nodes: {format_values(v['others'])}",
            advice="if this persists, check the network between the load balancer and these nodes",
            cause=(
                "The load balancer's health checks do not reach the nodes, or have not caught up "
                "yet."
            ),
            degrades_cluster=False,
        ),
    },
    "Problems that a node detects itself": {
        "disk": FindingType(
            Severity.CRITICAL,
            symptom="is low on disk space and rejects creates",
            advice="free some space or enlarge the disk; the node recovers without a restart",
            cause="The disk is full, or has less than `storage.disk_low_bytes` free.",
        ),
        "commits": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"has a slow disk: each write takes {format_numbers(v['commit_s'], '.1f')} s"
            ),
            advice="check the disk's health, and what else uses the disk",
            cause="fsync is slow because the disk is failing or busy.",
            degrades_cluster=False,
        ),
        "lag": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"responds slowly: its event loop lags by {format_numbers(v['lag_s'], '.1f')} s"
            ),
            advice="check its load with `stele top`, and what else runs on its machine",
            cause="The node is short of CPU time.",
        ),
        "slow": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                "is much slower than the other nodes: it takes "
                f"{format_numbers(v['lag_s'], '.2f')} s to respond to {format_values(v['others'])}"
            ),
            advice=(
                "check its disk, its CPU time and its network for lost packets; `stele top` shows "
                "its load"
            ),
            cause="Its disk is slow, it is short of CPU time, or its network loses packets.",
            degrades_cluster=False,
        ),
        "connections": FindingType(
            Severity.WARNING,
            symptom=lambda v: format_values(v["why"]),
            advice=(
                "make clients reuse their connections, raise the limit with `stele config set "
                "http.connections_max NUMBER`, or add nodes"
            ),
            cause="The node has reached its connection limit.",
        ),
        "memory": FindingType(
            Severity.WARNING,
            symptom=lambda v: format_values(v["why"]),
            advice=(
                "check its load with `stele top`; make clients send fewer large requests at once, "
                "or give the node more memory and raise http.memory_bytes_max"
            ),
            cause="Requests and unread responses have reached the node's memory limit.",
        ),
        "certificate": FindingType(
            Severity.WARNING,
            symptom=lambda v: format_values(v["why"]),
            advice=lambda v: f"renew it with `stele renew {v['nodes']}`; no restart is needed",
            cause=(
                "A certificate expires soon, has expired (critical), or cannot be loaded. An "
                "operator file on another host is reported until that host uses a newer one."
            ),
            advice_by_kind={
                **_OPERATOR_FILE_ADVICE,
                "clients": (
                    "replace the files named under [tls] in its cluster file; the node reloads them"
                ),
                "refused": "install a matching certificate and key; the node reloads them",
                "authority": ("replace the CA before it expires, with `stele rotate start`"),
            },
        ),
        "token-expiring": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"expires in {format_values(v['why'])}, used by {format_values(v['host'])}"
            ),
            advice=_advise_new_token,
            advice_by_kind=_TOKEN_FILE_ADVICE,
            cause=(
                "A token that was used within the last day expires soon. The warning ends when a "
                "newer token of the same name has taken its place, or when it is revoked."
            ),
            degrades_cluster=False,
        ),
        "token-expired": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: (
                f"expired {format_values(v['why'])} ago, so the requests of "
                f"{format_values(v['host'])} are rejected"
            ),
            advice=_advise_new_token,
            advice_by_kind=_TOKEN_FILE_ADVICE,
            cause=(
                "A client has sent an expired token within the last day. The finding ends when a "
                "newer token of the same name has taken its place, or when it is revoked."
            ),
        ),
        "token-tenants": FindingType(
            Severity.WARNING,
            symptom=lambda v: f"is valid for several tenants: {format_values(v['others'])}",
            advice=lambda v: (
                "issue a token under another name for each tenant that you need, switch the "
                f"applications over, and run `stele token revoke {first_value(v['arguments'])}`"
            ),
            cause=(
                "Tokens of one name were issued for different tenants. An application that was "
                "switched from one to another neither finds nor erases its earlier documents, "
                "although its erasures succeed. Repeat those erasures with `stele erase --tenant`. "
                "`stele token renew` never changes the tenant. This is only a note unless one of "
                "them is the default tenant, as after a forgotten --tenant."
            ),
            degrades_cluster=False,
            is_about_setup=True,
        ),
        "rotation-unfinished": FindingType(
            Severity.WARNING,
            symptom="still accepts its old credentials, because a rotation is unfinished",
            advice="give clients the new ca.crt and new tokens, then run `stele rotate finish`",
            cause="Old node files, operator files and tokens work until the rotation is finished.",
            degrades_cluster=False,
        ),
        "rotation-lagging": FindingType(
            Severity.WARNING,
            symptom=lambda v: format_values(v["why"]),
            advice=lambda v: f"update it with `stele rotate {first_value(v['phase'])}`",
            cause=(
                "The process missed a step of a rotation. It may reject new tokens, or accept old "
                "ones after the rotation (critical)."
            ),
            advice_by_kind={
                "service": lambda v: (
                    f"update it with `stele rotate {first_value(v['phase'])} --service "
                    "HOST:OPS_PORT`, unless it is not yours"
                ),
                "restart": _advise_restart_with_node_file,
            },
        ),
        "rotation-missed": FindingType(
            Severity.CRITICAL,
            symptom="runs with credentials that a rotation has retired",
            advice=lambda v: (
                "install its current node file with "
                f"`{copy_node_file_command(first_value(v['file']), first_value(v['host']))}`; "
                "a running node loads it within ten seconds"
            ),
            cause=(
                "The rotation was finished without this node. Its peers reject it, and it still "
                "accepts old tokens."
            ),
            advice_by_kind={"restart": _advise_restart_with_node_file},
        ),
        "provider": FindingType(
            Severity.WARNING,
            symptom=lambda v: format_values(v["why"]),
            advice="check that this host can reach the identity provider; the node keeps retrying",
            cause="The node cannot fetch the keys at `auth.jwks`.",
        ),
        "access-log": FindingType(
            Severity.WARNING,
            symptom=lambda v: f"has a gap in its access log: {format_values(v['why'])}",
            advice=(
                "free space for the log, create its directory, or check the program that reads it; "
                "this warning ends an hour after the last lost line"
            ),
            cause="The node could not write to `log.access`, and has served the requests anyway.",
        ),
        "access-log-off": FindingType(
            Severity.WARNING,
            symptom=lambda v: f"writes no access log, unlike {format_values(v['others'])}",
            advice="set log.access in the node's file, and restart the node",
            cause="A search of the access logs misses every request that this node serves.",
            degrades_cluster=False,
        ),
        "openness": FindingType(
            Severity.WARNING,
            symptom=(
                "accepts requests without authentication: it runs with insecure = true or "
                "--insecure"
            ),
            advice=(
                "allow only trusted machines to reach its ports, or create a secure cluster with "
                "`stele cluster new NAME --node NODE=HOST`"
            ),
            cause="The cluster listens beyond loopback without TLS or tokens.",
        ),
        "clock": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"has a clock that is {format_numbers(v['apart_s'], '.1f')} s off from "
                f"{format_values(v['others'])}"
            ),
            advice=lambda v: (
                "correct the clock and check that NTP is running; expiry and purging need clocks "
                f"that agree within {format_numbers(v['most_s'], 'g')} s"
            ),
            cause=(
                "Clock skew. Beyond `lifecycle.clock_skew_max_s` the finding is critical, and the "
                "node takes itself out of service. Network latency causes no false alarm."
            ),
        ),
        "clock-ahead": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"has a clock that jumped ahead by {format_durations(v['jump_s'])}: documents "
                "expire by the new time, but none is removed early for another "
                f"{format_durations(v['left_s'])}"
            ),
            advice=(
                "if the new time is wrong, correct the clocks before then; if it is right, wait or "
                "run `stele clocks --confirm`"
            ),
            cause="The nodes' clocks agree, but have advanced further than monotonic time.",
        ),
        "clock-back": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: (
                f"has a clock that jumped back by {format_durations(v['jump_s'])}: it rejects "
                f"documents with a TTL for another {format_durations(v['left_s'])}"
            ),
            advice=(
                "if the new time is wrong, correct the clocks; if it is right, run `stele clocks "
                "--confirm`"
            ),
            cause="The clocks of most nodes were set back.",
        ),
        "clock-unconfirmed": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                "has a new disk, and no node with an older disk has confirmed its clock: deleted "
                "documents, and expired ones that are older than its disk, stay on disk for up to "
                f"{format_durations(v['left_s'])}"
            ),
            advice="start any nodes that are down, or run `stele clocks --confirm`",
            cause=(
                "The cluster is new and a node has not started yet, or most disks were replaced. "
                "The wait continues after a restart. Takes and erasures do not wait."
            ),
        ),
        "downtime": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"was down for {format_durations(v['jump_s'])} according to its clock: documents "
                f"that expired meanwhile stay on disk for another {format_durations(v['left_s'])}"
            ),
            advice="check the date; if it is right, wait or run `stele clocks --confirm`",
            cause="The whole cluster was off, and a node cannot tell that from a clock jump.",
        ),
        "copy": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"runs on copied data files (detected at {format_utc_times(v['at_ms'])}), and no "
                "peer can confirm that they are current; an old copy lacks later creates and "
                "still serves documents that were deleted later"
            ),
            advice=lambda v: (
                "if you have newer files, put them back; if you have a newer backup, `stele "
                "restore BACKUP` replays its creates and deletes; then accept the data with "
                f"`stele trust --yes {v['node']}`"
            ),
            cause="The data directories of all replicas were restored from copies.",
        ),
        "damage": FindingType(
            Severity.WARNING,
            symptom=lambda v: f"found and repaired {format_counts(v['count'], 'corrupt record')}",
            advice="check the disk's health",
            cause="Records failed their checksum, and were fetched again from other replicas.",
            degrades_cluster=False,
        ),
        "damage-left": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: (
                f"found {format_counts(v['count'], 'corrupt record')} and has repaired only "
                f"{format_numbers(v['replaced'], ',')}"
            ),
            advice=(
                "start all other replicas and wait; if it persists while they run, none has an "
                "intact copy, so run `stele restore BACKUP`"
            ),
            advice_by_kind={
                "only-copy": (
                    "no other replica has a copy, so only `stele restore BACKUP` can repair them; "
                    "the record.damaged events in its log have the ids"
                ),
            },
            cause=(
                "Records failed their checksum, and no replica with an intact copy has responded "
                "yet."
            ),
        ),
        "damage-quarantined": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: (
                f"has quarantined {format_counts(v['count'], 'corrupt record')} that no other "
                "replica has; each document is lost, unless it had been deleted"
            ),
            advice=(
                "check the disk's health, and restore the documents with `stele restore BACKUP`, "
                "or give each up with `stele rm --erase --missing-ok ID`; /admin/quarantine on the "
                "node's operations port lists them"
            ),
            cause=(
                "Records failed their checksum. The other replicas have either purged these "
                "documents or never received them, and the node cannot tell which."
            ),
        ),
        "disk-unreadable": FindingType(
            Severity.WARNING,
            symptom="cannot read part of its database, and cannot confirm erasures",
            advice="check the disk and its connection; the node continues once the reads work",
            cause=(
                "The disk reports errors for the key files or a table. The node discards nothing, "
                "and tries again every second. It repairs a place as corrupt only after ten "
                "minutes in which the disk reads everything else."
            ),
        ),
        "keys-broken": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"has {format_counts(v['count'], 'page')} of keys with no intact copy, and cannot "
                "confirm erasures"
            ),
            advice="check the disk's health, and keep the other replicas up while it repairs them",
            cause=(
                "The same page failed its checksum in KEYS.0 and KEYS.1. The node checks every "
                "row, and then rebuilds the page from the keys that still work."
            ),
        ),
        "keys-lost": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"found {format_counts(v['count'], 'row')} whose key is missing from its key files"
            ),
            advice=(
                "check the disk's health, and keep the other replicas up: the node fetches the "
                "documents from them"
            ),
            cause=(
                "KEYS.0 and KEYS.1 are both corrupt, or partly outdated. A document without its "
                "key counts as a corrupt record. Any other such row is dropped or written again."
            ),
        ),
        "keys-repaired": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"repaired {format_counts(v['count'], 'page')} of a key file from the other copy"
            ),
            advice="nothing was lost; check the disk's health, unless the host has lost power",
            cause=(
                "KEYS.0 or KEYS.1 was corrupt, missing or outdated, or a power cut interrupted a "
                "write to it."
            ),
        ),
        "keys-unusable": FindingType(
            Severity.WARNING,
            symptom=lambda v: f"started with an empty database, because {format_values(v['why'])}",
            advice=(
                "keep the other replicas up until it is rebuilt, and copy or restore a data "
                "directory only as a whole"
            ),
            advice_by_kind={
                "mismatch": (
                    "keep the other replicas up until it is rebuilt; if none has the data, as "
                    "after copying all running nodes, run `stele recover`, which also gives the "
                    "steps for a host, and only then `stele trust --yes NODE`"
                ),
            },
            cause=(
                "KEYS.0 and KEYS.1 were removed or destroyed, or are from another time than the "
                "rest of the data directory. The node has set its old database aside. See "
                "[copying a node's directory](reference/failures.md#copying-a-nodes-directory)."
            ),
            degrades_cluster=False,
        ),
        "node-keys-unreadable": FindingType(
            Severity.WARNING,
            symptom=lambda v: f"cannot use its list of node keys ({format_values(v['why'])})",
            advice="repair the list before the node stops, because it cannot start without it",
            cause=(
                "The file that `storage.node_keys` names is missing or invalid. The node keeps "
                "serving with the keys that it has read. See "
                "[a missing key](encryption.md#a-missing-key)."
            ),
        ),
        "node-key-removed": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"still needs the node key {format_values(v['keys'])}, which has left its list"
            ),
            advice="put the key back, and do not stop the node until this finding is gone",
            advice_by_kind={
                "rejected": lambda v: (
                    "put the key back before the node stops; if the key is lost, keep a copy of "
                    f"the new list, and run `stele node-keys adopt {first_value(v['arguments'])}`"
                )
            },
            cause=(
                "The list was overwritten, or a key was removed before it was unused. The node has "
                "the key in memory, but could not start again. See "
                "[a missing key](encryption.md#a-missing-key)."
            ),
        ),
        "node-key-aside": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"lacks the node key {format_values(v['keys'])} for the old database "
                f"{format_values(v['file'])}"
            ),
            advice="put the key back if you want to recover that database; otherwise remove it",
            cause="A database that is set aside stays wrapped with the keys that it had.",
        ),
        "node-key-beside-data": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                "has its node key on the same file system as its data, in "
                f"{format_values(v['file'])}"
            ),
            advice="to protect the data from theft and snapshots, give it a disk of its own",
            advice_by_kind={
                "local": "this directory holds the key beside the data, so encrypt the disk"
            },
            cause=(
                "The node file, or the node's own list of keys, would be in every copy of the "
                "disk. See [encryption at rest](encryption.md)."
            ),
            is_about_setup=True,
        ),
        "unwrapped": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"has {format_counts(v['count'], 'page')} of keys without encryption at rest"
            ),
            advice="wait; the node wraps them in the background",
            advice_by_kind={
                "format": "once all nodes run this release, run `stele upgrade finalize`"
            },
            cause="Nodes encrypt their key files with the node key from cluster format 8 on.",
        ),
        "unwrapped-aside": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"has the old database {format_values(v['file'])} without encryption at rest"
            ),
            advice=_REMOVE_OLD_DATABASE_ADVICE,
            cause=(
                "The database was set aside before its keys were wrapped, and the node never "
                "changes it. Any copy of the disk reveals its content."
            ),
        ),
        "unchecked-aside": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"cannot tell whether the old database {format_values(v['file'])} is encrypted"
            ),
            advice=_REMOVE_OLD_DATABASE_ADVICE,
            cause=(
                "The cluster is older than encryption at rest, and this database's key files are "
                "missing, corrupt or unreadable. A copy of the disk may reveal its content."
            ),
        ),
        "sealing": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"is sealing its older rows ({format_numbers(v['progress'], '.0%')} done)"
            ),
            advice="wait; erasures take longer until it has finished",
            advice_by_kind={"paused": "free up space: sealing pauses while the disk is low on it"},
            cause=(
                "After the upgrade to cluster format 7, each node encrypts every existing row "
                "with a key of its own. A restart loses no progress."
            ),
        ),
        "sealing-rewrite": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                "is rewriting the files that held rows before they were sealed "
                f"({format_numbers(v['progress'], '.0%')} done)"
            ),
            advice="wait; erasures are confirmed once it has finished",
            cause="The unencrypted form of a row stays in the files until they are rewritten.",
        ),
        "removals": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: (
                f"purged {format_counts(v['count'], 'document')} that another node still holds as "
                "live"
            ),
            advice=(
                "keep the logs (the purge.contradicted events have the ids) and report this as a "
                "bug"
            ),
            cause="A bug in Stele: the check that follows each purge failed.",
        ),
        "orphans": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"has quarantined stale copies of {format_counts(v['count'], 'document')} that no "
                "replica knows"
            ),
            advice=(
                "clients cannot see these copies; check whether an old backup was restored, or a "
                "region came back; "
                "/admin/quarantine on the node's operations port lists them"
            ),
            cause=(
                "Copies arrived after their documents may have been deleted and purged, or a "
                "rebuilt replica had another document for a key than its peers."
            ),
            degrades_cluster=False,
        ),
        "quarantine": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"has quarantined stale copies of {format_counts(v['count'], 'document')} while it "
                "checks whether they were deleted"
            ),
            advice="keep all replicas up and wait",
            cause="Old copies arrived, and not every replica has responded about them yet.",
        ),
        "conflicts": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"saw {format_counts(v['count'], 'key')} with two different contents; the later "
                "content was discarded"
            ),
            advice=(
                "/admin/conflicts on the node's operations port lists them; clients must use a new "
                "key for each content, or store it with a put that names no level"
            ),
            cause="Two regions, or two nodes at W=1, accepted different creates for one key.",
        ),
        "comparisons": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"has not completed anti-entropy repair with {format_values(v['others'])} for "
                f"{format_durations(v['for_s'])}"
            ),
            advice=lambda v: f"check that these nodes are up, then run `stele repair {v['nodes']}`",
            cause="Anti-entropy rounds keep failing, or are too slow for the amount of data.",
        ),
        "purge": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"has blocked the purge of deleted documents for {format_durations(v['for_s'])} "
                f"({format_values(v['kind'])})"
            ),
            advice="check that it is up and can reach the other nodes, or replace it",
            cause=(
                "A purge needs the agreement of every replica. Deleted documents stay hidden "
                "meanwhile, so the delay costs only disk space."
            ),
            advice_by_kind={
                "fenced": "keep all nodes up and wait: it is being rebuilt from them",
                "lease": (
                    "restore its connections to the other replicas: they have not renewed its lease"
                ),
                "sweep": "wait: it is still removing documents that expired long ago",
                "floor": (
                    "wait: it has yet to learn from its peers which deletions were already purged"
                ),
                "differs": lambda v: (
                    f"run `stele repair {v['nodes']}`: its tombstones differ from those of other "
                    "replicas"
                ),
                "hints": "start the nodes for which it holds hints; `stele hints` lists them",
                "outbox": (
                    "restore the region that has not received its writes; `stele status` names it"
                ),
                "clock": (
                    "correct its clock, or run `stele clocks --confirm` if it jumped to the right "
                    "time"
                ),
                "layout": "wait for the layout change to finish; `stele layout` shows the progress",
                "minority": "start a majority of the replicas of its partitions",
            },
        ),
        "erasure-overdue": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"may hold erased content {format_durations(v['for_s'])} past the erasure deadline"
            ),
            advice=(
                "fix any other finding first; if there is none, the disk is too slow for "
                "the deadline, so run `stele config set lifecycle.erasure_deadline_s SECONDS`"
            ),
            cause="A full or slow disk, a wrong clock or replicas that are down delay erasure.",
        ),
        "erasure-undelivered": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"has writes for {format_values(v['others'])} that may erase content, and that are "
                f"{format_durations(v['for_s'])} past the erasure deadline"
            ),
            advice="start or replace the nodes that are down; `stele status` lists them",
            cause=(
                "A node keeps erased content until it receives the erasure, which waits in a hint, "
                "an outbox or a pending repair."
            ),
        ),
        "erasure-ahead": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                "rejects new documents of an erased subject or tenant until "
                f"{format_utc_times(v['at_ms'])}"
            ),
            advice=(
                "check `stele clocks`; if the time is right, use another subject or tenant until "
                "that date"
            ),
            cause="All clocks were ahead during an erasure, which covers documents up to its date.",
        ),
        "erasure-limit": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"has at least half of the {format_values(v['count'])} recent erasures that "
                f"{format_values(v['why'])} may have"
            ),
            advice=(
                "erase further subjects with `stele erase --subjects-from FILE`; erasures expire "
                "after lifecycle.tombstone_retention_s, but only while all nodes are up, so remove "
                "lost nodes with `stele forget NODE`"
            ),
            advice_by_kind={
                "operators": "erase further subjects through the HTTP API; erasures expire "
                "after lifecycle.tombstone_retention_s, but only while all nodes are up"
            },
            cause="Nodes keep each erasure of a subject, and limit their number for each tenant.",
            degrades_cluster=False,
        ),
        "stray-files": FindingType(
            Severity.NOTE,
            symptom=lambda v: f"has entries that erasure cannot reach: {format_values(v['file'])}",
            advice="move them out of its data directory; until then, receipts are incomplete",
            cause=(
                "The data directory has files that are not the node's, which may be copies of its "
                "data. The node looks for them when it starts, and during each erasure."
            ),
        ),
        "disk-keeps-keys": FindingType(
            Severity.NOTE,
            symptom=lambda v: f"may keep erased keys on its device: {format_values(v['why'])}",
            advice=(
                "if erasure must hold against someone who reads the device, move its data to XFS, "
                "or to ext4 without data=journal, and wipe the former disk"
            ),
            cause=(
                "The file system does not overwrite a sealing key in place, or keeps a copy. See "
                "[erasure and the disk](reference/erasure.md#erasure-and-the-disk)."
            ),
            is_about_setup=True,
        ),
        "no-discard": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"leaves deleted files on its device: {format_values(v['why'])} is mounted without "
                "discard"
            ),
            advice="in production, add the mount option discard",
            cause=(
                "Freed blocks keep old databases, and rows that were not sealed. Sealed rows stay "
                "unreadable."
            ),
            is_about_setup=True,
        ),
        "disk-unchecked": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"cannot check whether its disk keeps erased keys: {format_values(v['why'])}"
            ),
            advice="check that the storage overwrites files in place, and takes no snapshots",
            cause=(
                "The data is on an overlay, a network share or an unknown file system, the node "
                "cannot read /proc or /sys, or its directory has snapshots or a recycle bin."
            ),
            is_about_setup=True,
        ),
        "unwiped": FindingType(
            Severity.WARNING,
            symptom=lambda v: f"had a disk that erasure cannot reach ({format_values(v['why'])})",
            advice=lambda v: (
                "wipe or destroy that former disk, then confirm it with `stele wiped "
                f"{format_command_arguments(v['names'])}`; until then, receipts are incomplete"
            ),
            cause="A disk has left the cluster, and may still hold documents.",
            degrades_cluster=False,
        ),
        "warning": FindingType(
            Severity.WARNING,
            symptom=lambda v: format_values(v["why"]),
            advice="run `stele doctor` to diagnose the whole cluster",
            cause="The node reports a problem, and only some nodes were queried.",
        ),
    },
    "Problems that show only across nodes": {
        "hellos": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: (
                f"cannot connect to {format_values(v['others'])}: {format_values(v['why'])}"
            ),
            advice=lambda v: advice_for_rejection(
                first_value(v["why"]), first_value(v.get("rejection", ""))
            ),
            cause=(
                "The handshake fails because secrets, cluster files, certificates or releases "
                "differ."
            ),
        ),
        "returned": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"was replaced, but its former host {format_values(v['host'])} is trying to rejoin "
                "and is being rejected"
            ),
            advice=lambda v: (
                f"disable the old host with `{ssh_command(first_value(v['host']))} systemctl "
                "disable --now stele`"
            ),
            cause="A host that was replaced has started again.",
            degrades_cluster=False,
        ),
        "links": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"are running but cannot reach each other on {format_ports(v['ports'])}"
            ),
            advice=lambda v: (
                f"check the network and firewalls between {format_values(v['hosts'])}; the nodes "
                "then catch up by themselves"
            ),
            cause="A network partition, or a firewall that blocks the RPC port.",
            symptom_is_about_node_group=True,
        ),
        "links-of": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"cannot reach {format_values(v['others'])} on {format_ports(v['ports'])}, "
                "although all are running"
            ),
            advice=lambda v: (
                f"check the network and firewalls between {format_values(v['hosts'])}; the nodes "
                "then catch up by themselves"
            ),
            cause="A network partition separates some nodes from the rest.",
        ),
        "suspected": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"is considered failed or unreachable by {format_values(v['others'])}"
            ),
            advice=lambda v: (
                f"if this persists, check that {v['node']} is running and that these nodes can "
                "reach it"
            ),
            cause=(
                "The failure detector has not noticed a recovery yet. If the node itself was not "
                "queried, it may be down, and the finding is a warning."
            ),
            degrades_cluster=True,
        ),
        "hints": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"is missing {format_counts(v['count'], 'write')} that other nodes hold as hints"
            ),
            advice=lambda v: (
                "the hints are delivered automatically once it is up, has free disk space and can "
                f"reach {format_values(v['others'])}"
            ),
            cause="Hinted handoff: the node was unavailable when these writes arrived.",
        ),
        "owed": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"dropped hints for {format_values(v['others'])}, and must repair "
                f"{format_counts(v['count'], 'partition')} instead"
            ),
            advice="wait: the repair runs once all of these nodes are up",
            cause="Hints exceeded `hints.window_s` or a size limit. No data is lost.",
        ),
        "rebuild": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"is rebuilding {format_counts(v['count'], 'partition')} from its peers"
            ),
            advice="keep its peers up and wait; they serve these partitions meanwhile",
            cause=(
                "The node's disk was empty, corrupt or out of date, so its partitions are fenced."
            ),
        ),
        "probation": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"is on probation in {format_counts(v['count'], 'partition')}, where it does not "
                "vote on takes and new keys, and may not count for quorum reads"
            ),
            advice="keep its peers up and wait: a repair with them ends the probation",
            advice_by_kind={
                "unreachable": lambda v: (
                    f"bring back {format_values(v['others'])}, which it cannot reach: "
                    "the probation ends only after a repair with its peers"
                ),
            },
            cause=(
                "The node was rebuilt, or has replaced a corrupt record, so it may have lost "
                "writes that it acknowledged. This is a warning while a peer that it needs is "
                "unreachable. See [probation](reference/failures.md#probation)."
            ),
        ),
        "copies-silent": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: (
                "cannot be reached, and may hold the only good copy of "
                f"{format_counts(v['count'], 'partition')}: all other replicas are fenced"
            ),
            advice=lambda v: (
                f"run `stele start {v['nodes']}`; if that is impossible, `stele trust "
                f"{format_values(v['fullest'])}` continues without the data that only these nodes "
                "had"
            ),
            advice_by_kind={
                "brief": lambda v: (
                    f"run `stele start {v['nodes']}`; after five minutes without that data, `stele "
                    "doctor` shows how to continue"
                ),
            },
            cause="The replicas that are up wait to be rebuilt from a replica that is down.",
            symptom_is_about_node_group=True,
        ),
        "copies-doubted": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: (
                f"all replicas of {format_counts(v['count'], 'partition')} are fenced, so none "
                "can be rebuilt from another"
            ),
            advice=lambda v: (
                (
                    "if the data is lost, `stele restore BACKUP` brings it back, which a single "
                    "host does by itself once it can read its backup; otherwise, "
                )
                * (v.get("kind") == "backup")
                + "choose the node with the most complete data: `stele trust "
                f"{format_values(v['fullest'])}`"
            ),
            cause=(
                "Every replica has lost its data, or cannot confirm that its data is current. If "
                "the nodes have set their databases aside, "
                "[recover those](reference/failures.md#copying-a-nodes-directory) first."
            ),
            symptom_is_about_node_group=True,
        ),
        "settings": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"has different settings than {format_values(v['others'])}: "
                f"{format_values(v['keys'])}"
            ),
            advice=lambda v: f"correct its cluster file, then run `stele restart {v['nodes']}`",
            advice_by_kind={
                "override": (
                    "a change of the settings has not reached all nodes; fix their "
                    "connections, and compare the values with `stele config get`"
                ),
            },
            cause="The cluster file was edited on some hosts only, or a node was not restarted.",
            degrades_cluster=False,
        ),
        "settings-overridden": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"ignores {format_values(v['keys'])} in its file, because the cluster has another "
                "value"
            ),
            advice=lambda v: (
                "remove the value from the file, or return to it with `stele config unset "
                f"{first_value(v['keys'])}`"
            ),
            cause="`stele config set` takes precedence over the files.",
        ),
        "settings-restart": FindingType(
            Severity.WARNING,
            symptom=lambda v: f"uses the old value of {format_values(v['keys'])} until it restarts",
            advice="run `stele restart --all`",
            cause="A setting that needs a restart was changed after the node had started.",
            degrades_cluster=False,
        ),
        "settings-failed": FindingType(
            Severity.WARNING,
            symptom=lambda v: f"cannot apply {format_values(v['keys'])}: {format_values(v['why'])}",
            advice=lambda v: f"fix that, or run `stele config unset {first_value(v['keys'])}`",
            cause="The value conflicts with another setting of the node, or its port is in use.",
            degrades_cluster=False,
        ),
        "settings-range": FindingType(
            Severity.WARNING,
            symptom=lambda v: f"has a risky setting: {format_values(v['why'])}",
            advice=lambda v: {
                "cluster": "check the unit, and set another value or run `stele config unset "
                f"{first_value(v['keys'])}`",
                "pinned": "check the unit, correct the chart's values, and run `helm upgrade`",
                "fixed": "to change it, restore a backup into a new cluster",
            }.get(
                first_value(v["kind"]),
                "check the unit, correct the nodes' files, and run `stele restart --all`",
            ),
            cause="A setting is outside the range in which the manual's promises hold.",
            degrades_cluster=False,
        ),
        "edge-settings": FindingType(
            Severity.WARNING,
            symptom="was configured for other settings than the nodes use",
            advice="run `stele restart edge`",
            cause="The settings were changed through the admin API, or a change was interrupted.",
            degrades_cluster=False,
        ),
        "one-host": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"are stored only on the host {format_values(v['host'])}, and are unavailable "
                "while it is down"
            ),
            advice="to survive its loss, add two more, each with `stele add NODE=HOST`",
            cause="All nodes of this secure cluster have the same address.",
            is_about_setup=True,
        ),
        "settings-unread": FindingType(
            Severity.NOTE,
            symptom="did not report its settings, so they were not compared with the others",
            advice="run `stele doctor` again; if this persists, check the node's log",
            cause="The request for its settings failed.",
        ),
        "credentials-unread": FindingType(
            Severity.NOTE,
            symptom="did not report the credentials in use, so their expiry was not checked",
            advice="run `stele doctor` again; if this persists, check the node's log",
            cause="The request failed.",
        ),
        "few-copies": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"have a replication factor of {format_numbers(v['copies'], ',')} on "
                f"{format_counts(v['count'], 'host')}, so some requests fail while any node is down"
            ),
            advice=lambda v: (
                f"{'add a third host, then ' * (v['count'] == 2)}raise it with "
                "`stele config set replication.copies 3`"
            ),
            cause="The cluster was created with fewer than three nodes, or with fewer copies.",
            degrades_cluster=False,
        ),
        "restored-copies": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"have a replication factor of {format_numbers(v['copies'], ',')}, but had "
                f"{format_numbers(v['count'], ',')} at the restored backup"
            ),
            advice=lambda v: (
                "once there are enough nodes, raise it with `stele config set replication.copies "
                f"{v['count']}`, or accept it with `stele config set replication.copies "
                f"{v['copies']} --no-wait`"
            ),
            cause="A backup was restored into a cluster with fewer copies.",
            degrades_cluster=False,
        ),
        "backup": FindingType(
            Severity.WARNING,
            symptom=lambda v: f"were last fully backed up {format_durations(v['for_s'])} ago",
            advice=f"take a backup with `stele backup DIRECTORY`; {_NO_BACKUP_ADVICE}",
            cause="No backup has completed for 26 hours. This is only a note without `secure`.",
        ),
        "no-backup": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                "have a single copy, and no known complete backup"
                if first_value(v.get("kind", "")) == "single"
                else "have no known complete backup"
            ),
            advice=(
                "take a backup with `stele backup DIRECTORY`; to keep it seconds behind, see "
                f'"Following" in docs/backup.md; {_NO_BACKUP_ADVICE}'
            ),
            advice_by_kind={
                "chart": (
                    "take a backup with `stele backup DIRECTORY`; to keep it up to date, see "
                    '"Back up and restore" in docs/kubernetes.md'
                ),
            },
            cause="The cluster holds documents, is secure or keeps a single copy, and no node "
            "knows of a backup. This is only a note without `secure`.",
            degrades_cluster=False,
            is_about_setup=True,
        ),
        "backup-ahead": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: (
                "are older than their backup, so its follower has stopped updating it"
                if v.get("kind") == "closed"
                else "are older than their backup, so erased ones may be served, and revoked "
                "tokens accepted"
            ),
            advice=(
                "run `stele restore BACKUP`; but if another cluster has written to that backup, "
                "stop one of the two, or follow a new location with --take-over"
            ),
            cause="All disks were lost or rolled back, or another cluster has taken over the "
            "followed backup. The follower has stopped updating it.",
            advice_by_kind={"closed": "run `stele restore BACKUP`; the follower then resumes"},
        ),
        "backup-closed": FindingType(
            Severity.CRITICAL,
            symptom=(
                "rejects clients, because the cluster lacks erasures, deletes or revocations that "
                "its backup has"
            ),
            advice=(
                "run `stele restore BACKUP`, which opens the cluster; or, to serve erased "
                "documents and accept revoked tokens again, run `stele backup --accept-loss`"
            ),
            cause="All disks were lost or rolled back, and the follower has closed the cluster.",
        ),
        "backup-wait": FindingType(
            Severity.WARNING,
            symptom="rejects clients until the follower has compared the cluster with its backup",
            advice=WAIT_ADVICE,
            cause="All nodes have been stopped, so their disks may have been rolled back. The "
            "follower does not run, or cannot read the backup or a node.",
        ),
        "backup-lagging": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"have had no complete update of their backup for {format_durations(v['for_s'])}"
            ),
            advice=(
                "check that all nodes and the backup's follower are running, and read the "
                "follower's log; if that backup is retired, run `stele backup --unfollow`"
            ),
            cause="The followed backup is over a minute behind, so new erasures do not become "
            "`backed_up`. The first update of a large cluster can take that long.",
        ),
        "check-failed": FindingType(
            Severity.WARNING,
            symptom=lambda v: f"failed at {format_utc_times(v['at_ms'])}",
            advice=(
                "`journalctl -u stele-check` shows why; fix that, and repeat the check with "
                "`systemctl start stele-check`"
            ),
            cause="The timer of `stele install` could not verify the backup, or the doctor "
            "found a problem. The warning ends with the next successful check.",
            degrades_cluster=False,
        ),
        "backup-damaged": FindingType(
            Severity.CRITICAL,
            symptom="is a backup with a missing or corrupt file, so its restore would fail",
            advice=lambda v: (
                f"copy the data again with `stele backup {first_value(v['arguments'])} --heal`, "
                "wherever that backup is written"
            ),
            cause="A verification or the follower has found the damage. A follower heals its own "
            "backup once all nodes are up. The finding also ends when `stele backup verify` "
            "passes. If the backup was removed instead, run `stele doctor` on its host, or verify "
            "its S3 URL once more.",
        ),
        "backup-same-disk": FindingType(
            Severity.WARNING,
            symptom="is a backup on the same file system as the data, and would be lost with it",
            advice=lambda v: (
                "mount its disk or share, or move the backup to another disk; to accept the risk, "
                f"run `stele backup {first_value(v['arguments'])} --allow-same-disk`"
            ),
            cause="The backup of a secure host is older than this check, or the host was restored "
            "from a local copy, or the target's share is not mounted.",
            degrades_cluster=False,
        ),
        "backup-unencrypted": FindingType(
            Severity.WARNING,
            symptom="were last backed up without encryption",
            advice=(
                "install backup.key wherever backups run, or give them the option --plaintext; "
                'to create that key, see "Changing keys" in docs/reference/backup.md'
            ),
            cause="An earlier release took the latest backup without a key file.",
        ),
        "backup-recipient": FindingType(
            Severity.WARNING,
            symptom=lambda v: f"have a backup that {format_values(v['names'])} can no longer open",
            advice=(
                "install the current backup.key wherever backups run, or confirm the removal in "
                'that file with the line "# removed: PUBLIC_KEY"; then run the backup again'
            ),
            cause="A backup ran with a key file that lacks one of its recipients.",
        ),
    },
    "Regions and layout changes": {
        "region-silent": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: (
                f"cannot be reached from here: no response from {format_values(v['names'])}"
            ),
            advice="check that its hosts are up, and check the network and firewalls on the way",
            cause="The region is down, or unreachable from the machine that runs `stele`.",
        ),
        "region-lost": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: (
                f"cannot be reached from here: no response from {format_values(v['names'])}; "
                f"{format_values(v['others'])} lost contact at {format_utc_times(v['since_ms'])}"
            ),
            advice=lambda v: (
                "check that its hosts are up, and check the network and firewalls on the way; if "
                f"the region is permanently lost, `stele region gone {format_values(v['region'])}` "
                "lets the others continue without it"
            ),
            advice_by_kind={
                "brief": (
                    "check that its hosts are up, and check the network and firewalls on the way; "
                    f"{_REGION_RUNBOOK}"
                ),
            },
            cause="The region is down, or cut off from both you and the other regions.",
        ),
        "region-cut-off": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"has had no connection to region {format_values(v['region'])} since "
                f"{format_utc_times(v['since_ms'])}; the two have queued "
                f"{format_counts(v['count'], 'write')} for each other, and tombstones cannot be "
                "purged"
            ),
            advice=lambda v: (
                f"check that region {format_values(v['region'])} is up, and check the network and "
                f"firewalls between the regions ({format_ports(v['ports'])}); both then catch up "
                "by themselves"
            ),
            cause="A network partition between regions.",
        ),
        "region-blocks-takes": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                "has no quorum that the other regions can reach, so in "
                f"{format_values(v['others'])}, takes and puts fail; a secret can "
                "still be taken if the region that created it can be reached"
            ),
            advice=lambda v: (
                "start its nodes, or repair the network; if the region is permanently lost, `stele "
                f"region gone {format_values(v['region'])}` continues without it, which loses the "
                "writes that only this region has and the secrets that it created, and the region "
                "must then be rebuilt"
            ),
            advice_by_kind={"brief": f"start its nodes, or repair the network; {_REGION_RUNBOOK}"},
            cause="The region is down or cut off, or has too few nodes up for a majority.",
        ),
        "region-behind": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"may lack writes from region {format_values(v['region'])}, because "
                f"{format_values(v['slowest'])} has not confirmed for "
                f"{format_durations(v['lag_s'])} that all its own writes have arrived"
            ),
            advice=lambda v: (
                f"check `stele logs {format_command_arguments(v['slowest'])}`, and the network "
                "between the regions"
            ),
            advice_by_kind={
                "unresponsive": lambda v: (
                    f"bring back {format_values(v['slowest'])}; the other nodes send their writes "
                    "without it"
                ),
            },
            cause=(
                "A region's watermark advances only as far as that of its slowest node. A node "
                "that is down stops the watermark, even if it has no unsent writes."
            ),
        ),
        "region-log": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"has an outbox for region {format_values(v['region'])} that is "
                f"{format_numbers(v['fullness'], '.0%')} full"
            ),
            advice=lambda v: (
                f"restore region {format_values(v['region'])}; at 100% the oldest writes are "
                "dropped and their partitions are repaired instead, which is slower but loses no "
                "data"
            ),
            cause="Writes for an unreachable region are approaching `regions.outbox_bytes_max`.",
        ),
        "region-owed": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"has a pending repair of {format_counts(v['count'], 'partition')} with region "
                f"{format_values(v['region'])}"
            ),
            advice="wait: the repair runs once all replicas are up",
            cause="An outbox overflowed, or a disk was lost with unsent writes.",
        ),
        "regions-gone": FindingType(
            Severity.CRITICAL,
            symptom="have declared each other gone, so no node serves requests",
            advice=lambda v: (
                f"run `stele region back {format_values(v['region'])}`, then the same for the "
                "other regions; `stele doctor` then names the node to rebuild from"
            ),
            cause="`stele region gone` was run on both sides of a network partition.",
            symptom_is_about_node_group=True,
        ),
        "region-gone-unheard": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"was declared gone, but {format_values(v['names'])} may not know that yet, so "
                "purging is blocked"
            ),
            advice=lambda v: (
                f"start {format_values(v['names'])}, or repair the network to these nodes"
            ),
            cause="Some nodes were unreachable when `stele region gone` ran.",
        ),
        "region-gone-runs": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                "was declared gone, so its running nodes serve no requests: "
                f"{format_values(v['names'])}"
            ),
            advice=lambda v: (
                "rebuild it from another region with `stele region back "
                f"{format_values(v['region'])}`"
            ),
            cause="A region that was declared gone is running again.",
        ),
        "region-gone": FindingType(
            Severity.NOTE,
            symptom="was declared gone: the other regions do not wait for it",
            advice=lambda v: (
                "if it is permanently lost, remove it from the cluster file with `stele forget "
                f"{format_command_arguments(v['names'])}`; run `stele region back "
                f"{format_values(v['region'])}` once it has nodes again"
            ),
            cause="An operator ran `stele region gone`.",
            is_about_setup=True,
        ),
        "region-outside": FindingType(
            Severity.WARNING,
            symptom="is in the cluster file, but has not been added to the cluster",
            advice=lambda v: (
                "repeat the command that was to add it, or stop its nodes and remove them with "
                f"`stele forget {format_command_arguments(v['names'])}`"
            ),
            cause="`stele add` was interrupted, or ran with `--no-wait`.",
            is_about_setup=True,
        ),
        "region-left": FindingType(
            Severity.NOTE,
            symptom="has left the cluster",
            advice=lambda v: (
                # The steps depend on how the nodes run. A first host also has the backup.
                f"run `stele region retire {format_values(v['region'])}`, which prints what to do "
                f"with {format_values(v['names'])}"
            ),
            cause="An operator ran `stele region retire`.",
            is_about_setup=True,
        ),
        "layout": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"is rebalancing, with {format_values(v['left'])} of "
                f"{format_counts(v['count'], 'replica')} left to move: {format_values(v['phase'])}"
            ),
            advice="no action is needed; `stele layout --watch` shows the progress",
            cause="Nodes are joining or leaving, or weights have changed.",
        ),
        "zones": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"has nodes only in zones {format_values(v['zones'])}, so "
                f"{format_numbers(v['count'], ',')} of the {format_numbers(v['copies'], ',')} "
                "copies of each document share a zone, and an outage of that zone leaves no "
                "majority"
            ),
            advice="add a node in another zone; `stele layout` lists the zones",
            cause="The region has fewer zones than copies.",
            is_about_setup=True,
        ),
        "layout-waits": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"cannot continue its layout change without {format_values(v['names'])}"
            ),
            advice=lambda v: (
                f"run `stele start {format_command_arguments(v['names'])}`, or `stele replace "
                f"{format_command_arguments(v['names'])}` if the disk is lost"
            ),
            advice_by_kind={
                "brief": lambda v: f"run `stele start {format_command_arguments(v['names'])}`"
            },
            cause="A layout change needs every member of the region, and a member is down.",
        ),
        "layout-stuck": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"has made no progress with its layout change for {format_durations(v['for_s'])}: "
                f"{format_values(v['slowest'])} has {format_values(v['left'])} left"
            ),
            advice=lambda v: (
                f"start all peers of {format_values(v['slowest'])}; if a region is permanently "
                "lost, declare that with `stele region gone REGION`"
            ),
            cause="A node cannot hand over its data or its hints.",
        ),
    },
    "Results of `stele repair`": {
        "begun": FindingType(
            Severity.NOTE,
            symptom=lambda v: f"started {format_counts(v['count'], 'partition comparison')}",
            advice="",
            cause="`stele repair` returned without waiting for the repair.",
        ),
        "repaired": FindingType(
            Severity.NOTE,
            symptom=lambda v: (
                f"compared {format_counts(v['count'], 'partition replica')} with its peers; sent "
                f"{format_counts(v['pushed'], 'document')}, fetched "
                f"{format_numbers(v['pulled'], ',')}"
            ),
            advice="",
            cause="`stele repair` has finished.",
        ),
    },
    "Databases on the machine that runs `stele`": {
        "removed": FindingType(
            Severity.CRITICAL,
            symptom="is writing to a database whose files were removed, and will lose these writes",
            advice=lambda v: (
                f"run `stele restart {v['nodes']}` to open the database that is there now"
            ),
            cause="The data directory was deleted or replaced while the node was running.",
        ),
        "no-database": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: f"has no database in {format_values(v['directory'])}",
            advice=lambda v: (
                "mount the disk again or restore a copy; otherwise rebuild the node from its "
                f"peers with `stele replace {v['nodes']}`"
            ),
            cause="The disk is not mounted, or the data directory was deleted.",
        ),
        "no-databases": FindingType(
            Severity.CRITICAL,
            symptom=lambda v: f"have no database in {format_values(v['directory'])}",
            advice=lambda v: (
                "mount the disks again or restore copies; otherwise create a cluster with `stele "
                f"up --cluster NEW --like {format_values(v['root'])}` and fill it with `stele "
                "restore BACKUP --cluster NEW`"
            ),
            advice_by_kind={
                "backup": lambda v: (
                    "mount the disk again; if it is lost, restore the backup with `stele replace "
                    f"{v['node']}`"
                ),
            },
            cause="The data directories of all nodes are missing.",
            symptom_is_about_node_group=True,
        ),
        "recoverable": FindingType(
            Severity.WARNING,
            symptom=lambda v: (
                f"has moved a database that can still be read to {format_values(v['directory'])}"
            ),
            advice=(
                "run `stele recover` to restore that database, which may hold the only copy of "
                "some documents; it then shows whether a node must be trusted"
            ),
            cause=(
                "Its key files did not match its tables, its MANIFEST or CURRENT file was lost, or "
                "an older release mistook an unfinished write for corruption."
            ),
        ),
        "aside": FindingType(
            Severity.NOTE,
            symptom=lambda v: f"has an old database in {format_values(v['directory'])}",
            advice=_REMOVE_OLD_DATABASE_ADVICE,
            advice_by_kind={
                "last": (
                    "keep it unless you have restored a backup, because it may hold the only copy "
                    "of some documents"
                ),
            },
            cause=(
                "The node was replaced, or its database was corrupt. Stele never deletes such a "
                "directory."
            ),
        ),
    },
}

FINDING_TYPES_BY_CODE: Final[Mapping[str, FindingType]] = {
    code: entry for section in FINDING_TYPES_BY_CATEGORY.values() for code, entry in section.items()
}
