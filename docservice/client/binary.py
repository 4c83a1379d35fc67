"""Documents and secrets whose content is not text, and their JSON.

``content`` is bytes for every reader, and in every copy. JSON has no bytes, so the HTTP API sends
base64 and adds the field ``encoding``. The documents here have that field too. msgspec encodes
bytes as base64 by itself, and ``BinaryContent`` has the web frameworks do so. They encode only that
one value, so their own filters decide which fields are sent.
"""

import sys
from base64 import b64encode
from dataclasses import dataclass
from typing import Any, Literal, Self

from msgspec.structs import force_setattr

from docservice.client.model import (
    ExtendedDocument,
    ReusedKeyDocument,
    SubjectDocument,
    TakenSecret,
)


class BinaryContent(bytes):
    """Bytes whose text form is base64, in ``str`` and in the JSON of web frameworks."""

    __slots__ = ()

    def __new__(cls, data: bytes) -> Self:
        """Register the type with the frameworks, which may have been imported after the client."""
        _register_encoders()
        return super().__new__(cls, data)

    def __str__(self) -> str:
        return b64encode(self).decode()

    def __html__(self) -> str:
        """Return base64. Flask's JSON encoder has no other hook for a value."""
        return str(self)

    @property
    def __pydantic_serializer__(self) -> object:
        """The serializer that pydantic uses where it knows no type, as in ``dict[str, Any]``."""
        core = sys.modules.get("pydantic_core")
        if core is None:
            raise AttributeError("__pydantic_serializer__")
        as_text = {"type": "function-plain", "function": str, "when_used": "json"}
        return core.SchemaSerializer({"type": "bytes", "serialization": as_text})


def _register_encoders() -> None:
    """Add ``BinaryContent`` to the encoders of FastAPI and Django, if the program uses them.

    Both fail on bytes that are not UTF-8, and neither calls a method of the value. No other type is
    affected.
    """
    # A module that another thread is importing may not have its names yet.
    getattr(sys.modules.get("fastapi.encoders"), "ENCODERS_BY_TYPE", {})[BinaryContent] = str
    django = getattr(sys.modules.get("django.core.serializers.json"), "DjangoJSONEncoder", None)
    if django is not None and not hasattr(django, "encodes_stele_content"):
        default = django.default
        django.default = lambda self, o: (
            str(o) if isinstance(o, BinaryContent) else default(self, o)
        )
        django.encodes_stele_content = True


class _Binary:
    __slots__ = ()
    #: The struct's slot for ``content``, which a property hides (``_as_dataclass``).
    _stored_content: str | bytes

    def __post_init__(self: Any) -> None:
        # ``replace`` may give text as the content. The struct keeps plain bytes, because msgspec
        # encodes no subclass of bytes.
        content = self._stored_content
        is_text = isinstance(content, str)
        force_setattr(self, "encoding", None if is_text else "base64")
        if isinstance(content, BinaryContent):
            force_setattr(self, "_stored_content", bytes(content))

    @property
    def data(self) -> bytes:
        """The content as plain bytes."""
        content = self._stored_content
        return content.encode() if isinstance(content, str) else content

    def _content(self) -> str | bytes:
        content = self._stored_content
        return content if isinstance(content, str) else BinaryContent(content)


def _as_dataclass[Class: type[ExtendedDocument] | type[TakenSecret]](cls: Class) -> Class:
    dataclass(init=False, repr=False, eq=False, match_args=False)(cls)
    changed: Any = cls
    # In the class body, the property would count as the field's default value.
    changed._stored_content = changed.content  # noqa: SLF001 (this completes the class)
    changed.content = property(changed._content)  # noqa: SLF001
    return cls


@_as_dataclass
class BinaryDocument(_Binary, ExtendedDocument, frozen=True, kw_only=True):
    """A document whose content is not valid UTF-8."""

    content: bytes
    #: How ``content`` appears in JSON. None in a copy whose content was replaced with text.
    encoding: Literal["base64"] | None = "base64"


@_as_dataclass
class BinaryReusedKeyDocument(_Binary, ReusedKeyDocument, frozen=True, kw_only=True):
    """A ``ReusedKeyDocument`` whose content is not valid UTF-8."""

    content: bytes
    encoding: Literal["base64"] | None = "base64"


@_as_dataclass
class BinarySubjectDocument(_Binary, SubjectDocument, frozen=True, kw_only=True):
    """A ``SubjectDocument`` whose content is not valid UTF-8."""

    content: bytes
    encoding: Literal["base64"] | None = "base64"


@_as_dataclass
class BinaryTakenSecret(_Binary, TakenSecret, frozen=True, kw_only=True):
    """A ``TakenSecret`` whose content is not valid UTF-8."""

    content: bytes  # type: ignore[assignment]
    encoding: Literal["base64"] | None = "base64"
