"""Renders each region's ring, and the place of a document on it.

Partition 0 is at the top, and the others follow clockwise. Each partition is a slice. Its replicas
lie on concentric bands, in preference order from the outside. A node has its own colour, or in a
large region that of its zone. Nodes that are down are red.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from functools import lru_cache
from html import escape
from itertools import groupby
from typing import Final, NamedTuple

from kvnode.admin.console.markup import render_definition_list
from kvnode.admin.console.overview import Overview
from kvnode.views.formatting import LARGE_CLUSTER_THRESHOLD, format_count

#: In SVG units, the radius of the ring and that of its hole.
_OUTER_RADIUS, _INNER_RADIUS = 94, 46
#: From green through blue to purple, which leaves red and amber to problems.
_FIRST_HUE, _HUE_RANGE = 150, 150
_LIGHTNESS_PERCENT: Final = (42, 68, 54)
_DOWN: Final = 'class="lost"'
#: Drawing a ring visits every partition, but its picture changes only with a node's state.
_RINGS_CACHED: Final = 16


class _Colouring(NamedTuple):
    """One colour of a ring, which stands for a node or a zone."""

    name: str
    #: An SVG attribute that gives lines this colour.
    stroke: str
    nodes: tuple[str, ...]


def render_rings(overview: Overview) -> str:
    """Render each region's ring, with its nodes' shares and the partitions that lack replicas."""
    copies, html = overview.replication_factor, ""
    for region, owners in overview.owners_by_region.items():
        colourings = _colour_nodes(overview, region)
        up = {node.node_view.node.id for node in overview.nodes_by_region[region] if node.is_up}
        replicas_up = [len(up.intersection(replicas)) for replicas in owners]
        owned = Counter(node for replicas in owners for node in replicas)
        shares = {
            colouring: f"{sum(owned[node] for node in colouring.nodes):,}"
            for colouring in colourings
        }
        facts = [
            ("under-replicated", f"{sum(count < copies for count in replicas_up)}"),
            ("without a quorum", f"{sum(count <= copies // 2 for count in replicas_up)}"),
            ("unavailable", f"{replicas_up.count(0)}"),
        ]
        html += (
            f'<section class="card ring">'
            f"{_render_svg(owners, colourings, f'{len(owners):,}', 'partitions')}"
            f'<div><h3>Region {escape(region)} <span class="aside">'
            f"{format_count(copies, 'replica')} of each partition</span></h3>"
            '<p class="caption">replicas held</p>'
            f"{_render_legend(shares)}{render_definition_list(facts)}</div></section>"
        )
    return html


def render_place_on_rings(overview: Overview, partition: int) -> str:
    """Render each region's ring with a dot for each replica of a partition, and name them."""
    html = ""
    for region, owners in overview.owners_by_region.items():
        colourings = _colour_nodes(overview, region)
        strokes = {node: each.stroke for each in colourings for node in each.nodes}
        replicas = {
            _Colouring(node, strokes[node], ()): "down" if strokes[node] == _DOWN else ""
            for node in owners[partition]
        }
        band_count, degrees = max(map(len, owners)), 360 * (partition + 0.5) / len(owners)
        dots = "".join(
            f'<path {strokes[node]} stroke-width="{_band_width(band_count):.1f}" '
            f'd="M0 -{_band_radius(band, band_count):.1f}h.1"/>'
            for band, node in enumerate(owners[partition])
        )
        marks = f'<g class="place" transform="rotate({degrees:.2f})">{dots}</g>'
        html += (
            f'<section class="ring">'
            f"{_render_svg(owners, colourings, 'partition', str(partition), marks)}"
            f"<div><h4>Replicas in region {escape(region)}</h4>{_render_legend(replicas)}</div>"
            "</section>"
        )
    return f'<div class="cards">{html}</div>'


def _colour_nodes(overview: Overview, region: str) -> tuple[_Colouring, ...]:
    """Assign the colours of a region. A node's failure changes no other node's colour."""
    summaries = overview.nodes_by_region[region]
    is_large = len(summaries) > LARGE_CLUSTER_THRESHOLD
    up: dict[str, list[str]] = {}
    down: dict[str, list[str]] = {}
    for summary in summaries:
        node = summary.node_view.node
        group = up.setdefault(f"zone {node.zone}" if is_large else node.id, [])
        if not summary.is_up:
            group = down.setdefault("down" if is_large else f"{node.id} is down", [])
        group.append(node.id)
    return (
        *(
            _Colouring(name, _stroke(index, len(up)), tuple(nodes))
            for index, (name, nodes) in enumerate(up.items())
            if nodes
        ),
        *(_Colouring(name, _DOWN, tuple(nodes)) for name, nodes in down.items()),
    )


def _stroke(index: int, count: int) -> str:
    hue = _FIRST_HUE + _HUE_RANGE * (index + 0.5) / count
    return f'stroke="hsl({hue:.0f} 45% {_LIGHTNESS_PERCENT[index % len(_LIGHTNESS_PERCENT)]}%)"'


def _render_legend(remarks: Mapping[_Colouring, str]) -> str:
    items = (
        '<li><svg viewBox="0 0 1 1" aria-hidden="true">'
        f'<path {colouring.stroke} d="M0 .5h1"/></svg>'
        f'{escape(colouring.name)}<span class="aside">{remark}</span></li>'
        for colouring, remark in remarks.items()
    )
    return f'<ul class="legend">{"".join(items)}</ul>'


def _render_svg(
    owners: Sequence[Sequence[str]],
    colourings: tuple[_Colouring, ...],
    first_line: str,
    second_line: str,
    overlay: str = "",
) -> str:
    return (
        '<svg viewBox="-100 -100 200 200" aria-hidden="true">'
        f"{_render_bands(tuple(map(tuple, owners)), colourings)}{overlay}"
        f'<text y="-3">{first_line}</text><text y="14">{second_line}</text></svg>'
    )


@lru_cache(_RINGS_CACHED)
def _render_bands(owners: tuple[tuple[str, ...], ...], colourings: tuple[_Colouring, ...]) -> str:
    """Draw each colour as one dashed circle in each band, which is far shorter than its arcs."""
    band_count = max(map(len, owners))
    html = ""
    for colouring in colourings:
        nodes = frozenset(colouring.nodes)
        html += f'<g class="owner"><title>{escape(colouring.name)}</title>'
        for band in range(band_count):
            is_owned = [band < len(replicas) and replicas[band] in nodes for replicas in owners]
            if any(is_owned):
                html += (
                    f'<circle {colouring.stroke} r="{_band_radius(band, band_count):.1f}" '
                    f'stroke-width="{_band_width(band_count):.1f}" pathLength="{len(owners)}" '
                    f'stroke-dasharray="{_dashes(is_owned)}"/>'
                )
        html += "</g>"
    return f'<g class="bands" transform="rotate(-90)">{html}</g>'


def _band_radius(band: int, band_count: int) -> float:
    return _OUTER_RADIUS - (band + 0.5) * (_OUTER_RADIUS - _INNER_RADIUS) / band_count


def _band_width(band_count: int) -> float:
    """Return the width of a band, which leaves a gap to the next."""
    return 0.88 * (_OUTER_RADIUS - _INNER_RADIUS) / band_count


def _dashes(is_drawn: Sequence[bool]) -> str:
    """Return the lengths of alternating dashes and gaps, from a dash to a gap."""
    lengths = [0] * (not is_drawn[0]) + [len(list(run)) for _, run in groupby(is_drawn)]
    return " ".join(map(str, lengths + [0] * is_drawn[-1]))
