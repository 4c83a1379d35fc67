"""How a salvage reads the index of a damaged file, to count what is lost."""

import pytest

from cluster.backup.format.generations import summarise
from cluster.backup.format.index import KEY_SUMMARIES_FAMILY
from cluster.backup.restore import salvaging
from kvnode.views.backup import DELETED, EXPIRING, LASTING, BackupLine

ID, OTHER = b"1" * 16, b"2" * 16
SET_AGAIN = {ID: summarise(BackupLine("", created_at_ms=2, generation=1))}
ENDED = {ID: summarise(BackupLine("", created_at_ms=2, deleted_at_ms=3, delete_at_ms=4))}


@pytest.mark.parametrize("family", [LASTING, EXPIRING])
@pytest.mark.parametrize(
    ("summaries", "live"), [({}, {OTHER}), (ENDED, {OTHER}), (SET_AGAIN, {ID, OTHER})]
)
def test_id_that_is_also_listed_as_deleted_is_live_only_if_set_again(family, summaries, live):
    written = {family: {ID: 1, OTHER: 2}, DELETED: {ID: 3}, KEY_SUMMARIES_FAMILY: summaries}
    assert salvaging._live_ids(written) == live
