"""Packs messages into frames, and reads frames from a stream of bytes.

A frame has a length, a CRC, and a msgpack array of messages. PROTOCOL.md has the grammar and an
example.

Rules
-----
1. The length is checked against its limit before anything is allocated for it. No array may claim
   more elements than its frame has bytes.
2. The CRC is checked before msgpack reads a byte.
3. The messages that one side sends in one tick share a frame, and its costs (CRC, packing, a
   write). A frame without messages shows that the sender is alive.
4. A frame that breaks these rules ends the connection. There is no resynchronisation.
"""

import struct
from typing import Any, Final

import crc32c
import msgpack

#: The largest payload of a frame once both sides have proved who they are.
FRAME_BYTES_MAX: Final = 1024 * 1024
#: The largest payload before that.
HELLO_BYTES_MAX: Final = 1024
MESSAGES_MAX: Final = 65_536

_HEADER: Final = struct.Struct(">II")

Message = list[Any]

#: One packer for all frames. ``packb`` makes a new one each time, which takes as long as to pack a
#: request.
_pack: Final = msgpack.Packer().pack


class ProtocolError(Exception):
    """The other side broke the protocol; the connection must be closed."""


class FrameTooLarge(Exception):
    """Messages do not fit in one frame. Nothing was sent."""


def _refuse_extension(code: int, _: bytes) -> None:
    raise ProtocolError(f"msgpack extension type {code}")


def encode_frame(messages: list[Any]) -> bytes:
    """Return one frame. Raises FrameTooLarge."""
    payload: bytes = _pack(messages)
    if len(payload) > FRAME_BYTES_MAX:
        raise FrameTooLarge(f"{len(payload)} bytes exceed the frame limit of {FRAME_BYTES_MAX}")
    return _HEADER.pack(len(payload), crc32c.crc32c(payload)) + payload


class FrameDecoder:
    """Reads the messages of all frames from a stream of bytes."""

    __slots__ = ("_at", "_buffer", "_chunks", "_missing_bytes", "payload_bytes_max")

    def __init__(self, payload_bytes_max: int = HELLO_BYTES_MAX) -> None:
        #: The limit on a payload. It may be raised between two frames.
        self.payload_bytes_max = payload_bytes_max
        self._buffer = b""
        self._at = 0
        #: What has arrived of a long frame. It is joined once, not copied again for each chunk.
        self._chunks: list[bytes] = []
        self._missing_bytes = 0

    @property
    def in_frame(self) -> bool:
        """Whether a frame has arrived only in part."""
        return self._at < len(self._buffer)

    def feed(self, received: bytes) -> None:
        if self._missing_bytes > 0:
            self._missing_bytes -= len(received)
            self._chunks.append(received)
            if self._missing_bytes > 0:
                return
            received, self._chunks = b"".join(self._chunks), []
        left = self._buffer[self._at :]
        self._buffer = left + received if left else received
        self._at = 0

    def next_frame(self) -> list[Message] | None:
        """Return the messages of the next complete frame, or None if more bytes are needed.

        Raises:
            ProtocolError: length above the cap, wrong CRC, or a payload that is not an array of
                arrays that each start with an integer.
        """
        start = self._at + _HEADER.size
        if len(self._buffer) < start:
            return None
        size, crc = _HEADER.unpack_from(self._buffer, self._at)
        if size > self.payload_bytes_max:
            raise ProtocolError(f"frame of {size} bytes, allowed are {self.payload_bytes_max}")
        stop = start + size
        if len(self._buffer) < stop:
            if not self._chunks:
                self._missing_bytes = stop - len(self._buffer)
            return None
        payload, self._at = self._buffer[start:stop], stop
        if stop == len(self._buffer):
            # An idle connection must not hold on to its last frame.
            self._buffer, self._at = b"", 0
        return _decode_payload(payload, crc)


def _decode_payload(payload: bytes, crc: int) -> list[Message]:
    if crc32c.crc32c(payload) != crc:
        raise ProtocolError("frame's CRC does not match its bytes")
    try:
        messages = msgpack.unpackb(
            payload,
            ext_hook=_refuse_extension,
            max_array_len=min(MESSAGES_MAX, len(payload)),
            max_map_len=0,
        )
    except (ValueError, msgpack.UnpackException) as error:
        raise ProtocolError(f"frame is not msgpack: {type(error).__name__}") from error
    if not isinstance(messages, list):
        raise ProtocolError("frame is not an array of messages")
    for message in messages:
        if not (isinstance(message, list) and message and isinstance(message[0], int)):
            raise ProtocolError("message is not an array that starts with an operation")
    return messages
