"""Keeps secrets out of ``repr``, which ends up in logs and in the reports of error trackers."""

from typing import Any

import msgspec

ShownFields = list[tuple[str, Any]]


class Redacted(msgspec.Struct, frozen=True):
    """A struct whose ``repr`` shows only the fields that ``__rich_repr__`` lists.

    Those must not be content, a checksum, attributes, a key, a subject, a ticket or a handle. The
    tracebacks of the library rich call that method directly, and msgspec's own version would list
    all fields.
    """

    def __rich_repr__(self) -> ShownFields:
        return []

    def __repr__(self) -> str:
        shown = "".join(f"{name}={value!r}, " for name, value in self.__rich_repr__())
        return f"{type(self).__name__}({shown}...)"
