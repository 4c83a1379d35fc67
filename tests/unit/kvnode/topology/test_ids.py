"""Document ids: the fields that they contain, and conversion between text and bytes."""

from collections import Counter
from functools import reduce
from operator import or_
from uuid import RFC_4122, UUID

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st

from kvnode.topology.ids import (
    DOCUMENT_ID_BYTES,
    UUID7_RANDOM_BYTES,
    PartitionId,
    derive_tenant_id_xor_mask,
    format_document_id,
    id_from_idempotency_key,
    parse_document_id,
    partition_of,
    uuid7,
    xor_id_with_tenant_mask,
)

document_ids = st.binary(min_size=DOCUMENT_ID_BYTES, max_size=DOCUMENT_ID_BYTES)
randoms = st.binary(min_size=UUID7_RANDOM_BYTES, max_size=UUID7_RANDOM_BYTES)
times_ms = st.integers(0, (1 << 48) - 1)
counts = st.integers(0, 12).map(lambda power: 1 << power)
cluster_ids = st.binary(min_size=16, max_size=16)
secrets = st.binary(min_size=32, max_size=32)
tenants = st.text(max_size=20)
keys = st.text(st.characters(min_codepoint=0x20, max_codepoint=0x7E), max_size=255)


@pytest.mark.parametrize("partitions", [1, 2, 256, 4096])
def test_id_suffixes_are_spread_evenly_over_partitions(partitions):
    """Balancing partitions balances documents only if all partitions are equally large."""
    head = bytes(14)
    shares = Counter(
        partition_of(head + tail.to_bytes(2, "big"), partitions) for tail in range(1 << 16)
    )
    assert list(shares.values()) == [(1 << 16) // partitions] * partitions


@given(times_ms, randoms)
def test_generated_id_is_a_uuid7_with_its_creation_time(wall_ms, random):
    """RFC 9562 section 5.7; other software sorts and dates these ids."""
    uuid = UUID(bytes=uuid7(wall_ms, random))
    assert (uuid.version, uuid.variant) == (7, RFC_4122)
    assert uuid.int >> 80 == wall_ms


@given(times_ms, randoms)
def test_id_contains_74_random_bits(wall_ms, random):
    """Each bit fewer would double the chance that two nodes generate the same id."""
    number = int.from_bytes(random, "big")
    reaching = [
        bit
        for bit in range(80)
        if uuid7(wall_ms, (number ^ 1 << bit).to_bytes(10, "big")) != uuid7(wall_ms, random)
    ]
    assert len(reaching) == 74


@given(times_ms, randoms, counts, st.data())
def test_id_can_be_generated_for_any_partition(wall_ms, random, partitions, data):
    """A node that generates ids in its own partitions stores the first copy without a hop."""
    partition = PartitionId(data.draw(st.integers(0, partitions - 1)))

    document_id = uuid7(wall_ms, random, partition, partitions)

    assert partition_of(document_id, partitions) == partition
    assert document_id[:14] == uuid7(wall_ms, random)[:14]
    assert UUID(bytes=document_id).version == 7


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [1, 2, 256, 4096])
def test_ids_generated_for_a_partition_have_uniformly_random_suffixes(partitions):
    """Every suffix in the partition is possible, and all are equally likely."""
    shares = Counter(
        uuid7(0, bytes(8) + tail.to_bytes(2, "big"), PartitionId(0), partitions)
        for tail in range(1 << 16)
    )
    assert len(shares) == (1 << 16) // partitions
    assert set(shares.values()) == {partitions}


def test_id_derived_from_a_key_is_stable_across_releases():
    """Clients rely on this: a retry after an upgrade must find the same document."""
    document_id = id_from_idempotency_key(bytes(range(16)), "tenant", "key-1")
    assert format_document_id(document_id) == "1aba628b-302f-886d-ab4a-32c521c3f24b"


