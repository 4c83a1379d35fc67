"""An access log in memory."""

import json

from kvnode.access_log import AccessLog
from kvnode.model.access_hashes import AccessHasher
from kvnode.runtime.system import SystemEntropy
from tests.support.guarded_clock import Unguarded
from tests.support.http import CLUSTER_ID, SECRET, StoppedWallClock

HASHER = AccessHasher(SECRET, CLUSTER_ID)


def hash_of_key(key, tenant=""):
    return HASHER.hash_document(tenant, HASHER.id_of_key(tenant, key))


def hash_of_subject(subject, tenant=""):
    return HASHER.hash_subject(HASHER.stored_hash_of_subject(tenant, subject))


class MemoryLog:
    """``log`` writes to ``text``, unless ``is_full`` is set."""

    def __init__(self, node="a1", hasher=HASHER):
        self.text, self.is_full, self._read_bytes = b"", False, 0
        self.log = AccessLog(self, hasher, node, Unguarded(StoppedWallClock()), SystemEntropy())

    def append(self, lines):
        if self.is_full:
            return lines.count(b"\n")
        self.text += lines
        return 0

    def new_lines(self):
        """Return the lines since the last call."""
        added, self._read_bytes = self.text[self._read_bytes :], len(self.text)
        return [json.loads(line) for line in added.splitlines()]
