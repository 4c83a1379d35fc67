"""Every option that takes a time has the same parser, and its command shows the period."""

import pytest
import typer

from cluster import __main__ as entry
from cluster.commands.options import Reporter
from cluster.commands.times import Period, past_time
from cluster.times import Time
from tests.support.commands import stele
from tests.support.zones import BERLIN, in_zone


def time_options(command, path=()):
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from time_options(subcommand, (*path, name))
    yield from ((*path, one.opts[0]) for one in command.params if one.metavar == "TIME")


def test_every_time_option_rejects_an_ambiguous_time(capsys):
    options = [*time_options(typer.main.get_command(entry.app))]
    assert {words[0] for words in options} >= {"recover", "export", "events", "load", "secret"}
    for words in options:
        _, error = stele(capsys, *words, "2027-01-04 14.30", exit_code=2)
        assert "is ambiguous" in error, words


def test_period_is_shown_in_utc_and_in_local_time(capsys):
    with in_zone(BERLIN):
        Period(past_time("2026-03-29"), past_time("2026-03-30")).show(Reporter())
    assert capsys.readouterr().err.splitlines() == [
        "period: from 2026-03-29 00:00:00 UTC until 2026-03-30 00:00:00 UTC",
        "local:  from 2026-03-29 01:00:00+01:00 until 2026-03-30 02:00:00+02:00",
    ]


@pytest.mark.parametrize("is_relative", [False, True])
def test_relative_period_warns_if_the_clusters_clock_differs(is_relative):
    warnings = Period(Time(0, is_relative)).list_warnings(now_ms=1000)
    assert ["this host's time" in warning for warning in warnings] == [True] * is_relative
