"""Writing results to a page replaces the old results and changes nothing else."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scripts.bench.__main__ import _run_all
from scripts.bench.results import (
    PAGES,
    ROOT,
    PageError,
    Table,
    lines_of,
    machine,
    with_table,
)
from scripts.stage.quantile import quantile

README = ROOT / "README.md"
TABLE = Table("rows", [{"": "read", "CPU us": 66.44}, {"": "x", "CPU us": 1234.5, "n": 7}], ["So."])
#: Whatever a person writes, except the marks themselves.
prose = st.text().filter(lambda text: "<!--" not in text)


def test_table_renders_every_column_as_markdown():
    assert str(TABLE).splitlines() == [
        "|      | CPU us |   n |",
        "| ---- | -----: | --: |",
        "| read |   66.4 |     |",
        "| x    |  1,234 |   7 |",
        "",
        "- So.",
    ]


@given(prose, prose, prose)
def test_new_table_replaces_the_old_one_in_the_page(before, old, after):
    """Repeating the replacement changes nothing."""
    once = with_table(f"{before}<!-- rows -->\n{old}<!-- end of rows -->{after}", TABLE)
    assert once == f"{before}<!-- rows -->\n{TABLE}\n<!-- end of rows -->{after}"
    assert with_table(once, TABLE) == once


@pytest.mark.parametrize("page", ["", "<!-- rows -->\n", "<!-- end of rows --><!-- rows -->\n"])
def test_page_without_a_table_marker_is_rejected(page):
    """Appending would leave an old table standing above the new one."""
    with pytest.raises(PageError, match="<!-- rows -->"):
        with_table(page, TABLE)


def test_table_that_the_docs_do_not_show_is_saved_and_leaves_them_unchanged(tmp_path, capsys):
    async def measure(*_):
        return [Table(name, TABLE.rows) for name in ("unknown-1", "unknown-2")]

    before = [page.read_text() for page in PAGES]
    _run_all([measure], tmp_path, None, on_page=True)
    assert (tmp_path / "unknown-2.json").exists()
    assert "do not show the table unknown-1" in capsys.readouterr().err
    assert [page.read_text() for page in PAGES] == before


def test_manual_has_a_marker_for_every_table_that_it_relies_on():
    """Otherwise a benchmark could run for minutes and have nowhere to write its table."""
    text = "".join(page.read_text() for page in PAGES)
    names = "default", "routing", "writes", "node-loss", "peers", "secrets", "latency", "processes"
    for name in (*names, "verbs", "verbs-ways"):
        assert str(TABLE) in with_table(text, Table(name, TABLE.rows, TABLE.notes))
    assert lines_of("processes")[0]["nodes"] == 3


def test_readme_shows_the_measured_costs_and_latencies():
    """After a new measurement, copy these rows into the README."""
    measured = re.sub(" +", " ", "".join(page.read_text() for page in PAGES))
    rows = re.findall(r"(?m)^\| .+? \|(?: \d[^|]*\|){2,4}$", README.read_text())
    assert len(rows) == 6
    assert [row for row in rows if row not in measured] == []


def test_table_describes_its_machine_only_if_the_page_describes_another(tmp_path):
    description, measured_at, *_ = machine(tmp_path)
    table = Table("rows", TABLE.rows, ["So.", description, measured_at])
    page = "<!-- machine -->\n{}\n<!-- end of machine -->\n<!-- rows -->\n<!-- end of rows -->"
    same, other = page.format(description.replace(", ", ",\n")), page.format("An abacus.")
    assert with_table(same, table) == with_table(same, TABLE)
    assert description in " ".join(with_table(other, table).split())


@given(st.lists(st.floats(0, 1e6), min_size=1), st.floats(0.01, 1.0))
def test_quantile_uses_the_nearest_rank(values, share):
    """The result is the smallest value that covers the requested share."""
    ordered = sorted(values)
    found = quantile(ordered, share)
    assert found in ordered
    assert sum(value <= found for value in ordered) >= share * len(ordered)
    assert sum(value < found for value in ordered) < max(share * len(ordered), 1)


def test_page_omits_the_rows_and_notes_of_other_versions():
    rows = [{"version": "new", "us": 1}, {"version": "old", "us": 2}]
    notes = ["No old documents.", 'It takes half of the time of "old".']
    shown = Table("costs", rows, notes, terminal_only=["old"]).for_page()
    assert (shown.rows, shown.notes) == (rows[:1], notes[:1])
