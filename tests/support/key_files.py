"""Key files in memory, with a page cache that a power cut tears."""

import errno

from kvnode.storage.sealing.node_keys import NOT_WRAPPED
from kvnode.storage.sealing.pages import KEYS_PER_PAGE, PAGE_BYTES, SLOTS, decode_trailer
from kvnode.storage.sealing.values import KEY_BYTES, reference_to, slot_of

_SECTOR_BYTES = 512


class Crash(BaseException):
    """The process has stopped in the middle of its work on the key files."""


class MemoryPageFile:
    """One copy of the keys."""

    def __init__(self, files):
        self._files = files
        #: What a process reads, durable or not.
        self.content = bytearray()
        #: For each page that is not synced, by offset, what the disk has instead.
        self.unsynced = {}
        #: Returns whether reading the page with this number fails now.
        self.fails_to_read = lambda number: False
        #: The pages that fail to read until they are written again.
        self.bad_pages = set()

    def read(self, offset, size):
        self.check_readable(offset)
        return bytes(self.content[offset : offset + size])

    def check_readable(self, offset):
        if offset // PAGE_BYTES in self.bad_pages or self.fails_to_read(offset // PAGE_BYTES):
            raise OSError(errno.EIO, "Input/output error")

    def drop_cache(self):
        """Do nothing, because errors also strike cached pages here."""

    def write(self, offset, page):
        self._files.step()
        if self._files.is_full and offset >= len(self.content):
            raise OSError(errno.ENOSPC, "No space left on device")
        before = bytes(self.content[offset : offset + PAGE_BYTES]).ljust(PAGE_BYTES, b"\0")
        self.bad_pages.discard(offset // PAGE_BYTES)
        self._files.on_overwrite(offset // PAGE_BYTES, before, page)
        self.unsynced.setdefault(offset, before)
        self.content += bytes(max(0, offset - len(self.content)))
        self.content[offset : offset + len(page)] = page

    def sync(self):
        self._files.step()
        self.unsynced.clear()

    def size(self):
        return len(self.content)

    def truncate(self, size):
        del self.content[size:]
        self.unsynced = {offset: page for offset, page in self.unsynced.items() if offset < size}

    def has_key(self, reference, *, durably=False):
        """Return whether the file has a key: in its cache and on the disk, or in either."""
        slot = slot_of(reference)
        number, index = divmod(slot, KEYS_PER_PAGE)
        offset, at = number * PAGE_BYTES, index * KEY_BYTES
        cached = bytes(self.content[offset + at : offset + at + KEY_BYTES])
        on_disk = self.unsynced[offset][at : at + KEY_BYTES] if offset in self.unsynced else cached
        keys = self._files.node_keys.values()
        matches = [
            any(reference_to(slot, key.unwrap(stored)) == reference for key in reversed(keys))
            for stored in {cached, on_disk}
        ]
        return all(matches) if durably else any(matches)


class MemoryKeyFiles:
    """Both copies of the keys."""

    def __init__(self):
        self.copies = [MemoryPageFile(self), MemoryPageFile(self)]
        #: Whether the files cannot grow.
        self.is_full = False
        #: Called with a page's number and its old and new bytes, before it is written.
        self.on_overwrite = lambda number, before, after: None
        #: By id, every node key that an engine has had, so that no check passes for lack of one.
        self.node_keys = {NOT_WRAPPED.id: NOT_WRAPPED}
        self._steps_left = None

    def learn(self, node_keys):
        self.node_keys |= {key.id: key for key in node_keys}

    def unwrap(self, page):
        """Return the sealing keys of a valid page, joined."""
        return self.node_keys[decode_trailer(page).key_id].unwrap(page[: SLOTS.size])

    def readings_of(self, page):
        """Return all that ``unwrap`` could mean for a page, which may be invalid."""
        if decode_trailer(page):
            return [self.unwrap(page)]
        return [key.unwrap(page[: SLOTS.size]) for key in self.node_keys.values()]

    def step(self):
        if self._steps_left == 0:
            raise Crash
        if self._steps_left is not None:
            self._steps_left -= 1

    def crash_during(self, call, steps):
        """Run ``call`` for at most this many writes and syncs. Returns whether it was stopped."""
        self._steps_left = steps
        try:
            call()
        except Crash:
            return True
        except OSError as error:
            # A process that had lived on would have postponed the work.
            if error.errno != errno.ENOSPC:
                raise
            return True
        finally:
            self._steps_left = None
        return False

    def lose_power(self, chance):
        """Let each unsynced page arrive fully, in part, or not at all, or be destroyed."""
        for file in self.copies:
            for offset, before in sorted(file.unsynced.items()):
                is_destroyed = chance.random() < 0.3
                arrives = chance.choice((0.0, 0.5, 1.0))
                for at in range(0, PAGE_BYTES, _SECTOR_BYTES):
                    sector = slice(offset + at, offset + at + _SECTOR_BYTES)
                    if is_destroyed:
                        file.content[sector] = chance.randbytes(_SECTOR_BYTES)
                    elif chance.random() >= arrives:
                        file.content[sector] = before[at : at + _SECTOR_BYTES]
            file.unsynced.clear()

    def has_key(self, reference):
        """Return whether someone with the disk could still find a key."""
        return any(file.has_key(reference) for file in self.copies)

    def image(self):
        return tuple(bytes(file.content) for file in self.copies)

    def restore(self, image):
        for file, content in zip(self.copies, image, strict=True):
            file.content, file.unsynced = bytearray(content), {}


def lose_key(disk, key):
    """Corrupt the key of a ``MemoryDisk``'s row in both copies, which breaks its page."""
    page, index = divmod(slot_of(disk.key_of(key)), KEYS_PER_PAGE)
    disk.damaged_key_pages.add(page)
    for copy in disk.key_files.copies:
        copy.content[page * PAGE_BYTES + index * KEY_BYTES] ^= 1
