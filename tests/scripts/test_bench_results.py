"""Writing results to a page replaces the old results and changes nothing else."""

import re
from math import ceil, floor

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scripts.bench.__main__ import _run_all
from scripts.bench.results import (
    PAGES,
    README,
    PageError,
    Table,
    lines_of,
    two_digits,
    with_sentence,
    with_table,
)
from scripts.stage.quantile import quantile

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
    for name in ("default", "scaling", "writes", "node-loss", "peers", "latency", "processes"):
        assert str(TABLE) in with_table(text, Table(name, TABLE.rows, TABLE.notes))
    assert lines_of("processes")[0]["nodes"] == 3


def test_readme_shows_the_measured_costs_with_tls():
    """After a new measurement, copy these rows into the README."""
    measured = {line[""]: [*line.values()][1:4] for line in lines_of("peers")}
    rows = re.findall(r"(?m)^\| (.+?) \| ([\d,]+ \| [\d,]+ \| [\d,]+) \|$", README.read_text())
    assert len(rows) == 5
    for request, shown in rows:
        assert shown == " | ".join(f"{cost:,}" for cost in measured[f"{request}, 33 with TLS"])


def test_throughput_and_latency_sentences_in_the_readme_are_updated_idempotently():
    """The README's lines stay short, and a second run changes nothing."""
    readme = README.read_text()
    for sentence in (
        "On 64 shared cores, three nodes read 5 and create 5 documents a second.",
        "At half load, 99 of 100 reads take less than 1.5 ms, and creates less than 12 ms.",
    ):
        readme = with_sentence(readme, sentence)
        assert sentence in " ".join(readme.split())
        assert with_sentence(readme, sentence) == readme
    assert len(readme.splitlines()) == pytest.approx(len(README.read_text().splitlines()), abs=1)
    with pytest.raises(PageError):
        with_sentence("# Stele\n", "On no cores.")


@pytest.mark.parametrize(
    ("value", "low", "high"), [(252.7, "250", "260"), (0.998, "0.99", "1"), (1.5, "1.5", "1.5")]
)
def test_rounding_to_two_digits_follows_the_requested_direction(value, low, high):
    assert (two_digits(value, floor), two_digits(value, ceil)) == (low, high)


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
