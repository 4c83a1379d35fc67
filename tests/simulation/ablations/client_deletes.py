"""Ablations of the safeguards that keep a client's delete from removing a later generation."""

from functools import partial

import pytest

from docservice import deletes
from kvnode.runtime.waits import ClientWait
from tests.simulation.ablations import collect_tests, instead

tests = collect_tests("tests/simulation/test_client_deletes.py")


_LATE = partial(tests.test_attempt_that_waited_on_a_paused_node_spares_the_next_generation, 0)
_ISOLATED = partial(tests.test_isolated_node_does_not_report_its_outdated_generation, 0)


def _late_without_waits():
    """A node also rejects a delete whose client has left, which would hide the missing check."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClientWait, "rejection", lambda _: None)
        _LATE()


@instead(deletes, "require_generation", "was deleted", _late_without_waits)
def deletes_need_no_generation(*_, **__):
    """A delete of an unknown generation removes whichever document it finds."""


@instead(deletes, "require_generation", "DID NOT RAISE", _ISOLATED)
def one_replica_reports_the_generation(original, *arguments, **options):
    """A node reports a key's generation without a majority."""
    original(*arguments, **options | {"is_confirmed": True})
