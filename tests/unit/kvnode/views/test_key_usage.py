"""A key is reported as unused only if every node has confirmed that."""

from itertools import product

from kvnode.views.key_usage import describe_key_usage, summarise_key_usage
from kvnode.views.node_keys import NodeKeysView, NodeKeyView

NEW = NodeKeyView("new", "own", 4, True)


def view(*keys, is_settled=True):
    return NodeKeysView(True, [*keys], 0, is_settled)


DONE = view(NEW, NodeKeyView("old", "own", 0, False))
#: A second node's report, and what must then be reported about the old key.
CASES = [
    (DONE, "is unused on all nodes"),
    (view(NEW), "is unused on all nodes"),
    (None, "may be needed by a2"),
    (view(NEW, is_settled=False), "may be needed by a2"),
    (view(NEW, NodeKeyView("old", "own", 0, True)), "may be needed by a2"),
    (view(NodeKeyView("old", "own", 0, True)), "is the first key on a2"),
    (view(NEW, NodeKeyView("old", "unlisted", 3, True)), "still wraps pages on a2"),
    (view(NEW, NodeKeyView("old", "own", 0, True, ["d"])), "is needed by the old database a2:d"),
]


def old_key(*views):
    usages = summarise_key_usage({f"a{number}": view for number, view in enumerate(views, 1)})
    return next(usage for usage in usages if usage.name == "old")


def test_each_reason_to_keep_a_key_is_named():
    for other, text in CASES:
        assert describe_key_usage(old_key(DONE, other), "all nodes") == f"node key old {text}"


def test_any_one_node_keeps_a_key_in_use():
    for cases in product(CASES, repeat=2):
        usage = old_key(cases[0][0], DONE, cases[1][0])
        assert usage.is_unused == all("unused" in text for _, text in cases)
