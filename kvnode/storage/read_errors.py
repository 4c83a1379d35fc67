"""When a read error counts as corruption.

A failed read says nothing about the data. A lost path to a network disk, a controller's reset and
a lack of file descriptors all pass, and a bad sector reports the same EIO as the first two.

Rules
-----
1. A failed read raises ``ReadFailed``. Nothing is overwritten, dropped or taken for absent because
   of it, unless the same bytes are known from another copy.
2. The read is repeated every RECHECK_INTERVAL_S. Only a place that fails all checks for
   BAD_SECTOR_AFTER_S has a *bad sector*, and is repaired as if its checksum were wrong.
3. A running node counts its checks instead of reading a clock, so a pause brings no verdict closer.
"""

from typing import Final

RECHECK_INTERVAL_S: Final = 1.0
#: This is well below the half hour that the chart's startup probe allows.
BAD_SECTOR_AFTER_S: Final = 600.0


def is_bad_sector(failed_check_count: int) -> bool:
    return failed_check_count * RECHECK_INTERVAL_S >= BAD_SECTOR_AFTER_S
