"""Packs node files into one key of a Secret, whose size then grows linearly with the nodes.

Every node file lists all nodes, so about 50 complete files fill a Secret. The key `node-files` has
each distinct part of the files once. It is JSON, compressed with zlib and encoded as base64:

    {"parts": [TEXT, ...], "files": {NAME: [INDEX OF A PART, ...]}}
"""

import base64
import json
import re
import zlib
from collections.abc import Mapping
from typing import Final

_KEY: Final = "node-files"
_NODE_FILE: Final = re.compile(r".+-[0-9]+\.stele")


def split_credentials(text: str) -> tuple[str, str]:
    """Split a cluster file into its settings and nodes, and the credentials that follow them."""
    shared, table, rest = text.partition("\n[trust]\n")
    return shared, table + rest


def pack(data: Mapping[str, str]) -> dict[str, str]:
    """Return a Secret's data with its node files packed."""
    parts: dict[str, int] = {}
    files = {}
    for name in sorted(filter(_NODE_FILE.fullmatch, data)):
        shared, credentials = split_credentials(data[name])
        # `stele` names the node in a comment on the first line.
        pieces = (*shared.partition("\n"), credentials)
        files[name] = [parts.setdefault(piece, len(parts)) for piece in pieces]
    packed = zlib.compress(json.dumps({"parts": list(parts), "files": files}).encode())
    others = {name: text for name, text in data.items() if name not in files}
    return others | {_KEY: base64.b64encode(packed).decode()}


def unpack(data: Mapping[str, str]) -> dict[str, str]:
    """Return a Secret's data with complete node files. Raises ValueError if it is corrupt."""
    if _KEY not in data:
        # Charts up to 0.2.0 stored complete files.
        return dict(data)
    try:
        packed = json.loads(zlib.decompress(base64.b64decode(data[_KEY])))
        files = {
            name: "".join(packed["parts"][index] for index in indices)
            for name, indices in packed["files"].items()
        }
    except (zlib.error, LookupError, TypeError, ValueError) as error:
        raise ValueError(f"the key {_KEY} cannot be read ({error})") from error
    # A complete file beside the packed ones is newer: chart 0.2.0 wrote it after a rollback.
    return files | {name: text for name, text in data.items() if name != _KEY}
