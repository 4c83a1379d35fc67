"""Reads the rules and dashboards in deploy/prometheus for tests."""

import json
import re
from pathlib import Path

DIRECTORY = Path(__file__).parents[2] / "deploy" / "prometheus"
#: A name of ours, or of the HTTP conventions, or what a rule has recorded.
_NAME = re.compile(r"\b(?:stele|http)[a-z0-9_:]+\b")


def alerts():
    """The text of each alert, by name."""
    blocks = re.split(r"^      - (?=alert:|record:)", _rules(), flags=re.MULTILINE)
    found = [re.match(r"alert: (\w+)", block) for block in blocks]
    return {name[1]: block for name, block in zip(found, blocks, strict=True) if name}


def recorded():
    """Return the names of the metrics that recording rules produce."""
    return re.findall(r"^      - record: (\S+)$", _rules(), re.MULTILINE)


def expressions():
    """Return the expressions of all rules."""
    texts = re.findall(
        r"^        expr: (?:\|\n((?:          .*\n)+)|(.*)\n)", _rules(), re.MULTILINE
    )
    return [block or line for block, line in texts]


def dashboard_expressions():
    """Return the expressions of all dashboard panels."""
    dashboard = json.loads((DIRECTORY / "dashboard.json").read_text())
    return [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]


def names_in(expression):
    """Return the names of the metrics that an expression uses."""
    # Labels and their values are no metrics.
    bare = re.sub(r"\"[^\"]*\"|\b(?:by|on) \([^)]*\)|\{[^}]*\}", "", expression)
    return _NAME.findall(bare)


def _rules():
    return (DIRECTORY / "rules.yml").read_text()
