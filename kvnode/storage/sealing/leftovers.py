"""The census that a start takes on a full disk, to free the slots of keys that no row names.

The spare keys of a crashed process may fill every slot of files that cannot grow. A regular census
(``kvnode.storage.sealing.census``) would wait behind the first batch that needs a key.
"""

from collections.abc import Callable, Iterable

from kvnode.errors import Unreadable
from kvnode.storage.disk import DISK_FULL_ERRNOS
from kvnode.storage.sealing.key_file import KeyCensus, KeyFile
from kvnode.storage.sealing.values import KeyReference


def free_leftover_slots(
    file: KeyFile, reserved_slots: int, named: Iterable[KeyReference], sync_log: Callable[[], None]
) -> bool:
    """Destroy all keys but the named ones, if slots are short. This blocks, and raises OSError.

    Returns False if there are enough slots, or if the rows cannot all be read.
    """
    # The search reads every row, so it waits until half of the reserve is gone.
    if not file.is_full or 2 * file.free_slot_count >= reserved_slots:
        return False
    census = KeyCensus(broken_pages=frozenset())
    try:
        for reference in named:
            census.add(reference)
    except Unreadable:
        return False
    file.start_census()
    try:
        sync_log()
        file.destroy_unused(census, range(file.version.page_count))
    except OSError as error:
        if error.errno not in DISK_FULL_ERRNOS:
            raise
    file.end_census()
    return True
