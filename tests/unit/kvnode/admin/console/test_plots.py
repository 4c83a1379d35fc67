"""The plots of stale reads, secrets, takes and erasures."""

import re

from kvnode.admin.console.history import aggregate_plot_point
from kvnode.admin.console.plots import render_plots
from kvnode.views.rates import Traffic


def plot_of(traffic):
    point = aggregate_plot_point(100.0, [(traffic, 2.0)] * 2, [], 2)
    return render_plots([point], 100.0, shows_lag=False)["secrets"]


def test_takes_and_erasures_are_plotted_even_without_document_requests():
    """An operator's erasure is no document request, and a restart resets its counter."""
    before = Traffic(removals={"takes": 3, "subject erasures": 9, "tenant erasures": 1})
    now = Traffic(removals={"takes": 7, "subject erasures": 2, "tenant erasures": 1})
    now = now.with_removals({"document erasures": 1})
    point = aggregate_plot_point(100.0, [(now.delta_since(before), 2.0)] * 2, [], 2)
    plot = render_plots([point], 100.0, shows_lag=False)["removals"]
    assert re.findall(r"<b>([\d.]+)</b> (\w+)", plot) == [("4.0", "takes"), ("3.0", "erasures")]


def test_stale_reads_are_plotted_on_labelled_axes():
    traffic = Traffic(stale_reads=40).delta_since(Traffic(stale_reads=10))
    point = aggregate_plot_point(100.0, [(traffic, 2.0)] * 2, [], 2)
    plot = render_plots([point], 100.0, shows_lag=False)["stale-reads"]
    assert "<b>30.0</b>" in plot
    labels = re.findall(r"<span>([^<]+)</span>", plot)
    assert labels == ["50", "25", "0", "1 min ago", "30 s ago", "now"]


def test_secrets_are_plotted_only_once_they_are_used():
    assert plot_of(Traffic(5)) == ""
    secrets = {"created": 9, "taken": 4, "invalid-ticket": 1, "deleted": 2, "home-unavailable": 5}
    shown = re.findall(r"<b>([\d.]+)</b> (\w+)", plot_of(Traffic(21, secrets=secrets)))
    assert shown == [
        ("9.0", "created"),
        ("4.0", "taken"),
        ("0.0", "withdrawn"),
        ("3.0", "rejected"),
    ]
