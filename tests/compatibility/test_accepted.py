"""Every intended change has an upgrade step in the changelog."""

import re

from tests.compatibility.accepted import DIFFERENCES, EDITS
from tests.support.project import ROOT

#: Fewer words could be part of any step.
QUOTED_WORDS_MIN = 4


def missing_steps(quotes: list[str], changelog: str) -> list[str]:
    """Return the quotes that the upgrade steps of the changelog's first section lack."""
    newest = re.split(r"(?m)^## ", changelog)[1]
    steps = re.split(r"(?m)^### ", newest.partition("\n### Upgrade steps\n")[2])[0]
    return [
        quote
        for quote in quotes
        if len(words := quote.split()) < QUOTED_WORDS_MIN
        or " ".join(words) not in " ".join(steps.split())
    ]


def test_every_accepted_change_quotes_its_upgrade_step() -> None:
    quotes = [change.upgrade_step for change in (*DIFFERENCES, *EDITS)]
    assert missing_steps(quotes, (ROOT / "CHANGELOG.md").read_text()) == []


def test_only_the_newest_upgrade_steps_count() -> None:
    changelog = (
        "# Changelog\n## Unreleased\n### Upgrade steps\n- Pass `--alone` to\n  confirm a restore.\n"
        "### Added\n- A command lists the nodes.\n"
        "## 0.9.0\n### Upgrade steps\n- Take a new backup.\n"
    )
    wrong = ["A command lists the nodes", "Take a new backup", "a restore", ""]
    assert missing_steps(["Pass `--alone` to confirm", *wrong], changelog) == wrong
