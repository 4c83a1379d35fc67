"""Extracts the commands of docs/kubernetes.md, and those that the chart and its pods print."""

import re
from typing import Final

from scripts.kubernetes.release import NAME, TREE

SAVING: Final = "Save the Secret and the values"
LOST_VOLUMES: Final = "Restore after the loss of all volumes"
LOST_RELEASE: Final = "Restore after the loss of the release"
BEHIND: Final = "Restore a cluster that is behind its backup"
SALVAGE: Final = "Salvage a damaged backup"
FAILURES: Final = "Recover from failures"
NEW_RELEASE: Final = "Restore into a new release"
#: The page's name for the release. After `--`, the same word is the program.
_RELEASE_NAME: Final = re.compile(r"(?<!-- )\bstele\b")


def section(heading: str) -> str:
    """Return the text under a heading of the page. Raises LookupError."""
    page = (TREE / "docs" / "kubernetes.md").read_text(encoding="utf-8")
    if found := re.search(rf"(?ms)^#+ {re.escape(heading)}\n(.*?)(?=^#|\Z)", page):
        return found[1]
    raise LookupError(f"docs/kubernetes.md has no section {heading!r}")


def commands(heading: str, *steps: int) -> list[str]:
    """Return the commands of these steps of a section, or of all of it, for the release NAME."""
    parts = re.split(r"(?m)^\d+\. ", section(heading))
    text = "".join(parts[step] for step in steps) if steps else "".join(parts)
    return [for_release(command) for command in indented_commands(text)]


def for_release(command: str) -> str:
    """Return a command of the page for the release NAME."""
    return _RELEASE_NAME.sub(NAME, command)


def apply_function(*, gitops: bool) -> str:
    """Return the page's definition of the shell function `apply`, for Helm or for manifests."""
    definitions: list[str] = re.findall(r"(?ms)^    release=.*?^    }$", section("Install"))
    return for_release(definitions[gitops])


def indented_commands(text: str) -> list[str]:
    """Return the commands that have lines of their own, without their comments."""
    joined = re.sub(r" \\\n +", " ", text)
    lines = re.findall(r"(?m)^ +((?:kubectl|helm|jq|(?:release=\w+ )?apply)\b.*)", joined)
    return [line.partition("  #")[0].strip() for line in lines]


def suggested_commands(text: str) -> list[str]:
    """Return the commands in backquotes in a message."""
    return re.findall(r"`((?:kubectl|helm|stele|ssh) [^`]*)`", text)


def cited_sections(text: str) -> list[str]:
    """Return the headings of the page that a message refers to."""
    return re.findall(r'"([^"]+)" in docs/kubernetes\.md', " ".join(text.split()))
