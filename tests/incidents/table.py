"""The table of incidents."""

from collections.abc import Callable
from typing import NamedTuple


class Incident(NamedTuple):
    """``play`` provokes the findings or refusals named in ``covers``, and follows their advice."""

    play: Callable
    covers: tuple[str, ...]
    ways: tuple[str, ...]
    #: The ways that CI runs.
    quick: tuple[str, ...]
    #: Whether the site stays fit for the next incident.
    is_harmless: bool


INCIDENTS: list[Incident] = []


def incident(covers, ways, quick="", *, is_harmless=True):
    def register(play):
        lists = (tuple(text.split()) for text in (covers, ways, quick))
        INCIDENTS.append(Incident(play, *lists, is_harmless))
        return play

    return register
