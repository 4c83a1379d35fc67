"""The intended changes that a program of the last release can notice.

Each one quotes some words of its upgrade step, which must stand under "Upgrade steps" in the first
section of CHANGELOG.md. An entry that is not needed fails the comparison, so a release empties both
lists.
"""

from typing import Final, NamedTuple


class Difference(NamedTuple):
    """A changed outcome of some probes."""

    #: Matches the start of a line of ``differences.compare``, with the wildcards of fnmatch.
    pattern: str
    upgrade_step: str


class Edit(NamedTuple):
    """A change that an upgrade step demands of the released manual's examples or their tests."""

    #: The file's path in the released tree.
    file: str
    old: str
    new: str
    upgrade_step: str


DIFFERENCES: Final[tuple[Difference, ...]] = (
    Difference(
        "take with *, one lost response: was failure *, and is success",
        "To keep no taken document in memory",
    ),
)
EDITS: Final[tuple[Edit, ...]] = ()
