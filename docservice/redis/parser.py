"""Parses the commands of the Redis protocol (RESP), within limits on their size.

The hiredis library is not used, because it is designed for replies and has no size limits. It
accepts a string of any length, and allocates an array of any declared size.

Rules
-----
1. A command is an array of bulk strings, or an inline command: a line of words without quotes.
2. Commands are parsed one at a time, on demand, so that AUTH can raise the size limit for the next
   command.
3. A command that exceeds a size limit is discarded as it arrives, without being buffered. The
   commands after it are still parsed.
4. The result does not depend on how the input is split into chunks, and parsing takes linear time.
5. An HTTP request is rejected. Otherwise a web page could send commands in the body of a POST.
"""

import re
from typing import Final

#: The name of the command, and up to 1,000 keys.
ARGUMENTS_MAX: Final = 1001
INLINE_COMMAND_BYTES_MAX: Final = 16 * 1024
_MATCH_ARRAY_HEADER: Final = re.compile(rb"\*(0|[1-9][0-9]{0,8})\r\n").match
_MATCH_BULK_HEADER: Final = re.compile(rb"\$(0|[1-9][0-9]{0,8})\r\n").match
#: Matches a header that is still arriving.
_MATCH_PARTIAL_HEADER: Final = re.compile(rb"(?:[*$][0-9]{0,9}\r?)?\Z").match
_SEARCH_HTTP_VERSION: Final = re.compile(rb" HTTP/[0-9.]+\s*\Z").search
_ASTERISK: Final = ord("*")
#: The memory overhead of one argument.
_ARGUMENT_OVERHEAD_BYTES: Final = 64
#: The bulk string header for each length, such as ``b"$3"`` at index 3. These are precomputed for
#: ``parse_single_argument_command``.
_BULK_STRING_HEADERS: Final = tuple(b"$%d" % length for length in range(512))


class ProtocolError(Exception):
    """The input is malformed, so the start of the next command is unknown."""


class CommandTooLarge(Exception):
    """A command exceeded a size limit and was discarded. The following commands can be parsed."""

    def __init__(self, argument_count: int, size: int) -> None:
        super().__init__(argument_count, size)
        #: The command's number of arguments, including its name, and their total length in bytes.
        self.argument_count, self.size = argument_count, size


def parse_single_argument_command(data: bytes) -> list[bytes] | None:
    """Parse ``data`` if it is exactly one short command with one argument, else return None.

    This is a fast path for a single GET, the most common input. It is five times as fast as
    ``Parser``.
    """
    if len(data) < len(_BULK_STRING_HEADERS) and len(lines := data.split(b"\r\n")) == 6:
        count, name_header, name, key_header, key, rest = lines
        has_headers = (
            name_header == _BULK_STRING_HEADERS[len(name)]
            and key_header == _BULK_STRING_HEADERS[len(key)]
        )
        if has_headers and count == b"*2" and not rest:
            return [name, key]
    return None


