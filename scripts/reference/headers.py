"""The reference of HTTP headers and query parameters, from the OpenAPI description."""

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final

from docservice.http.endpoints import OPEN_ENDPOINTS, openapi_json
from scripts.reference.markdown import paragraph, table

_METHODS: Final = ("get", "head", "post", "put", "delete")
_INTRODUCTION: Final = """
The headers and query parameters of the [HTTP API](http.md). Each node also serves them at `/docs`
and `/openapi.json`. A secure cluster requires `Authorization: Bearer TOKEN`, or the token as a
Basic password ([tokens](../credentials.md#tokens)). "All" paths are all but `/probe`.
"""


def blocks() -> list[str]:
    """Return the Markdown blocks of the header reference."""
    description = json.loads(openapi_json(secure=True))

    def resolve_reference(value: dict[str, Any]) -> dict[str, Any]:
        if "$ref" not in value:
            return value
        *_, section, name = value["$ref"].split("/")
        return dict(description["components"][section][name])

    # The paths that use each field, by the field's location and then by its name and description.
    uses: dict[str, dict[tuple[str, str], list[str]]] = {}
    for path, item in description["paths"].items():
        for operation in (item[method] for method in _METHODS if method in item):
            fields = [*item.get("parameters", ()), *operation.get("parameters", ())]
            fields += [
                resolve_reference(header) | {"name": name, "in": "response"}
                for response in operation["responses"].values()
                for name, header in resolve_reference(response).get("headers", {}).items()
            ]
            for field in map(resolve_reference, fields):
                key = field["name"], field.get("description", "")
                uses.setdefault(field["in"], {}).setdefault(key, []).append(path)
    # A field that only the probe lacks would otherwise need a list of all the other paths.
    paths = [path for path in description["paths"] if path not in OPEN_ENDPOINTS]
    return [
        "# Header reference",
        paragraph(_INTRODUCTION),
        *("## Request headers", _table(uses["header"], paths)),
        *("## Response headers", _table(uses["response"], paths)),
        *("## Query parameters", _table(uses["query"], paths)),
    ]


def _table(uses: Mapping[tuple[str, str], list[str]], all_paths: Iterable[str]) -> str:
    def format_paths(paths: list[str]) -> str:
        is_everywhere = set(paths) >= set(all_paths)
        return "all" if is_everywhere else ", ".join(f"`{path}`" for path in dict.fromkeys(paths))

    rows = [(f"`{name}`", meaning, format_paths(paths)) for (name, meaning), paths in uses.items()]
    return table(("name", "meaning", "paths"), sorted(rows, key=lambda row: row[0].lower()))
