"""Ablations of the safeguards that keep a client's delete from removing a later generation."""

from functools import partial

import pytest
import stele.testing

from docservice.generations import Target
from docservice.operations import deletes
from kvnode.runtime.waits import ClientWait
from tests.simulation.ablations import collect_tests, instead

tests = collect_tests("tests/simulation/test_client_deletes.py")
limited = collect_tests("tests/http/test_limited_deletes.py")


_LATE = partial(tests.test_attempt_that_waited_on_a_paused_node_spares_the_next_generation, 0)
_ISOLATED = partial(tests.test_last_running_replica_does_not_report_its_outdated_generation, 0)


def _late_without_waits():
    """The checks of a late delete's wait and of its nonce would hide the missing safeguard."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClientWait, "rejection", lambda _: None)
        patch.setattr(deletes, "has_deleted_predecessor", lambda *_: False)
        _LATE()


@instead(deletes, "require_generation", "was deleted", _late_without_waits)
def deletes_need_no_generation(*_, **__):
    """A delete of an unknown generation removes whichever document it finds."""


@instead(deletes, "require_generation", "DID NOT RAISE", _ISOLATED)
def one_replica_reports_the_generation(original, *arguments, **options):
    """A node reports a key's generation without a majority."""
    original(*arguments, **options | {"is_confirmed": True})


def _on_the_stand_in(test):
    with stele.testing.server() as api:
        test(api, "lock")


@instead(
    deletes,
    "find_target",
    "is_live",
    partial(_on_the_stand_in, limited.test_time_tells_two_documents_with_one_generation_apart),
)
def creation_time_is_not_compared(*_, **__):
    return Target.FOUND


@instead(
    deletes,
    "takes_time_from_session",
    r"\(204, False\)",
    partial(_on_the_stand_in, limited.test_session_supplies_the_time_for_a_client_that_sends_none),
)
def session_supplies_no_creation_time(*_, **__):
    return False


@instead(
    deletes.Deletes,
    "_require_missing",
    "DID NOT RAISE",
    partial(tests.test_delete_by_creation_time_fails_while_a_node_that_is_down_may_have_it, 0),
)
async def document_that_a_majority_lacks_counts_as_deleted(*_):
    """A delete is acknowledged, and the document returns with its only replica."""