class Parser:
    """An incremental parser for the commands of one connection."""

    def __init__(self, bytes_max: int) -> None:
        #: The limit on the total length of a command's arguments.
        self.bytes_max = bytes_max
        #: The limit of a partly parsed command. If it rose after an argument was discarded, the
        #: command would run without that argument.
        self._partial_bytes_max = bytes_max
        #: The input that is being parsed, and the position in it.
        self._input_being_parsed, self._position = b"", 0
        #: Input that arrived after ``_input_being_parsed``. Parsing resumes only when it has
        #: ``_bytes_needed`` bytes, so that a large argument is not copied again for every chunk.
        self._buffered_input, self._bytes_needed = bytearray(), 1
        #: The arguments of the current command that have been parsed so far.
        self._arguments: list[bytes] = []
        #: How many arguments the current command has, and how many are still to be parsed.
        self._argument_count = self._missing_argument_count = 0
        #: The total length of the current command's arguments so far, including discarded ones.
        self._argument_bytes = 0
        #: How many bytes of the current argument are still to be discarded.
        self._bytes_to_discard = 0

    @property
    def memory_bytes(self) -> int:
        """The memory used by buffered input and by a partly parsed command."""
        held = len(self._input_being_parsed) + len(self._buffered_input)
        if self._missing_argument_count:
            held += min(self._argument_bytes, self.bytes_max) + _ARGUMENT_OVERHEAD_BYTES * (
                1 + len(self._arguments)
            )
        return held

    def feed(self, data: bytes) -> None:
        if self._input_being_parsed or self._buffered_input:
            self._buffered_input += data
        else:
            self._input_being_parsed = data

    def next(self) -> list[bytes] | None:
        """Return the next command's name and arguments, or None if the command is incomplete.

        The list is empty for an empty command, such as a blank line. Raises CommandTooLarge or
        ProtocolError. After a ProtocolError, the parser must not be used again.
        """
        command = self._parse() if self._input_being_parsed else None
        if command is None and len(self._buffered_input) >= self._bytes_needed:
            self._input_being_parsed += self._buffered_input
            self._buffered_input.clear()
            return self._parse()
        return command

    def _parse(self) -> list[bytes] | None:
        data, position, missing = (
            self._input_being_parsed,
            self._position,
            self._missing_argument_count,
        )
        if missing:
            arguments, size = self._arguments, self._argument_bytes
            size_max = self._partial_bytes_max
        elif header := _MATCH_ARRAY_HEADER(data, position):
            position, arguments, size = header.end(), [], 0
            self._argument_count = missing = int(header[1])
            size_max = self.bytes_max if missing <= ARGUMENTS_MAX else -1
        elif data[position] != _ASTERISK:
            return self._parse_inline(data, position)
        else:
            self._buffer_partial_header(data, position, "invalid multibulk length")
            return None
        while (
            missing
            and not self._bytes_to_discard
            and (header := _MATCH_BULK_HEADER(data, position))
        ):
            length, start = int(header[1]), header.end()
            end = start + length
            if size + length > size_max or data[end : end + 2] != b"\r\n":
                break
            arguments.append(data[start:end])
            position, size, missing = end + 2, size + length, missing - 1
        self._missing_argument_count = missing
        if missing:
            self._arguments, self._argument_bytes = arguments, size
            self._partial_bytes_max = size_max
            self._handle_partial_or_bad_argument(data, position, size_max)
            return None
        self._advance_to_next_command(data, position)
        return arguments

    def _handle_partial_or_bad_argument(self, data: bytes, position: int, size_max: int) -> None:
        """Handle an argument that is incomplete, oversized or malformed.

        An incomplete argument is buffered, an oversized one is discarded, and a malformed one
        raises ProtocolError.
        """
        while True:
            if self._bytes_to_discard:
                position = self._skip_oversized_argument(data, position)
            header = _MATCH_BULK_HEADER(data, position)
            if header is None:
                is_bulk = data[position : position + 1] == b"$"
                problem = "invalid bulk length" if is_bulk else "expected '$'"
                self._buffer_partial_header(data, position, problem)
                return
            length = int(header[1])
            if self._argument_bytes + length <= size_max:
                break
            self._argument_bytes += length
            position, self._bytes_to_discard = header.end(), length + 2
        lacking = header.end() + length + 2 - len(data)
        if lacking <= 0:
            raise ProtocolError("a bulk string is longer than its declared length")
        self._buffer_remainder(data, position, lacking)

    def _skip_oversized_argument(self, data: bytes, position: int) -> int:
        """Discard the received part of an oversized argument, and return the position after it."""
        skipped = min(self._bytes_to_discard, len(data) - position)
        self._bytes_to_discard -= skipped
        if not self._bytes_to_discard:
            self._missing_argument_count -= 1
            if not self._missing_argument_count:
                self._advance_to_next_command(data, position + skipped)
                raise CommandTooLarge(self._argument_count, self._argument_bytes)
        return position + skipped

    def _parse_inline(self, data: bytes, position: int) -> list[bytes] | None:
        end = data.find(b"\n", position, position + INLINE_COMMAND_BYTES_MAX)
        if end < 0:
            if len(data) - position >= INLINE_COMMAND_BYTES_MAX:
                raise ProtocolError("too big inline request")
            self._buffer_remainder(data, position, 1)
            return None
        line = data[position:end]
        if _SEARCH_HTTP_VERSION(line):
            raise ProtocolError("this port speaks the Redis protocol, not HTTP")
        if b'"' in line or b"'" in line:
            raise ProtocolError("quotes in inline commands are not supported; use a Redis client")
        self._advance_to_next_command(data, end + 1)
        words = line.split()
        if len(words) > ARGUMENTS_MAX:
            raise CommandTooLarge(len(words), len(line))
        return words

    def _buffer_partial_header(self, data: bytes, position: int, problem: str) -> None:
        if not _MATCH_PARTIAL_HEADER(data, position) or (
            self._missing_argument_count and data[position : position + 1] == b"*"
        ):
            raise ProtocolError(problem)
        self._buffer_remainder(data, position, 1)

    def _buffer_remainder(self, data: bytes, position: int, wanted: int) -> None:
        """Keep the input from ``position`` on, and resume parsing after ``wanted`` more bytes."""
        self._input_being_parsed, self._position, self._bytes_needed = data[position:], 0, wanted

    def _advance_to_next_command(self, data: bytes, position: int) -> None:
        """Move to the next command at ``position``, and free the previous command's arguments."""
        self._arguments = []
        self._input_being_parsed, self._position, self._bytes_needed = (
            (data, position, 1) if position < len(data) else (b"", 0, 1)
        )
