"""The disk of a simulated machine: what it keeps when processes die, and its free space."""

import errno
from contextlib import nullcontext
from itertools import islice

from kvnode.storage.identity import decode_replaced_database_marker
from kvnode.storage.keys import IDENTITY_KEY, RECORD_PREFIX, REPLACED_DATABASE_MARKER_KEY, hint_key
from tests.simulation.key_checks import check_commit, check_page
from tests.support.memory import DiskImage, MemoryDisk
from tests.support.torn import found_after_power_cut

_FREE_BYTES = 1 << 30
#: The number of recent rows that are in the log when power fails. The others are in tables.
_LOGGED = 8
_SEALED_HEAD_BYTES = 17


class SimDisk(MemoryDisk):
    """The durable bytes of one node. Every commit is shown to the observers of the cluster."""

    def __init__(self, name, on_commit):
        #: Each is called with every piece of work on the key files, before it runs.
        self.key_file_observers = []
        super().__init__()
        self.name = name
        #: None: commits succeed. Otherwise they fail, and this says whether their changes are still
        #: written.
        self.failing = None
        self.on_commit = on_commit
        #: The sealed form of the commit that is being shown; None if a test has written it.
        self.stored_changes = None
        #: Whether a fault has brought back an old copy of a key file.
        self.has_old_key_files = False
        #: The marker for the database's replacement, once a node has found it corrupt.
        self.corruption = None
        self._set_aside_key_files = []
        self.key_files.on_overwrite = self._check_page

    @property
    def key_file_work(self):
        return self._key_file_work

    @key_file_work.setter
    def key_file_work(self, call):
        self._key_file_work = call
        for observer in self.key_file_observers if call else ():
            observer(call)

    def _check_page(self, number, before, after):
        check_page(self, number, after)
        self._check_no_live_key_is_destroyed(number, before, after)

    def replace(self, values):
        super().replace(values)
        self.has_old_key_files, self._set_aside_key_files = isinstance(values, DiskImage), []
        self.corruption = None

    def starting(self):
        """Return the context in which a node opens the database."""
        return nullcontext()

    def set_aside(self, values, key_files):
        """Replace the database, and keep its key files as a node does with a corrupt one."""
        kept = [*self._set_aside_key_files, key_files]
        self.replace(values)
        self._set_aside_key_files = kept

    def set_aside_key_files(self):
        """Return both key files of each database that is set aside."""
        return self._set_aside_key_files

    def all_bytes(self):
        """Return a value that differs after any change to the files of a stopped node."""
        return dict(self.values), dict(self.ring_rows), self.key_files.image()

    def apply(self, changes, stored=None):
        """Make one batch durable as a whole. Raises OSError."""
        if self.failing is not False:
            self._commit(changes, stored)
        if self.failing is not None:
            raise OSError(errno.EIO, "the disk fails")

    def _commit(self, changes, stored):
        check_commit(self, changes, stored)
        self.stored_changes = stored
        self.on_commit(self, changes)
        super().apply(changes, stored)

    def lose_power(self, under_way, chance, *, begun):
        """Cut the power, and keep what the next start would recover from real, torn files.

        Args:
            under_way: The batch that was being written.
            begun: Whether exactly its first page has arrived.

        Returns:
            The reason why that start discards the database as corrupt, or None.
        """
        self.stop_key_file_work(chance)
        self.key_files.lose_power(chance)
        # A batch that waits for its keys has not reached the log.
        stored = self.engine.stored_batch_in_flight if under_way else {}
        under_way = under_way if stored else {}
        last = dict(islice(reversed(self.values.items()), _LOGGED))
        rows = {IDENTITY_KEY: self.values[IDENTITY_KEY]} | last
        # The marker of an earlier replacement would look like the result of this power cut.
        rows.pop(REPLACED_DATABASE_MARKER_KEY, None)
        found = found_after_power_cut(rows, under_way, chance, begun=begun)
        if REPLACED_DATABASE_MARKER_KEY in found:
            self.replace(found)
            return decode_replaced_database_marker(found[REPLACED_DATABASE_MARKER_KEY]).reason
        if found != rows:
            self._commit(under_way, stored)
        return None

    def holds_hint(self, target, document_id):
        return hint_key(target, document_id) in self.values

    def record_count(self):
        return sum(key.startswith(RECORD_PREFIX) for key in self.values)

    def lose(self, key):
        """Remove a value, as if a part of the disk had failed."""
        super().apply({key: None})

    def flip(self, key, position):
        """Invert one byte of a value without the engine noticing."""
        stored, is_sealed = self.stored(key), self.key_of(key)
        self.values[key] = _flipped(self.values[key], position)
        if is_sealed:
            at = _SEALED_HEAD_BYTES + position % len(self.values[key])
            self.sealed[key] = self.values[key], _flipped(stored, at)

    def note_key_lost(self, key):
        """Make a row look corrupt to the checks, because a fault has destroyed its key."""
        stored, self.values[key] = self.stored(key), _flipped(self.values[key], -1)
        self.sealed[key] = self.values[key], stored

    def lose_with_bad_page(self, key):
        """Let a row's key be overwritten, because its page will never be read again."""
        self._rows_by_key.pop(self.key_of(key))
        self.note_key_lost(key)

    def forget_rows(self):
        """Show the checks an empty disk."""
        MemoryDisk.replace(self, {})

    def key_files_changed(self):
        """Do nothing, because the engine reads ``key_files`` itself."""


def _flipped(value, position):
    damaged = bytearray(value)
    damaged[position] ^= 0xFF
    return bytes(damaged)


class SimSpace:
    """A ``kvnode.node.Disk`` whose free space is set by the test."""

    def __init__(self):
        self.free_bytes = _FREE_BYTES
        self.is_low_on_space = False
        #: The device and path of the files, as the file system reports them.
        self.where = b""

    def database_file_identity(self):
        return self.where

    def refresh_free_space(self):
        """Do nothing, because the test sets the free space."""
