"""The troubleshooting page, from the catalog of findings."""

from typing import Final

from kvnode.views.catalog import FINDING_TYPES_BY_CATEGORY, FINDING_TYPES_BY_CODE
from scripts.reference.markdown import paragraph, table

_INTRODUCTION: Final = """
Start with `stele doctor`. It lists each problem, worst first, with its code in brackets and a fix
that you can paste. This page has the cause behind [each code](#findings). Every
[Prometheus alert](../deploy/prometheus/rules.yml) has its fix in the annotation `do`.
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
        rows = [(f"`{code}`", entry.severity.value, entry.cause) for code, entry in entries.items()]
        page += [f"### {title}", table(("code", "severity", "cause"), rows)]
    return page
