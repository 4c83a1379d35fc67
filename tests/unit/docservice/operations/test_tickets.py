"""Tickets and handles have one spelling, belong to one context, and only a ticket decrypts."""

import re
import string

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from docservice.operations import tickets
from docservice.operations.tickets import (
    ENCRYPTION_OVERHEAD_BYTES_MAX,
    InvalidTicket,
    SecretAddress,
    Ticket,
    TicketCodec,
    new_secret_id,
)
from kvnode.errors import CorruptRecord
from kvnode.model.attributes import Home
from kvnode.topology.ids import (
    derive_tenant_id_xor_mask,
    is_secret_id,
    partition_of,
    xor_id_with_tenant_mask,
)

SECRET, CLUSTER_ID = bytes(range(32)), bytes(range(16))
SALT = bytes(range(100, 116))
CODEC = TicketCodec(SECRET, CLUSTER_ID, "shop")
NOW_MS = 1_767_225_600_000
HOME = Home("a", 0)
DIGITS = string.digits + string.ascii_letters


def ticket_of(random=bytes(16), purpose="login", home=HOME, expires_at_ms=NOW_MS + 300_000):
    address = SecretAddress(new_secret_id(NOW_MS, random, 5, 64), expires_at_ms, home)
    return Ticket(address, random, purpose)


TICKET = ticket_of()
TEXT, HANDLE = CODEC.format_ticket(TICKET), CODEC.format_handle(TICKET.address)
_homes = st.builds(
    Home, st.from_regex(r"[a-z0-9][a-z0-9-]{0,31}", fullmatch=True), st.integers(0, 2**32 - 1)
)
_tickets = st.builds(
    ticket_of,
    st.binary(min_size=16, max_size=16),
    st.text(min_size=1, max_size=20),
    _homes,
    st.integers(0, 2**48 - 1),
)


@given(_tickets, st.binary(max_size=200))
def test_ticket_handle_and_content_round_trip(ticket, content):
    text, handle = CODEC.format_ticket(ticket), CODEC.format_handle(ticket.address)
    assert re.fullmatch("stele_t_[0-9A-Za-z]{80,125}", text)
    assert re.fullmatch("stele_h_[0-9A-Za-z]{58,102}", handle)
    assert CODEC.parse_ticket(text, ticket.purpose) == ticket
    assert CODEC.parse_handle(handle) == ticket.address
    ciphertext = CODEC.encrypt(ticket, content, SALT)
    assert len(ciphertext) <= len(content) + ENCRYPTION_OVERHEAD_BYTES_MAX
    assert CODEC.decrypt(ticket, ciphertext) == content


def test_issued_tickets_and_their_ciphertext_stay_valid():
    """A change would void every waiting secret at an upgrade."""
    assert TEXT == (
        "stele_t_35ZFjAfe0rFhw2d0qpyjbkKmrHmhrxblbEDubJHqVNi2qoPlFpLfxihSVyJB0ObDxtwH1vbsXVYBEPsR"
    )
    assert HANDLE == "stele_h_OaPTn8bLcV9bLIvuPPtvSZIFLTZ8cMiXROhYObJgIwDxxcWSrpTSQNM2ZI"
    assert CODEC.encrypt(TICKET, b"ann", SALT)[-16:].hex() == "096f8d7abe00890e9776d07d7aed3176"


def _edits(text):
    for at in range(len(text) + 1):
        yield text[:at] + "0" + text[at:]
        if at < len(text):
            yield text[:at]
            yield text[:at] + text[at + 1 :]
            yield from (
                text[:at] + new + text[at + 1 :] for new in DIGITS + "_ \n٣" if new != text[at]
            )


def test_every_edit_of_one_character_is_rejected():
    for text in _edits(TEXT):
        with pytest.raises(InvalidTicket):
            CODEC.parse_ticket(text, "login")
    for text in _edits(HANDLE):
        with pytest.raises(InvalidTicket):
            CODEC.parse_handle(text)


@given(st.lists(st.tuples(st.integers(0, 99), st.sampled_from(" \t\r\n\xa0\xad\u200b\ufeff"))))
def test_white_space_is_ignored(insertions):
    text, handle = TEXT, HANDLE
    for at, space in insertions:
        text, handle = (pasted[:at] + space + pasted[at:] for pasted in (text, handle))
    assert CODEC.parse_ticket(text, "login") == TICKET
    assert CODEC.parse_handle(handle) == TICKET.address
    with pytest.raises(InvalidTicket, match="this purpose"):
        CODEC.parse_ticket(text, "share")


@pytest.mark.parametrize(
    ("form", "cause"),
    [
        *((form, "extra characters") for form in ('"{}"', "<{}>", "{}.", "/secret/{}", "{0} {0}")),
        ("{:.60}", "too short"),
        ("{:.5}", "does not start with"),
    ],
)
def test_error_names_a_copying_mistake(form, cause):
    with pytest.raises(InvalidTicket, match=cause):
        CODEC.parse_ticket(form.format(TEXT), "login")
    with pytest.raises(InvalidTicket, match=cause):
        CODEC.parse_handle(form.format(HANDLE))


