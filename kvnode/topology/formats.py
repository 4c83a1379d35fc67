"""The cluster's format number, which says what its nodes may write to disk and send to each other.

| number | allows |
|---|---|
| 4 | record version 1 |
| 5 | record version 2 (erasure, attributes, binary and large content), and TAKE |

The number only grows (``kvnode.services.membership.upgrade``). A release runs at every format from
``OLDEST_FORMAT`` to ``NEWEST_FORMAT``, so it can share a cluster with the release before it.
"""

from typing import Final

OLDEST_FORMAT: Final = 4
#: The first format that allows record version 2 and TAKE.
RECORD_V2_FORMAT: Final = 5
NEWEST_FORMAT: Final = 5
