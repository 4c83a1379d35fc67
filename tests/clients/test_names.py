"""Programs that were written against a released Python client keep working."""

from pathlib import Path

import pytest
import stele

from docservice.client.session import HEADER_CHARS_MAX, TOKENS_MAX
from tests.clients.names import public_names

RELEASED = set(Path(__file__).with_name("released_names.txt").read_text().splitlines())


def test_every_released_name_and_parameter_still_exists():
    assert {"stele.Client", "Session.has_room_for", "Client.get(key=)"} <= RELEASED
    assert {"Client.put(home=)", "Deleted.code = deleted"} <= RELEASED
    assert sorted(RELEASED - public_names()) == []


@pytest.mark.parametrize(
    ("tokens", "fits"),
    [
        ([f"t{number}" for number in range(TOKENS_MAX - 1)], True),
        ([f"t{number}" for number in range(TOKENS_MAX)], False),
        (["t" * (HEADER_CHARS_MAX - len("inherited,,"))], True),
        (["t" * (HEADER_CHARS_MAX - len("inherited,"))], False),
    ],
)
def test_deprecated_session_method_still_works_and_warns(tokens, fits):
    session = stele.Session("inherited")
    for number, token in enumerate(tokens):
        session.note([f"id {number}"], token, "")
    with pytest.deprecated_call():
        assert session.has_room_for(f"id {number}" for number in range(len(tokens))) is fits


def test_session_header_method_accepts_any_iterable_of_ids():
    session = stele.Session()
    session.note(["id"], "token", "")
    assert session.header(iter(["id"])) == session.header({"id"}) == "token"
