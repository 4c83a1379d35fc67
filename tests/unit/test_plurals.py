"""No message puts a count that may be 1 before a plural noun, as in "1 nodes"."""

import ast
import re
from itertools import pairwise

import pytest

from kvnode.views.formatting import format_count
from tests.support.project import ROOT

#: Any word that ends like a plural, after at most two other words.
PLURAL = re.compile(r" (?:[\w-]+ ){0,2}?([a-z]{2,}[a-rt-z]s|keys|days|rows|ids)\b(?!/)")
#: The expressions that look like a count. A number format, as in ``{x:,}``, shows one too.
COUNT = re.compile(
    r"\b(len|sum)\(|(\b|_)(count|total|copies|required|partitions|nodes|replicas|documents|"
    r"records|clusters|regions|days)'?\]?$|^count_|_max$"
)
#: Words that end in "s" but are no counted noun. A size in bytes is a measurement.
NOT_COUNTED = {"bytes", "does", "needs", "this", "was"}
#: A message about an exceeded limit has a large count.
EXCEEDED_LIMIT = re.compile("limit (is|of)|at most")
#: The other counts that are never 1, or that read correctly as 1, by file and noun.
NEVER_ONE = {
    "cluster/backup/format/reading.py": {"backups"},
    "cluster/backup/storage/s3_advice.py": {"minutes"},
    "cluster/local/foreground.py": {"nodes"},
    "cluster/planner.py": {"nodes"},
    "docservice/http/wire/headers.py": {"times"},
    "kvnode/admin/access.py": {"days"},
    "kvnode/admin/console/sections.py": {"nodes"},
    "kvnode/services/layout/changes.py": {"partitions"},
    "kvnode/topology/layout.py": {"owners"},
    "kvnode/views/layout.py": {"copies"},
}


def suspicious_plurals(source):
    """Yield (line, noun) for each f-string that has a variable count before a plural."""
    for node in ast.walk(ast.parse(source)):
        if not isinstance(node, ast.JoinedStr) or EXCEEDED_LIMIT.search(ast.unparse(node)):
            continue
        for value, text in pairwise(node.values):
            if not (isinstance(value, ast.FormattedValue) and isinstance(text, ast.Constant)):
                continue
            expression, plural = ast.unparse(value.value), PLURAL.match(text.value)
            is_number = value.format_spec and re.search("[,dfg]'$", ast.unparse(value.format_spec))
            is_exempt = expression.startswith("format_") or re.match(r"[A-Z_]+\b", expression)
            is_count = (is_number or COUNT.search(expression)) and not is_exempt
            if is_count and plural and plural[1] not in NOT_COUNTED:
                yield value.lineno, plural[1]


@pytest.mark.slow
def test_messages_use_format_count():
    found = [
        f"{name}:{line}: {noun}"
        for package in ("cluster", "docservice", "kvnode", "deploy")
        for path in sorted((ROOT / package).rglob("*.py"))
        for name in [path.relative_to(ROOT).as_posix()]
        for line, noun in suspicious_plurals(path.read_text())
        if noun not in NEVER_ONE.get(name, ())
    ]
    assert found == [], "use format_count, or list the count in NEVER_ONE"


@pytest.mark.parametrize(
    ("message", "nouns"),
    [
        ("{len(nodes)} nodes", ["nodes"]),
        ("{acked} of {tally.required} required replicas", ["replicas"]),
        ("{hours:,.0f} hours old", ["hours"]),
        ("up to {NODES_MAX:,} nodes", []),
        ("{node} holds no data", []),
    ],
)
def test_search_finds_only_variable_counts(message, nouns):
    assert [noun for _, noun in suspicious_plurals(f'f"{message}"')] == nouns


def test_format_count_agrees_with_its_number():
    assert [format_count(count, "node") for count in (0, 1, 1200)] == [
        "0 nodes",
        "1 node",
        "1,200 nodes",
    ]
    assert [format_count(count, "copy is", "copies are") for count in (1, 2)] == [
        "1 copy is",
        "2 copies are",
    ]