@given(
    st.tuples(cluster_ids, st.text(max_size=3), keys),
    st.tuples(cluster_ids, st.text(max_size=3), keys),
)
@example((bytes(16), "ab", "c"), (bytes(16), "a", "bc"))
def test_different_cluster_tenant_or_key_give_different_ids(a, b):
    """This must hold even if tenant and key concatenate to the same text, to isolate tenants."""
    assume(a != b)
    assert id_from_idempotency_key(*a) != id_from_idempotency_key(*b)


@given(document_ids)
def test_document_id_round_trips_through_its_uuid_string(document_id):
    """The string is the same as any other UUID library would write."""
    text = format_document_id(document_id)

    assert parse_document_id(text) == parse_document_id(text.upper()) == document_id
    assert text == str(UUID(bytes=document_id))


@given(st.text(st.sampled_from("0123456789abcdefABCDEFg-_ {}\u0661\u0967\uff11"), max_size=40))
def test_only_canonical_uuid_text_is_parsed(text):
    """Upper and lower case are accepted (RFC 9562, section 4), and output is lower case."""
    document_id = parse_document_id(text)
    assert document_id is None or format_document_id(document_id) == text.lower()


CANONICAL = "0190a5e4-7b1c-7def-8a2b-0123456789ab"


@pytest.mark.parametrize(
    "text",
    [
        "",
        CANONICAL.replace("-", ""),
        f"{{{CANONICAL}}}",
        f"urn:uuid:{CANONICAL}",
        f" {CANONICAL[:-1]}",
        f"{CANONICAL}\n",
        CANONICAL[:-1],
        CANONICAL + "0",
        "0190a5e47-b1c-7def-8a2b-0123456789ab",
        "0190a5e4-7b1c7-def-8a2b-0123456789ab",
        "0190a5e4-7b1c-7def8-a2b-0123456789ab",
        "0190a5e4-7b1c-7def-8a2b0-123456789ab",
        "0190a5e4-7b1c-7def-8a2b--123456789ab",
        "0190a5e4-7b1c-7def-8a2b 0123456789ab",
        *(
            CANONICAL[:9] + wrong + CANONICAL[10:]
            for wrong in "gG_+%\x00\u0661\u0967\uff11\U0001d7ce"
        ),
    ],
)
def test_rejects_non_canonical_id_spellings(text):
    """Some UUID parser accepts each of these, but this API never returns them."""
    assert parse_document_id(text) is None


@given(secrets, tenants, tenants, document_ids, counts)
def test_tenant_mask_preserves_the_timestamp_version_and_partition_of_an_id(
    secret, tenant, other, document_id, partitions
):
    """The variant is preserved too, and applying the mask again restores the id."""
    mask = derive_tenant_id_xor_mask(secret, tenant)
    stored = xor_id_with_tenant_mask(document_id, mask)

    assert xor_id_with_tenant_mask(stored, mask) == document_id
    assert partition_of(stored, partitions) == partition_of(document_id, partitions)
    assert (stored[:6], stored[14:]) == (document_id[:6], document_id[14:])
    assert (stored[6] >> 4, stored[8] >> 6) == (document_id[6] >> 4, document_id[8] >> 6)
    assert (
        xor_id_with_tenant_mask(document_id, derive_tenant_id_xor_mask(secret, other)) == stored
    ) == (tenant == other)
    # Documents stored before tenants existed keep their ids.
    assert (
        xor_id_with_tenant_mask(document_id, derive_tenant_id_xor_mask(secret, "")) == document_id
    )


def test_per_tenant_id_scrambling_affects_58_bits_and_depends_on_the_cluster_secret():
    """The mask covers every free bit of an id, so an attacker must guess all 58 at once."""
    masks = [derive_tenant_id_xor_mask(bytes([number]) * 32, "shop") for number in range(100)]
    assert len(set(masks)) == 100
    assert reduce(or_, masks).bit_count() == 58


def test_mapping_from_tenant_document_id_to_stored_id_is_stable_across_releases():
    """After an upgrade, a tenant's documents must still be found."""
    stored = xor_id_with_tenant_mask(bytes(16), derive_tenant_id_xor_mask(bytes(range(32)), "shop"))
    assert format_document_id(stored) == "00000000-0000-02eb-3ba1-dbf9207b0000"
