"""The troubleshooting page, from the catalog of findings and the Prometheus alert rules."""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from kvnode.views.catalog import FINDING_TYPES_BY_CATEGORY, FINDING_TYPES_BY_CODE, FindingCode
from kvnode.views.findings import describe_finding, make_finding
from kvnode.views.rejections import ADVICE_BY_REJECTION
from kvnode.views.templates import FindingType, FindingValues
from scripts.reference.markdown import paragraph, table

RULES: Final = Path(__file__).parents[2] / "deploy" / "prometheus" / "rules.yml"
#: Example values for the findings' messages.
EXAMPLE_VALUES: Final = FindingValues(
    kind="", why="REASON", reasons="rebuilding 3 partitions",
    others=["a2", "a3"], names=["b1", "b2"],
    fullest="a3", slowest="b2", region="b", zones=["z1", "z2"], host="HOST", hosts="HOSTS",
    port=10101, ports=[9101, 9102], log="LOG", directory="DIR", root="var", keys="KEYS",
    phase="PHASE", count=2, copies=3, replaced=1, pushed=2, pulled=2, left=1, fullness=0.6,
    progress=0.4,
    apart_s=3.0, commit_s=0.5, for_s=600.0, jump_s=7_200.0, lag_s=20.0, left_s=600.0, most_s=5.0,
    at_ms=1_767_225_600_000, since_ms=1_767_225_600_000, file="FILE", arguments="NAME",
)  # fmt: skip
EXAMPLE_VALUES_BY_KIND: Final = {
    "operator-copy": FindingValues(arguments="--cluster DIR renew", file="operator.stele"),
    "token-file": FindingValues(file="/etc/stele/tokens/shop"),
}
#: A reason that each finding really gives, in place of REASON.
_EXAMPLE_REASONS: Final[Mapping[FindingCode, str]] = {
    "taken": "port 10101 is used by a node of cluster 5e1f, but a1 belongs to cluster 9c2a",
    "hangs": "no response within 2 s",
    "silent": "reported by its peers",
    "barred": "its certificate has expired",
    "moved": "a2 responded at the address of a1",
    "connections": "recently rejected new clients: the limit of 10,000 connections was reached",
    "memory": "recently rejected large requests: clients reached their memory limit of 256 MiB",
    "certificate": "has a certificate that expires in 9 days",
    "token-expiring": "3 days",
    "token-expired": "10 min",
    "rotation-lagging": "is connected with earlier credentials",
    "provider": "cannot fetch the identity provider's keys (using the cached keys): Connection "
    "refused",
    "access-log": "12 lines could not be written to /var/log/stele/access.log (No space left on "
    "device)",
    "keys-unusable": "its key files are newer than its tables",
    "node-keys-unreadable": "/etc/stele/node.keys: cannot read the node keys (Permission denied)",
    "erasure-limit": "tenant shop",
    "disk-keeps-keys": "btrfs at /var/lib is a copy-on-write file system",
    "no-discard": "ext4 at /var/lib",
    "disk-unchecked": "overlay at / does not show how it stores files",
    "unwiped": "its disk was replaced, emptied or rolled back",
    "warning": "is low on disk space",
    "hellos": "cluster secret differs",
    "settings-failed": "the process's limit on open files allows only 900",
    "settings-range": "gossip.interval_s = 0.02 is outside its working range (0.1 to 10)",
}
_EXAMPLE_VALUES_BY_CODE: Final[Mapping[FindingCode, FindingValues]] = {
    "purge": FindingValues(kind="unreachable"),
    "erasure-limit": FindingValues(count=50_000),
    "settings-failed": FindingValues(keys="http.connections_max"),
}
#: The same for the alerts' label ``reason``.
_EXAMPLE_REASONS_BY_ALERT: Final = {"StelePurgeStuck": "hints", "SteleHintsDropped": "overflow"}
_INTRODUCTION: Final = """
Start with `stele doctor`. It lists each problem, worst first, with a command that you can paste.
This page explains every [finding](#findings) that it reports and every [Prometheus alert](#alerts).
The doctor prints each finding's code in brackets. Names and numbers below are examples.
"""
_DEGRADED: Final = """
`stele status` reports the cluster as degraded, and exits with 1, if a member or the load balancer
is not ready, if a member suspects or cannot reach another, or if there is a critical finding or a
warning. Only the warnings about nodes that are not members, and these about speed, the setup, past
damage and work that you can plan, leave the state as it is:
{tolerated}.
`stele doctor` fails for them too. It shows a note about the setup only once, unless you pass
`--all`. A node that is down or not ready is only a
warning while so few nodes of its region are out that every document keeps a majority of replicas.
"""
_COMMON_SITUATIONS: Final = (
    ("a node, disk or host is lost", "[Recovering from a loss](operate.md#recovering-from-a-loss)"),
    ("a region is lost", "[Losing a region](regions.md#losing-a-region)"),
    ("creates return 507: disk full", "[Disks](reference/failures.md#disks)"),
    ("requests return 503 or 504", "[What 503 and 504 mean](guarantees.md#what-503-and-504-mean)"),
    ("requests return 401 or 403", "[Rejected requests](credentials.md#rejected-requests)"),
    (
        "the nodes run without the native core",
        "[Installation](reference/build.md#when-there-is-no-core)",
    ),
)


