"""Collects the licence notices of the libraries that the core is linked with."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

MISSING: Final = "No licence file was found in the package of this library."
#: Debian's copyright files refer to common licences instead of repeating them.
_COMMON: Final = re.compile(r"/usr/share/common-licenses/[\w.+-]*\w")


def notices(licences: Mapping[str, Sequence[Path]], work: str = "The native core of Stele") -> str:
    """Return one text with the licence files of all libraries, each text only once."""
    sections = [f"{work} contains or ships with the following libraries.\n"]
    first_use: dict[str, str] = {}

    def add(title: str, files: Sequence[Path]) -> None:
        text = "\n".join(file.read_text(encoding="utf-8", errors="replace") for file in files)
        if files and (first := first_use.setdefault(text, title)) != title:
            text = f"See {first}.\n"
        sections.append(f"===== {title} =====\n\n{text or MISSING}")

    for name, files in licences.items():
        add(name, files)
    for path in sorted(map(Path, set(_COMMON.findall("\n".join(sections))))):
        if path.is_file():
            add(str(path), [path])
    return "\n".join(sections)
