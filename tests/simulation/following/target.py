"""A backup's target in memory, with the faults of a directory or a bucket.

Rules
-----
1. Each process has its own ``TargetStorage``. That of a dead process changes nothing and holds no
   lock, even while the exception of its kill unwinds the stack.
2. A fault can strike before and after each operation. So a write may fail although it is stored.
3. Only the manifest is replaced atomically. A fault leaves a half of any other new file.
"""

import errno
import os
from contextlib import contextmanager
from io import BytesIO

from cluster.backup.storage.backends import MANIFEST_FILE, BackupLocked, RemoteStorage
from tests.simulation.processes import Killed


class Target:
    """The stored files, by name."""

    def __init__(self, files=()):
        self.files = dict(files)
        self.is_full = self.is_unreachable = self.is_billed = False
        #: The process that has the lock, unless it has died since.
        self.lock_holder = None
        self.change_count = 0
        self.on_change = lambda: None

    def store(self, name, content):
        """Write a file, or remove it if ``content`` is None."""
        if content is None:
            del self.files[name]
        else:
            self.files[name] = content
        self.change_count += 1
        self.on_change()


class TargetStorage(RemoteStorage):
    """A process's access to a target. ``on_step`` is called wherever a fault can strike."""

    def __init__(self, target, process, on_step=lambda: None):
        super().__init__()
        self._target, self._process, self._on_step = target, process, on_step
        self.is_billed, self._seen_manifest = target.is_billed, None

    def __str__(self):
        return "the target"

    def open(self, name):
        self._step()
        if name not in self._target.files:
            raise _error(errno.ENOENT, name)
        self._see(name)
        return BytesIO(self._target.files[name])

    def may_have_new_manifest(self):
        self._step()
        return self._seen_manifest != self._target.files.get(MANIFEST_FILE, b"")

    def _see(self, name):
        if name == MANIFEST_FILE:
            self._seen_manifest = self._target.files[name]

    def create_file(self, name):
        return BytesIO()

    def _upload(self, name, file, size):
        content = file.read()
        self.write_or_replace_file(name, content[: size // 2])
        self.write_or_replace_file(name, content)

    def write_or_replace_file(self, name, content):
        self._step()
        if self._target.is_full:
            raise _error(errno.ENOSPC, name)
        self._target.store(name, content)
        self._step()
        self._see(name)

    def top_level_names(self):
        self._step()
        return {name.partition("/")[0] for name in self._target.files}

    def layer_file_sizes(self):
        self._step()
        return {name: len(content) for name, content in self._target.files.items() if "/" in name}

    def remove_unused_layer_files(self, *, keep):
        for name in self.layer_file_sizes():
            if name not in keep:
                self._target.store(name, None)
                self._step()
        return []

    def may_be_locked(self):
        self._step()
        return self._target.lock_holder is not None and not self._target.lock_holder.dead

    @contextmanager
    def lock(self):
        target = self._target
        if self.may_be_locked():
            raise BackupLocked
        target.lock_holder = self._process
        try:
            yield
        finally:
            if target.lock_holder is self._process:
                target.lock_holder = None

    def _step(self):
        if not self._process.dead:
            self._on_step()
        if self._process.dead:
            raise Killed
        if self._target.is_unreachable:
            raise _error(errno.ETIMEDOUT, str(self))


def _error(number, name):
    return OSError(number, os.strerror(number), name)
