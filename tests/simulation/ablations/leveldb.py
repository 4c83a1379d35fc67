"""Ablations of the LevelDB engine's safeguards. The engine in memory has none of them."""

from kvnode.storage.database import is_disk_full_error
from kvnode.storage.leveldb import LevelDBEngine
from tests.simulation.ablations import collect_tests, first_failing, instead

tests = collect_tests("tests/simulation/test_leveldb.py")


_ACKNOWLEDGED = first_failing(tests.test_acknowledged_writes_survive_full_disks_and_power_loss, 16)


@instead(LevelDBEngine, "__init__", "a power cut costs", _ACKNOWLEDGED)
def batches_not_synced(self, original, *arguments, **options):
    """Batches are written to LevelDB's log, but not synced."""
    original(self, *arguments, **options | {"fsync": "os"})


@instead(LevelDBEngine, "on_commit_finished", "I18: ", _ACKNOWLEDGED)
def batch_forgotten_on_a_full_disk(self, original, error):
    """After a write that found no space, the database is opened again, but nothing is repeated."""
    if error is not None:

        def forget(_):
            del self._start_writing_stored
            original(self, None)

        self._start_writing_stored = forget
    original(self, error)


@instead(LevelDBEngine, "on_commit_finished", "I49: .* seals a batch again", _ACKNOWLEDGED)
def batch_sealed_again_on_a_full_disk(self, original, error):
    if error is not None:

        def seal_again(_):
            del self._start_writing_stored
            self._start_writing_batch()

        self._start_writing_stored = seal_again
    original(self, error)


@instead(LevelDBEngine, "on_commit_finished", "its database: .* is damaged", _ACKNOWLEDGED)
def database_not_reopened_after_full_disk(self, original, error):
    """After a write that found no space, the batch is repeated without opening the database."""
    if error is not None and is_disk_full_error(error):
        self._start_writing_stored(self.stored_batch_in_flight)
    else:
        original(self, error)


@instead(
    LevelDBEngine,
    "get_stored",
    "a majority of its replicas do not have it",
    first_failing(tests.test_document_corrupt_on_all_replicas_is_not_reported_absent),
)
def block_checksums_not_verified(self, key):
    """LevelDB returns the contents of a block even if its checksum is wrong."""
    return self._database.get(key)