@pytest.mark.parametrize(
    "other",
    [
        (SECRET, CLUSTER_ID, ""),
        (SECRET, CLUSTER_ID, "shop2"),
        (SECRET, bytes(16), "shop"),
        (bytes(32), CLUSTER_ID, "shop"),
    ],
    ids=["default tenant", "tenant", "cluster", "secret"],
)
def test_another_tenant_or_cluster_rejects_both_and_cannot_decrypt(other):
    codec = TicketCodec(*other)
    with pytest.raises(InvalidTicket):
        codec.parse_ticket(TEXT, "login")
    with pytest.raises(InvalidTicket):
        codec.parse_handle(HANDLE)
    with pytest.raises(CorruptRecord):
        codec.decrypt(TICKET, CODEC.encrypt(TICKET, b"ann", SALT))


@given(st.text().filter("login".__ne__))
def test_another_purpose_is_rejected(purpose):
    with pytest.raises(InvalidTicket):
        CODEC.parse_ticket(TEXT, purpose)


def test_ticket_and_handle_cannot_stand_for_each_other():
    with pytest.raises(InvalidTicket, match="this is a handle"):
        CODEC.parse_ticket(HANDLE, "login")
    with pytest.raises(InvalidTicket, match="this is a ticket"):
        CODEC.parse_handle(TEXT)
    with pytest.raises(InvalidTicket):
        CODEC.parse_ticket(HANDLE.replace("_h_", "_t_"), "")
    with pytest.raises(InvalidTicket):
        CODEC.parse_handle(TEXT.replace("_t_", "_h_"))


@given(st.binary(min_size=16, max_size=16).filter(any))
def test_cluster_secret_is_not_enough_to_build_the_ticket_of_a_stored_secret(guess):
    with pytest.raises(InvalidTicket):
        CODEC.parse_ticket(CODEC.format_ticket(TICKET._replace(random=guess)), "login")


@pytest.mark.parametrize(
    "changed",
    [
        TICKET._replace(random=b"x" * 16),
        TICKET._replace(purpose="reset"),
        TICKET._replace(address=TICKET.address._replace(expires_at_ms=1)),
        TICKET._replace(address=TICKET.address._replace(document_id=bytes(16))),
    ],
    ids=["random bits", "purpose", "expiry", "id"],
)
def test_content_is_bound_to_its_ticket(changed):
    with pytest.raises(CorruptRecord):
        CODEC.decrypt(changed, CODEC.encrypt(TICKET, b"ann", SALT))


def test_short_contents_have_the_same_stored_size():
    assert len({len(CODEC.encrypt(TICKET, b"x" * size, SALT)) for size in range(64)}) == 1


_prefixes = st.sampled_from(["stele_t_", "stele_h_", "stele_", ""])


@pytest.mark.slow
@settings(max_examples=500)
@given(_prefixes, st.text() | st.text(DIGITS, max_size=200), st.text(max_size=3))
def test_arbitrary_text_is_rejected_without_any_other_error(prefix, text, purpose):
    with pytest.raises(InvalidTicket):
        CODEC.parse_ticket(prefix + text, purpose)
    with pytest.raises(InvalidTicket):
        CODEC.parse_handle(prefix + text)


@settings(max_examples=300)
@given(st.binary(max_size=100), st.integers(0, 60))
def test_malformed_fields_with_a_valid_mac_cause_no_other_error(junk, kept):
    """Only someone with the cluster secret gets this far."""
    fields = (tickets._pack_address(TICKET.address)[: kept + 1] + junk)[:100]
    ticket = "stele_t_" + tickets._to_base62(fields + CODEC._ticket_mac(fields, "p"))
    handle = "stele_h_" + tickets._to_base62(fields + CODEC._handle_mac(fields))
    for parse in (
        lambda: CODEC.parse_ticket(ticket, "p").address,
        lambda: CODEC.parse_handle(handle),
    ):
        try:
            address = parse()
        except InvalidTicket:
            continue
        assert is_secret_id(address.document_id)
        assert re.fullmatch("[a-z0-9-]{1,32}", address.home.region)


@given(st.binary(min_size=16, max_size=16), st.integers(0, 63), st.text(max_size=5))
def test_id_has_its_partition_and_stays_marked_under_any_mask(random, partition, tenant):
    document_id = new_secret_id(NOW_MS, random, partition, 64)
    assert partition_of(document_id, 64) == partition
    mask = derive_tenant_id_xor_mask(SECRET, tenant)
    assert is_secret_id(xor_id_with_tenant_mask(document_id, mask))
