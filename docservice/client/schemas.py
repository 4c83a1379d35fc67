"""Lets pydantic, which FastAPI uses for annotated routes, validate and serialize results.

pydantic takes a result for a dataclass, but cannot construct one, and would fail on binary content.
The client does not depend on pydantic, so the schemas are written as plain dictionaries.
"""

from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, replace
from functools import partial
from typing import Any, get_args, get_origin

import msgspec


class PydanticSupport(msgspec.Struct, frozen=True):
    """The base class of results, which may be fields of pydantic models."""

    @classmethod
    def __get_pydantic_core_schema__(cls, source: type, build: Callable[[type], Any]) -> object:
        """Wrap the schema of the dataclass, which still selects the fields that are sent."""
        schema = build(source)
        return {
            "type": "function-wrap",
            "schema": schema,
            "function": {"type": "no-info", "function": partial(_validate, cls)},
            "serialization": {
                "type": "function-wrap",
                "schema": schema,
                "function": partial(_serialize, cls),
                "info_arg": True,
            },
        }


def _serialize(declared: type, result: Any, default: Callable[[Any], Any], options: Any) -> object:  # noqa: ANN401
    if not isinstance(result, declared) or getattr(result, "encoding", None) is None:
        return default(result)
    document: Any = result
    # ``default`` applies ``include`` and ``exclude``, but fails on binary content. So it gets an
    # empty content of the declared type, which is filled in only if it passes.
    sent = default(replace(document, content=b"" if "encoding" in _names(declared) else ""))
    if "content" in sent:
        is_json = options.mode_is_json()
        sent["content"] = b64encode(document.data).decode() if is_json else document.content
        is_included = options.include is None or "encoding" in options.include
        if is_included and "encoding" not in (options.exclude or ()):
            sent["encoding"] = document.encoding
    return sent


def _validate(declared: type, value: object, _default: object = None) -> object:
    """Return a result of the type ``declared``, given one or its fields. Raises ValueError."""
    if isinstance(value, declared):
        return value
    if not isinstance(value, Mapping):
        raise ValueError(f"expected {declared.__name__} or its fields")  # noqa: TRY004 (for pydantic)
    given = dict(value)
    encoding, content = given.pop("encoding", None), given.get("content")
    if encoding not in (None, "base64"):
        raise ValueError(f"encoding is {encoding!r}, but must be 'base64'")
    if encoding and isinstance(content, str):
        content = given["content"] = b64decode(content, validate=True)
    if isinstance(content, bytes):
        given["encoding"] = "base64"
    # A document's class depends on its fields. Choose the smallest class that loses none of them.
    kind = min(
        _with_subclasses(declared),
        key=lambda each: (len(given.keys() - _names(each)), len(_names(each))),
    )
    try:
        converted = {
            field.name: _convert(given[field.name], field.type)
            for field in fields(kind)
            if field.name in given
        }
        return kind(**converted)
    except (msgspec.ValidationError, TypeError) as error:
        raise ValueError(f"invalid {declared.__name__}: {error}") from None


def _convert(value: object, declared: Any) -> object:  # noqa: ANN401
    if get_origin(declared) is list and isinstance(value, list):
        return [_validate(get_args(declared)[0], item) for item in value]
    if declared == str | bytes:
        # msgspec rejects this union. Binary content has its own classes.
        declared = str
    return msgspec.convert(value, declared)


def _with_subclasses(kind: type[Any]) -> Iterator[type]:
    yield kind
    for subclass in kind.__subclasses__():
        if subclass.__module__.startswith("docservice.client."):
            yield from _with_subclasses(subclass)


def _names(kind: type) -> set[str]:
    return {field.name for field in fields(kind)}
