"""The native core's routing, compared with Python's."""

from hypothesis import example, given
from hypothesis import strategies as st

from docservice.http.application import split_target
from docservice.http.wire.routes import DOCUMENT_BY_ID_ROUTE, DOCUMENTS_ROUTE
from kvnode.native import core
from tests.native.building import needs_core

pytestmark = needs_core

ID = "01a0c4e2-7b3f-7c55-9d1e-3f6a8b2c4d5e"
PARTS = ["/documents", "/", "?", ID, ID[5:], "/take", "_bulk", "key=a", "http://host", "é", "#"]


def split_natively(target):
    return core.split_document_target(DOCUMENTS_ROUTE, DOCUMENT_BY_ID_ROUTE, target)


@given(st.lists(st.sampled_from(PARTS), max_size=6).map("".join), st.booleans())
@example(f"{ID[5:]}/take", True)
@example(f"{ID[1:]}?", True)
@example(f"{ID}?a?b", True)
@example(f"{ID[2:]}é?é", True)
def test_native_router_splits_a_url_like_python_or_falls_back_to_python(rest, is_below_documents):
    target = "/documents/" * is_below_documents + rest
    assert split_natively(target) in (None, split_target(target))


def test_core_routes_reads_by_id_reads_by_key_and_creates():
    for target in (f"/documents/{ID}", f"/documents/{ID}?r=2", "/documents?key=a", "/documents"):
        route, path, query = split_natively(target)
        assert route is split_target(target)[0], "routes are compared by identity"
        assert (route, path, query) == split_target(target)
