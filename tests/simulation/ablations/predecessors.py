"""Ablations of the safeguards around a put that reuses one deleted key."""

from functools import partial

from docservice.client import combined_wire, wire
from docservice.operations import deletes
from kvnode import client
from kvnode.coordinator import election
from tests.simulation.ablations import collect_tests, instead

tests = collect_tests("tests/simulation/test_predecessors.py")

_COMBINED = partial(tests.test_retries_of_combined_deletes_spare_the_new_documents, 0)


@instead(
    election,
    "has_other_predecessor",
    "DID NOT RAISE",
    partial(tests.test_repeat_without_a_nonce_never_brings_its_content_back, 0, "a2"),
)
def put_follows_any_predecessor(*_):
    return False


@instead(deletes, "has_deleted_predecessor", "None", _COMBINED)
def delete_ignores_its_own_trace(*_):
    """A retry is told the new document's generation, and deletes it."""
    return False


@instead(combined_wire, "share_nonce", "None", _COMBINED)
def retry_of_a_combined_delete_has_a_new_nonce(*_):
    return wire.new_nonce()


@instead(
    client,
    "with_take_tag",
    "has erased the successor",
    partial(tests.test_document_service_resends_no_take_to_the_new_document, 0),
)
def resent_take_has_no_tag(erasure, _):
    return erasure
