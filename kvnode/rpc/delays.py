"""Deducts a connection's delays from the timeouts of requests that erase.

A timeout is relative, so a delay between two processes would extend it. The receiver could then
erase a document for a client that has timed out (``kvnode.runtime.waits``). A pause of the sender
can cause such a delay in two places:

- The sender deducts the time for which the request was queued before its frame was written.
- The receiver deducts the time from the frame's first byte to its last.

Other requests keep their timeouts. A reservation, for one, must not end before its take does.
"""

from typing import Final

from kvnode.rpc.frames import Message
from kvnode.rpc.operations import Op

ERASING_OPS: Final = frozenset(
    (Op.DELETE, Op.TAKE, Op.TAKE_SECRET, Op.TAKE_REPEATABLY, Op.ERASE_SUBJECT, Op.ERASE_ANY_SUBJECT)
)
#: A frame that arrives faster than this is not searched for such requests.
SLOW_FRAME_S: Final = 0.1


def deduct_delay(message: Message, delay_s: float) -> None:
    """Shorten the timeout of a request that erases. Any other message stays as it is."""
    match message:
        case [Op.TRACED, _, int(timeout_ms), _, int(op), *_] | [int(op), _, int(timeout_ms), *_]:
            if op in ERASING_OPS and timeout_ms > 0:
                message[2] = max(0, timeout_ms - int(delay_s * 1000))
