"""Encodes messages into frames, and decodes frames from a byte stream.

A frame consists of a length, a CRC and a msgpack array of messages. PROTOCOL.md has the grammar and
an example.

Rules
-----
1. The length is checked against its limit before memory is allocated. An array may not declare more
   elements than its frame has bytes.
2. The CRC is verified before the payload is parsed.
3. The messages of one event loop iteration share a frame, which amortises the CRC, the encoding and
   the write. An empty frame is a heartbeat.
4. An invalid frame closes the connection. There is no resynchronisation.
"""

import struct
from operator import index
from typing import Any, Final

import crc32c
import msgpack
import msgspec

#: The payload size limit after the handshake.
FRAME_BYTES_MAX: Final = 1024 * 1024
#: The payload size limit during the handshake.
HELLO_BYTES_MAX: Final = 1024
#: The limit on the messages in a frame, and on the elements of any array in a message.
MESSAGES_PER_FRAME_MAX: Final = 65_536

_LENGTH_AND_CRC_HEADER: Final = struct.Struct(">II")

Message = list[Any]

#: msgspec encodes the structs in a message, and takes half the time of msgpack's packer. The hook
#: is for an ``Operation``.
_encode_msgpack: Final = msgspec.msgpack.Encoder(enc_hook=index).encode


class ProtocolError(Exception):
    """The peer violated the protocol, so the connection must be closed."""


class FrameTooLarge(Exception):
    """Messages do not fit in one frame. Nothing was sent."""


def _reject_msgpack_extension(code: int, _: bytes) -> None:
    raise ProtocolError(f"the frame contains msgpack extension type {code}, which is not allowed")


def encode_frame(messages: list[Any]) -> bytes:
    """Encode messages as one frame. Raises FrameTooLarge."""
    payload: bytes = _encode_msgpack(messages)
    if len(payload) > FRAME_BYTES_MAX:
        raise FrameTooLarge(
            f"the RPC payload has {len(payload)} bytes, but the frame limit is {FRAME_BYTES_MAX}"
        )
    return _LENGTH_AND_CRC_HEADER.pack(len(payload), crc32c.crc32c(payload)) + payload


class FrameDecoder:
    """An incremental parser that splits a byte stream into frames."""

    __slots__ = (
        "_buffer",
        "_chunks",
        "_missing_bytes",
        "_offset",
        "has_partial_frame",
        "payload_bytes_max",
    )

    def __init__(self, payload_bytes_max: int = HELLO_BYTES_MAX) -> None:
        #: The limit on a payload. It may be raised between two frames.
        self.payload_bytes_max = payload_bytes_max
        self._buffer = b""
        self._offset = 0
        #: The received parts of a large frame. They are joined once, to avoid a copy for each
        #: chunk.
        self._chunks: list[bytes] = []
        self._missing_bytes = 0
        #: Whether there are bytes that ``next_frame`` has not returned.
        self.has_partial_frame = False

    def feed(self, received: bytes) -> None:
        if self._missing_bytes > 0:
            self._missing_bytes -= len(received)
            self._chunks.append(received)
            if self._missing_bytes > 0:
                return
            received, self._chunks = b"".join(self._chunks), []
        unread = self._buffer[self._offset :]
        self._buffer = unread + received if unread else received
        self._offset, self.has_partial_frame = 0, self._buffer != b""

    def next_frame(self) -> list[Message] | None:
        """Return the messages of the next complete frame, or None if more bytes are needed.

        Raises:
            ProtocolError: The frame is too long, its CRC is wrong, or its payload is not an array
                of arrays that each start with an integer.
        """
        start = self._offset + _LENGTH_AND_CRC_HEADER.size
        if len(self._buffer) < start:
            return None
        size, crc = _LENGTH_AND_CRC_HEADER.unpack_from(self._buffer, self._offset)
        if size > self.payload_bytes_max:
            raise ProtocolError(
                f"a frame of {size} bytes exceeds the limit of {self.payload_bytes_max}"
            )
        stop = start + size
        if len(self._buffer) < stop:
            if not self._chunks:
                self._missing_bytes = stop - len(self._buffer)
            return None
        payload, self._offset = self._buffer[start:stop], stop
        if stop == len(self._buffer):
            # An idle connection must not hold on to its last frame.
            self._buffer, self._offset, self.has_partial_frame = b"", 0, False
        return _decode_payload(payload, crc)


def _decode_payload(payload: bytes, crc: int) -> list[Message]:
    if crc32c.crc32c(payload) != crc:
        raise ProtocolError("the frame is corrupt: its CRC does not match its payload")
    try:
        messages = msgpack.unpackb(
            payload,
            ext_hook=_reject_msgpack_extension,
            max_array_len=min(MESSAGES_PER_FRAME_MAX, len(payload)),
            max_map_len=0,
        )
    except (ValueError, msgpack.UnpackException) as error:
        raise ProtocolError(f"the frame is not valid msgpack: {type(error).__name__}") from error
    if not isinstance(messages, list):
        raise ProtocolError("the frame's payload is not an array of messages")
    for message in messages:
        if not (isinstance(message, list) and message and isinstance(message[0], int)):
            raise ProtocolError(
                "each message must be an array that starts with an operation number"
            )
    return messages
