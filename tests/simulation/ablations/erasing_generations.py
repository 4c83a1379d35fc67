"""Ablations of the safeguards that make an erasure remove the right generations of a key."""

import asyncio
from functools import partial

from kvnode.services.removal import document_plan, erased_copy_cleaner, receipts
from tests.simulation.ablations import collect_tests, instead

tests = collect_tests("tests/simulation/test_erasing_generations.py")
unit = collect_tests("tests/unit/kvnode/services/removal/test_removal_of_generations.py")


@instead(
    document_plan,
    "_name_generation",
    "assert 2 == 1",
    partial(
        tests.test_erasure_covers_earlier_generations_and_spares_one_that_starts_meanwhile,
        0,
        poll={},
    ),
)
def poll_erases_the_newest_generation(tombstone, newest, *_, **__):
    return tombstone.naming(newest)


@instead(
    receipts,
    "supersedes",
    "Left contains 3 more items",
    lambda: asyncio.run(
        unit.test_erase_request_removes_its_generation_and_earlier_ones_only(3, True)
    ),
)
def copies_of_a_later_generation_erased(*_):
    return False


@instead(
    erased_copy_cleaner,
    "supersedes",
    "'hqw' == ''",
    lambda: asyncio.run(
        unit.test_copies_of_a_replaced_generation_leave_only_the_tombstone_of_a_delete(1, False)
    ),
)
def copies_of_a_replaced_generation_kept(*_):
    return False
