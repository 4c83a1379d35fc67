"""Ablations for the API's subjects: an erasure finds all their documents, and takes effect."""

import asyncio
from functools import partial

from docservice.http.wire import inputs
from docservice.operations.subjects import SubjectService
from kvnode import key_rules
from kvnode.services.removal.erasure_coordinator import ErasureCoordinator
from tests.http.subjects import HASHER, create, put
from tests.simulation.ablations import collect_tests, instead
from tests.support.http import serving

tests = collect_tests("tests/http/test_subjects.py")
majority = collect_tests("tests/simulation/test_erasure_majority.py")


def served(test, *arguments):
    """Return a check that runs an HTTP test against a new server."""

    async def run():
        async with serving() as running:
            await test(running, *arguments)

    return lambda: asyncio.run(run())


_REPEAT = served(tests.test_repeat_succeeds_only_if_the_document_has_its_subjects, put, "a", "c")
_HEADER = served(tests.test_json_create_does_not_ignore_the_header, create)
_KEY_ID = served(
    tests.test_rejects_exported_hashes_that_no_erasure_would_find, {"subject_key_id": "0"}
)


@instead(key_rules, "_has_content_and_subjects_of", "200", _REPEAT)
def repeated_put_drops_its_subjects(held, wanted):
    return held.checksum == wanted.checksum


@instead(inputs, "_reject_header_unless_foreign", "201", _HEADER)
def json_create_ignores_the_subject_header(_):
    """The document is stored without the subjects in the header."""


@instead(SubjectService, "hashes_to_store", "201", _KEY_ID)
def hashes_of_another_key_are_accepted(self, original, subjects, exported_hashes, _):
    return original(self, subjects, exported_hashes, HASHER.key_id)


@instead(
    ErasureCoordinator,
    "_is_majority",
    "DID NOT RAISE",
    partial(majority.test_cut_off_node_rejects_an_erasure_and_stores_nothing, 0, 0.0),
)
def cut_off_node_erases_alone(self, outcomes):
    """A node accepts an application's erasure that no quorum read will see."""
    return True


@instead(
    ErasureCoordinator,
    "send_order",
    "DID NOT RAISE",
    partial(majority.test_erasure_whose_order_misses_the_majority_has_an_unknown_outcome, 0),
)
async def search_alone_proves_a_majority(self, original, *arguments, **options):
    """An erasure is accepted although its node was cut off after the search."""
    return await original(self, *arguments, **options | {"needs_majority": False})
