"""Whatever names a page or a make target names one that exists."""

import re
from functools import cache

import pytest

from tests.support.pages import PAGES, README, anchor_of, anchors, matches_output

ROOT = README.parent
DOCS = ROOT / "docs"
SOURCES = (
    ".ci",
    ".github",
    "cluster",
    "deploy",
    "docs",
    "docservice",
    "kvnode",
    "scripts",
    "tests",
)


@cache
def texts():
    """Return the text of each file of the project, by path."""
    files = [*ROOT.iterdir(), *(file for name in SOURCES for file in (ROOT / name).rglob("*"))]
    return {
        str(file.relative_to(ROOT)): file.read_text("utf-8", errors="replace")
        for file in files
        if file.is_file()
        and file.suffix not in {".pyc", ".so", ".png", ".log"}
        and "node_modules" not in file.parts
    }


def citations(text):
    """Yield the page and the anchor of each path into the manual, and of each quoted heading."""
    for found in re.finditer(r"docs/([\w/-]+\.(?:md|mjs|mts|py|png|svg))(?:#([\w-]+))?", text):
        before = text[max(0, found.start() - 100) : found.start()]
        heading = re.search(r'"(\w[^"]+)"\s+in[\s#]+$', before)
        yield found[1], anchor_of(" ".join(heading[1].split())) if heading else found[2]


def test_messages_alerts_and_comments_name_existing_pages_and_sections():
    named = {(*cited, file) for file, text in texts().items() for cited in citations(text)}
    assert ("kubernetes.md", "connect", "deploy/helm/values.yaml") in named
    assert [
        (page, anchor, file)
        for page, anchor, file in named
        if not (DOCS / page).exists() or (anchor and anchor not in anchors(DOCS / page))
    ] == []


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_each_link_leads_to_one_place(page):
    """The generated pages bring in the links of findings, alerts and settings."""
    for link in set(re.findall(r"\]\((?!https?:)([^)\s]+)\)", page.read_text("utf-8"))):
        name, _, anchor = link.partition("#")
        target = (page.parent / name).resolve() if name else page
        assert target.exists(), link
        assert not anchor or anchors(target).count(anchor) == 1, link


def test_table_of_contents_lists_every_page():
    listed = set(re.findall(r"\]\(([^)#]+)", (DOCS / "README.md").read_text("utf-8")))
    pages = {str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md")}
    assert {page for page in pages - listed if not page.startswith("internals/")} == {"README.md"}


def test_documented_make_targets_exist():
    targets = set(re.findall(r"(?m)^([a-z0-9-]+):", (ROOT / "Makefile").read_text("utf-8")))
    text = "\n".join(page.read_text("utf-8") for page in PAGES)
    assert set(re.findall(r"(?m)(?:^    |`)make ([a-z0-9-]+)", text)) - targets == set()


@pytest.mark.parametrize(
    ("printed", "is_match"),
    [("a1  ready\n7 s\nok\n", True), ("a1 down\nok", False), ("a1 ready\nok\nerror", False)],
)
def test_shown_output_may_differ_only_in_spacing_and_omissions(printed, is_match):
    assert matches_output("a1 ready\n...\nok\n", printed) is is_match


#: An installation that would fetch one of our names from a registry, or such a name with an extra.
BY_NAME = re.compile(
    r"""(?:\b(?:pip[3x]?|uv(?:\ tool)?|p?npm|yarn|poetry)\s+(?:install|i|add|run)|\buvx|\bnpx)
        \s+(?:-\S+\s+)*['"]?stele(?:[-_]client)?(?![\w.-]|(?:\[[\w,]+\])?\ @)
    | `stele(?:-client)?\[\w+\]`""",
    re.VERBOSE,
)


def test_nothing_installs_stele_by_a_name_that_is_not_published():
    for wrong in ("pip install -U '{}[s3]'", "npm i {}-client", "uvx {} serve", "`{}[otel]`"):
        assert BY_NAME.search(wrong.format("stele"))
    named = {file: text for file, text in texts().items() if not file.startswith("tests/")}
    assert [(file, found) for file, text in named.items() for found in BY_NAME.findall(text)] == []


def test_only_one_page_names_earlier_releases_and_formats():
    earlier = re.compile(r"(?i)\breleases?\s+0\.\d|\bformat\s+\d\b(?!\.\d)")
    pages = [README, *DOCS.glob("*.md"), *DOCS.glob("reference/*.md")]
    naming = {page.name for page in pages if earlier.search(page.read_text("utf-8"))}
    # That page is generated from the findings, which also serve upgrades.
    assert naming - {"troubleshooting.md"} == {"upgrading.md"}
