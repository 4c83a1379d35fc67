"""Renders the console's plots of requests, latency, stale reads, removals and replication lag.

The browser stretches each plot's SVG to fit the page. That would distort text, so the labels are
HTML elements around the SVG. In SVG coordinates, x is in seconds, and y is in percent of the plot's
height.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from kvnode.admin.console.history import HISTORY_INTERVAL_S, PlotPoint
from kvnode.views.rates import (
    DOCUMENT_ERASURES,
    SUBJECT_ERASURES,
    TAKES,
    TENANT_ERASURES,
    TICKET_REJECTIONS,
    RequestRates,
)

_SVG_HEIGHT: Final = 100
#: If two consecutive points are further apart than this, the plot leaves a gap between them.
_LINE_GAP_THRESHOLD_S: Final = 2.5 * HISTORY_INTERVAL_S
#: The time ranges that a plot can cover. The shortest one that shows all values is used, so that
#: the few values of a new cluster fill the plot.
_TIME_RANGES_S: Final = (60, 120, 240, 600, 1800, 3600)
_STALE_READS_TITLE: Final = (
    'Stale reads per second <span class="aside">each has found an outdated replica</span>'
)
_ERRORS_TITLE: Final = (
    'Error rate <span class="aside">429 and 5xx at the nodes, even if a retry has succeeded</span>'
)
#: Pairs of time and value, oldest first. A value is None where nothing was measured.
Curve = Sequence[tuple[float, float | None]]


def render_plots(points: Sequence[PlotPoint], now_s: float, *, shows_lag: bool) -> dict[str, str]:
    """Render all plots, and return their HTML keyed by the id of the page element to fill."""

    def curve(value: Callable[[RequestRates], float | None]) -> Curve:
        """Build a curve from the rate or percentile that ``value`` selects at each point."""
        return [
            (point.timestamp_s, value(point.traffic_rates) if point.traffic_rates else None)
            for point in points
        ]

    def curve_of_sum(rates_of: Callable[[PlotPoint], Mapping[str, float]], *keys: str) -> Curve:
        return [
            (point.timestamp_s, total if point.traffic_rates else None)
            for point in points
            for total in [sum(rates_of(point).get(key, 0) for key in keys)]
        ]

    curve_of_secrets = partial(curve_of_sum, lambda point: point.secrets_per_s)
    curve_of_removals = partial(curve_of_sum, lambda point: point.removals_per_s)

    throughput = {
        "creates": curve(lambda rates: rates.creates_per_s),
        "reads": curve(lambda rates: rates.reads_per_s),
        "deletes": curve(lambda rates: rates.deletes_per_s),
    }
    errors = curve(lambda rates: 100 * rates.errors_per_s / (rates.requests_per_s or 1))
    latency = {
        "p50": curve(lambda rates: rates.p50_s and 1000 * rates.p50_s),
        "p99": curve(lambda rates: rates.p99_s and 1000 * rates.p99_s),
    }
    stale = {"reads": [(point.timestamp_s, point.stale_reads_per_s) for point in points]}
    lag = {"lag": [(point.timestamp_s, point.replication_lag_s) for point in points]}
    removals = {
        "takes": curve_of_removals(TAKES),
        "erasures": curve_of_removals(DOCUMENT_ERASURES, SUBJECT_ERASURES, TENANT_ERASURES),
    }
    secrets = ""
    if any(point.secrets_per_s for point in points):
        curves = {name: curve_of_secrets(name) for name in ("created", "taken", "withdrawn")}
        curves["rejected"] = curve_of_secrets(*TICKET_REJECTIONS)
        secrets = _render_plot("Secrets per second", curves, now_s, 1, ",.1f")
    return {
        "throughput": _render_plot("Requests per second", throughput, now_s, 1, ",.0f"),
        "errors": _render_plot(_ERRORS_TITLE, {"errors": errors}, now_s, 1, ".1f", " %"),
        "latency": _render_plot("Latency", latency, now_s, 1, ".1f", " ms"),
        "stale-reads": _render_plot(_STALE_READS_TITLE, stale, now_s, 1, ",.1f"),
        "removals": _render_plot("Takes and erasures per second", removals, now_s, 1, ",.1f"),
        "secrets": secrets,
        "lag": _render_plot("Replication lag", lag, now_s, 1, ".1f", " s") if shows_lag else "",
    }


def _render_plot(
    title: str, curves: Mapping[str, Curve], now_s: float, top_min: float, spec: str, unit: str = ""
) -> str:
    top = y_axis_max(curves, top_min)
    latest = "".join(
        f'<span class="{name}"><b>{"" if value is None else f"{value:{spec}}"}</b>'
        f"{'' if value is None else unit} {name if len(curves) > 1 else ''}</span>"
        for name, curve in curves.items()
        for value in [curve[-1][1] if curve else None]
    )
    age_s = max((now_s - at_s for curve in curves.values() for at_s, _ in curve[:1]), default=0.0)
    span_s = next((span_s for span_s in _TIME_RANGES_S if span_s >= age_s), _TIME_RANGES_S[-1])
    svg = render_svg(curves, now_s=now_s, span_s=span_s, top=top)
    scale = "".join(f"<span>{value:,g}{unit}</span>" for value in (top, top / 2, 0))
    times = "".join(f"<span>{_format_age(age_s)}</span>" for age_s in (span_s, span_s // 2, 0))
    return (
        f'<figcaption><span class="title">{title}</span><span class="values">{latest}</span>'
        f'</figcaption><div class="plot"><p class="scale">{scale}</p>{svg}'
        f'<p class="axis">{times}</p></div>'
    )


def _format_age(age_s: int) -> str:
    if not age_s:
        return "now"
    return f"{age_s // 60} min ago" if age_s >= 60 else f"{age_s} s ago"


def y_axis_max(curves: Mapping[str, Curve], top_min: float) -> float:
    """Return a y-axis maximum that fits all curves, rounded up to 1, 2 or 5 times a power of 10."""
    values = [value for curve in curves.values() for _, value in curve if value is not None]
    highest = max([*values, top_min])
    power = 10.0 ** math.floor(math.log10(highest))
    return next(factor * power for factor in (1, 2, 5, 10) if factor * power >= highest * 0.999)


def render_svg(curves: Mapping[str, Curve], *, now_s: float, span_s: float, top: float) -> str:
    """Render the last ``span_s`` seconds of some curves, on a y axis from 0 to ``top``."""
    paths = [
        f'<path class="grid" d="M0 {y}H{span_s:g}"/>' for y in (0, _SVG_HEIGHT // 2, _SVG_HEIGHT)
    ]
    for name, curve in curves.items():
        path, previous_s = "", -math.inf
        for at_s, value in curve:
            x = span_s - (now_s - at_s)
            if value is not None and x >= 0:
                # The first point after a gap is drawn as a dot, because a line needs two points.
                pen, dot = ("L", "") if at_s - previous_s <= _LINE_GAP_THRESHOLD_S else ("M", "h.1")
                path += f"{pen}{x:.1f} {_SVG_HEIGHT * (1 - min(value / top, 1)):.1f}{dot}"
                previous_s = at_s
        paths.append(f'<path class="line {name}" d="{path}"/>')
    return (
        f'<svg viewBox="0 0 {span_s:g} {_SVG_HEIGHT}" preserveAspectRatio="none" '
        f'aria-hidden="true">{"".join(paths)}</svg>'
    )
