"""The plot of secrets."""

import re

from kvnode.admin.console.history import aggregate_plot_point
from kvnode.admin.console.plots import render_plots
from kvnode.views.rates import Traffic


def plot_of(traffic):
    point = aggregate_plot_point(100.0, [(traffic, 2.0)] * 2, [], 2)
    return render_plots([point], 100.0, shows_lag=False)["secrets"]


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
