"""For session tokens."""

from functools import partial
from itertools import islice

from docservice.documents import DocumentService
from docservice.session import Session
from kvnode.coordinator import regions
from kvnode.coordinator.read import Read
from kvnode.coordinator.regions import OtherRegions
from kvnode.record import SeenCreate, region_tag
from kvnode.rpc.requests import request_in_turn
from kvnode.topology.rings import Rings
from tests.simulation import test_sessions
from tests.simulation.ablations import ablation, first_failing, instead, played, without_comparing
from tests.simulation.histories import random_sessions


@instead(Session, "known", "I13: |I14: ", played(random_sessions, 0))
def token_ignored(self, document_id):
    """A read ignores what its client has seen."""


@instead(DocumentService, "read", "I13: |I14: ", played(random_sessions, 0))
async def token_of_another_region_ignored(
    self, original, document_id, options, deadline_s, session
):
    """A read ignores what its client has seen in another region."""
    known = session.known(document_id)
    if known is not None and known.region != self.region:
        session = Session()
    return await original(self, document_id, options, deadline_s, session)


@instead(Session, "note", "I13: |I14: ", played(random_sessions, 0))
def deletions_not_kept_in_the_token(self, original, document_id, known):
    """A session remembers what it has read and created, but not what was deleted."""
    if not known.deleted:
        original(self, document_id, known)


@instead(SeenCreate, "is_in", "I14: ", played(random_sessions, 2))
def absence_taken_for_what_was_seen(self, original, record):
    """If a majority has nothing, the answer is 404, whatever the session has seen."""
    return record is None or original(self, record)


@instead(
    Read,
    "_is_behind",
    "not found, though it can be reached",
    partial(test_sessions.test_a_read_goes_on_until_it_finds_what_was_seen, 1, "a1"),
)
def search_ended_by_a_majority(self):
    """A read stops when a majority says "absent", before it has found what the session has seen."""
    return False


@instead(
    SeenCreate,
    "is_in",
    "DID NOT RAISE",
    partial(test_sessions.test_of_two_bodies_under_one_key_a_session_is_not_shown_the_older_one, 0),
)
def any_body_taken_for_what_was_seen(self, record):
    """A session accepts either of two bodies under one key."""
    return record is not None


@instead(
    Rings,
    "other_regions",
    "not found, though it can be reached",
    partial(test_sessions.test_what_was_created_in_one_region_is_read_at_once_in_the_other, 0),
)
def other_regions_not_asked(self, node):
    """If no owner here has a document, the read fails, though the token names another region."""
    return []


@instead(
    regions,
    "region_tag",
    "who was asked",
    partial(test_sessions.test_the_region_in_which_it_was_seen_is_asked_and_no_other, 0),
)
def region_of_the_token_ignored(region):
    """All regions are asked, although the token names one."""
    return b""


@instead(
    OtherRegions,
    "_read_regions",
    "not found, though it can be reached",
    partial(test_sessions.test_what_was_only_seen_through_a_region_is_found_where_it_is, 0),
)
async def only_the_region_of_the_token_asked(self, original, regions, document_id, seen, *rest):
    """Only the region that the token names is asked."""
    if seen is not None:
        regions = [one for one in regions if region_tag(one) == seen.region]
    return await original(self, regions, document_id, seen, *rest)


@ablation(
    "not found, though it can be reached",
    first_failing(
        test_sessions.test_the_other_region_looks_on_all_its_owners_for_what_was_seen, seeds=24
    ),
)
def other_region_not_told_what_was_seen(patch):
    """The other region does not learn what the session has seen, and answers from one replica."""
    without_comparing(patch)
    patch.setattr(SeenCreate, "fields", None)


@instead(
    regions,
    "request_in_turn",
    "not found, though it can be reached",
    partial(test_sessions.test_a_node_that_hangs_in_the_other_region_is_passed_over, 0),
)
async def one_node_of_the_other_region_asked(transport, clock, nodes, *rest):
    """Only the first owner in the other region is asked, even if it does not answer."""
    return await request_in_turn(transport, clock, islice(nodes, 1), *rest)


@instead(
    regions,
    "attempt_deadline_s",
    "not found, though it can be reached",
    partial(test_sessions.test_a_node_that_hangs_in_this_region_leaves_time_to_ask_the_other, 0),
)
def no_time_left_for_other_regions(now_s, deadline_s):
    """The read waits for this region until the request's deadline."""
    return deadline_s
