"""Selecting the lines that concern a document or a subject."""

from contextlib import ExitStack

import pytest

from cluster.access_search.collecting import Collector
from cluster.access_search.evidence import Evidence
from cluster.access_search.parsing import FoundLine
from cluster.access_search.selection import Selection
from kvnode.views.access_log import AccessLine


def line(number=1, operation="read", document="", subjects=None, tenant="", token="till"):
    fields = {"document": document, "subjects": subjects, "tenant": tenant, "token": token}
    return AccessLine(f"at {number}", "a1", "key-run", number, operation, "ok", "http", **fields)


HISTORY = {
    "Ann's is deleted": line(2, "delete", "key"),
    "Ann's is read": line(1, "read", "key", ("ann", "cy")),
    "the key is reused for Bob": line(3, "read", "key", ("bob",)),
    "the key is reused for nobody": line(4, "read", "key", ()),
    "another is deleted": line(5, "delete", "other", token="job"),
    "Ann is erased": line(6, "erase-subject", "", ("ann",)),
    "Dee is erased": line(7, "erase-subject", "", ("dee",)),
    "the tenant is erased": line(8, "erase-tenant", tenant="shop"),
}


@pytest.mark.parametrize(
    ("selection", "numbers"),
    [
        (Selection("", subject="ann"), [1, 2, 6]),
        (Selection("shop", subject="nobody"), [8]),
        (Selection("", document="key"), [1, 2, 3, 4, 6]),
        (Selection("", document="key", by="job"), []),
        (Selection(by="job"), [5]),
        (Selection("shop"), [8]),
    ],
)
def test_selection_follows_the_links_between_documents_and_subjects(selection, numbers):
    with ExitStack() as opened:
        collector = Collector(Evidence(selection), opened)
        for fields in HISTORY.values():
            collector.add("file", FoundLine(fields, b""))
        collector.finish()
        assert [found.fields.number for found in collector.matches()] == numbers
