"""Whatever names a page or a make target names one that exists.

``tests/unit/cluster/commands/test_commands.py`` checks the links between pages, with their anchors.
"""

import re

import pytest

from tests.support.pages import PAGES, README, anchors, matches_output

ROOT = README.parent
DOCS = ROOT / "docs"
SOURCES = ("cluster", "deploy", "docservice", "kvnode", "scripts", "tests")
SUFFIXES = {".py", ".md", ".yaml", ".yml", ".tpl", ".txt", ".json", ".cfg", ".html", ".js", ".mjs"}
#: Messages and generated files of earlier releases name these pages, so they must stay.
NAMED_BY_RELEASES = (
    *("add-remove-nodes", "backup", "capacity", "deploy", "edge", "install", "kubernetes"),
    *("internals/performance", "redis", "troubleshooting", "upgrade"),
)


def test_messages_alerts_and_comments_name_existing_pages():
    files = [file for name in SOURCES for file in (ROOT / name).rglob("*")]
    files = [*(file for file in files if file.suffix in SUFFIXES), *ROOT.glob("*.md")]
    named = {
        (page, anchor, str(file.relative_to(ROOT)))
        for file in [*files, ROOT / "Makefile", ROOT / "pyproject.toml"]
        for page, anchor in re.findall(
            r"\bdocs/([\w/-]+\.(?:md|py|png|svg))(?:#([\w-]+))?", file.read_text("utf-8")
        )
    }
    assert ("upgrade.md", "", "kvnode/topology/formats.py") in named
    assert [
        (page, anchor, file)
        for page, anchor, file in sorted(named)
        if not (DOCS / page).exists() or (anchor and anchor not in anchors(DOCS / page))
    ] == []


def test_pages_that_earlier_releases_name_still_exist():
    assert [name for name in NAMED_BY_RELEASES if not (DOCS / f"{name}.md").exists()] == []


def test_table_of_contents_lists_every_page():
    listed = set(re.findall(r"\]\(([^)#]+)", (DOCS / "README.md").read_text("utf-8")))
    pages = {str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md")}
    assert {page for page in pages - listed if not page.startswith("internals/")} == {"README.md"}


def test_documented_make_targets_exist():
    targets = set(re.findall(r"(?m)^([a-z-]+):", (ROOT / "Makefile").read_text("utf-8")))
    text = "\n".join(page.read_text("utf-8") for page in PAGES)
    assert set(re.findall(r"(?m)(?:^    |`)make ([a-z-]+)", text)) - targets == set()


@pytest.mark.parametrize(
    ("printed", "is_match"),
    [("a1  ready\n7 s\nok\n", True), ("a1 down\nok", False), ("a1 ready\nok\nerror", False)],
)
def test_shown_output_may_differ_only_in_spacing_and_omissions(printed, is_match):
    assert matches_output("a1 ready\n...\nok\n", printed) is is_match
