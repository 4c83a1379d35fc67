"""The pure-Python writer thread, which is used if the native core has not been built."""

import os
import queue
import threading
from typing import Any

from kvnode.storage.commit import KeyValueChanges
from kvnode.storage.database import build_write_batch


class Writer:
    """Writes batches to LevelDB in a thread, one at a time.

    Args:
        event: An eventfd(2) that is signalled when a batch has been written or has failed.
    """

    def __init__(self, event: int) -> None:
        self._done_eventfd = event
        self._last_batch_error: Exception | None = None
        self._batches: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._thread = threading.Thread(
            target=self._write_queued_batches, name="leveldb-writer", daemon=True
        )
        self._thread.start()

    def write(self, database: Any, changes: KeyValueChanges, sync: bool) -> None:  # noqa: ANN401
        """Start writing a batch."""
        # Build the batch here, in the event loop. plyvel releases the GIL for each change, so the
        # thread would compete with the loop to reacquire it.
        self._batches.put(build_write_batch(database, changes, sync=sync))

    def result(self) -> Exception | None:
        """Return the last batch's error, or None if it succeeded."""
        return self._last_batch_error

    def close(self) -> None:
        """Finish all queued batches, and wait for the thread to exit."""
        self._batches.put(None)
        self._thread.join()

    def _write_queued_batches(self) -> None:
        while (batch := self._batches.get()) is not None:
            self._last_batch_error = None
            try:
                batch.write()
            except Exception as error:  # noqa: BLE001 (``result`` reports it)
                self._last_batch_error = error
            os.eventfd_write(self._done_eventfd, 1)
