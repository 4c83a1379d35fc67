"""Documents whose content is not text, and their JSON.

A program reads ``content`` as bytes. JSON has no bytes, so the HTTP API sends base64 and adds the
field ``encoding``. These subclasses give serializers the same. msgspec encodes bytes as base64 by
itself. FastAPI, Flask and Django rely on ``dataclasses.asdict``, which has no hook for a value. It
passes each field's name object to ``getattr``, so a name of its own tells it from a program.
"""

from base64 import b64decode, b64encode
from dataclasses import dataclass
from typing import Any, Final, Literal, TypeVar

from docservice.client.model import (
    ExtendedDocument,
    ReusedKeyDocument,
    SubjectDocument,
    set_frozen_field,
)

_Class = TypeVar("_Class", bound=type[ExtendedDocument])


class _FieldName(str):
    """Equal to a plain name, but never the same object."""

    __slots__ = ()


_SERIALIZED_CONTENT: Final = _FieldName("content")


class _Base64ForSerializers:
    __slots__ = ()

    def __getattribute__(self, name: str) -> Any:  # noqa: ANN401
        value = super().__getattribute__(name)
        return b64encode(value).decode() if name is _SERIALIZED_CONTENT else value

    def __post_init__(self: Any) -> None:
        # ``dataclasses.replace`` reads the fields as a serializer does.
        if isinstance(self.content, str):
            set_frozen_field(self, "content", b64decode(self.content, validate=True))


def _as_dataclass(cls: _Class) -> _Class:
    dataclass(init=False, repr=False, eq=False, match_args=False)(cls)
    cls.__dataclass_fields__["content"].name = _SERIALIZED_CONTENT
    return cls


@_as_dataclass
class BinaryDocument(_Base64ForSerializers, ExtendedDocument, frozen=True, kw_only=True):
    """A document whose content is not valid UTF-8."""

    content: bytes
    #: How ``content`` appears in JSON.
    encoding: Literal["base64"] = "base64"


@_as_dataclass
class BinaryReusedKeyDocument(_Base64ForSerializers, ReusedKeyDocument, frozen=True, kw_only=True):
    """A ``ReusedKeyDocument`` whose content is not valid UTF-8."""

    content: bytes
    encoding: Literal["base64"] = "base64"


@_as_dataclass
class BinarySubjectDocument(_Base64ForSerializers, SubjectDocument, frozen=True, kw_only=True):
    """A ``SubjectDocument`` whose content is not valid UTF-8."""

    content: bytes
    encoding: Literal["base64"] = "base64"