def blocks() -> list[str]:
    """Return the Markdown blocks of the troubleshooting page."""
    page = [
        "# Troubleshooting",
        paragraph(_INTRODUCTION),
        table(("situation", "see"), _COMMON_SITUATIONS),
    ]
    tolerated = ", ".join(
        f"`{code}`"
        for code, entry in FINDING_TYPES_BY_CODE.items()
        if entry.degrades_cluster is False
    )
    page += ["## Findings", paragraph(_DEGRADED.format(tolerated=tolerated))]
    for title, entries in FINDING_TYPES_BY_CATEGORY.items():
        rows = [row for code, entry in entries.items() for row in _finding_rows(code, entry)]
        page += [f"### {title}", table(("code", "severity", "symptom", "cause", "fix"), rows)]
    fixes = [
        (kind.name.lower().replace("_", " "), _as_sentence(fix))
        for kind, fix in ADVICE_BY_REJECTION.items()
    ]
    return [
        *page,
        "### Rejected connections",
        "The fix for `barred` and `hellos` depends on the reason in the message.",
        table(("problem", "fix"), fixes),
        "## Alerts",
        "[Monitoring](operate.md#prometheus) shows how to install these rules.",
        table(("alert", "severity", "symptom", "cause and fix"), _alert_rows()),
    ]


def _finding_rows(code: FindingCode, entry: FindingType) -> Iterator[tuple[str, ...]]:
    example = EXAMPLE_VALUES | _EXAMPLE_VALUES_BY_CODE.get(code, {})
    example["why"] = _EXAMPLE_REASONS.get(code, example["why"])
    message = describe_finding(make_finding(code, "a1", **example))
    advice = _as_sentence(message.advice) or "None needed."
    if message.advice in ADVICE_BY_REJECTION.values():
        advice = "See [rejected connections](#rejected-connections)."
    yield f"`{code}`", entry.severity.value, message.symptom, entry.cause, advice
    for kind in entry.advice_by_kind:
        values = example.copy()
        values["kind"] = kind
        values.update(EXAMPLE_VALUES_BY_KIND.get(kind, {}))
        yield (
            "",
            "",
            f"with kind `{kind}`",
            "",
            _as_sentence(describe_finding(make_finding(code, "a1", **values)).advice),
        )


def _as_sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}." if text else ""


def _alert_rows() -> Iterator[tuple[str, ...]]:
    """Yield a row for each alert. Regexes parse the rules, because Stele has no YAML dependency."""
    for rule in RULES.read_text(encoding="utf-8").split("- alert: ")[1:]:
        (severity,) = re.findall(r"severity: (\w+)", rule)
        (summary,), (advice,) = (
            re.findall(rf'(?m)^ +{key}: "(.*)"$', rule) for key in ("summary", "do")
        )
        name = rule.split()[0]
        if reason := _EXAMPLE_REASONS_BY_ALERT.get(name):
            summary = summary.replace("{{ $labels.reason }}", reason)
        yield f"`{name}`", severity, _placeholders(summary), _placeholders(advice)


def _placeholders(template: str) -> str:
    """Replace ``{{ $labels.node }}`` by NODE, and ``{{ $value }}`` by N."""
    named = re.sub(r"\{\{ \$labels\.(\w+) \}\}", lambda label: label[1].upper(), template)
    return re.sub(r"\{\{ \$value.*?\}\}", "N", named)
