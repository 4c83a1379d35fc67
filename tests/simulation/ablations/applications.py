"""Ablations of the safeguards that applications rely on: elections, and a subject's documents."""

from functools import partial
from itertools import filterfalse

from docservice.client.dispatch import Dispatch
from docservice.http.handlers import creates
from docservice.operations import subject_documents
from kvnode.model import subject_lookup
from kvnode.replica import subject_listing
from tests.simulation.ablations import collect_tests, first_failing, instead
from tests.simulation.support import client_calls

races = collect_tests("tests/simulation/test_client_creates.py")
sessions = collect_tests("tests/simulation/test_sessions.py")
subjects = collect_tests("tests/simulation/test_subject_documents.py")


_RACE = partial(
    races.test_racing_creates_with_default_options_have_one_winner, 0, client_calls.create_one
)
_SINGLE_COPY = partial(
    races.test_create_that_a_cut_off_node_has_stored_alone_is_repeated_elsewhere,
    0,
    client_calls.create_one,
)


@instead(creates, "majority_if_safe", "KeyReused", _RACE)
def chosen_key_is_created_without_an_election(options, _):
    return options


@instead(Dispatch, "_add_second_copy", "only a1 has it", _SINGLE_COPY)
async def single_copy_is_not_repeated(self):
    """A client accepts a create that only a node which is cut off has stored."""


_ONLY_COPY = partial(subjects.test_is_incomplete_while_the_only_copy_is_unreachable, 0)
_ONE_TOMBSTONE = first_failing(subjects.test_delete_on_a_single_replica_counts)
_EARLIER_PAGE = partial(subjects.test_last_page_reports_what_an_earlier_page_has_missed, 0)
_SHARED_PREFIX = partial(subjects.test_subjects_that_share_an_index_prefix_stay_apart, 0)


@instead(subject_documents, "SubjectPage", "True", _ONLY_COPY)
def majority_counts_as_complete(original, found, cursor, _, unsearched, *rest):
    return original(found, cursor, cursor is None and not unsearched, unsearched, *rest)


@instead(subject_documents, "_read_options", "gone", _ONE_TOMBSTONE)
def candidates_are_read_from_a_majority_only(original, _, copies):
    return original(subject_lookup.Coverage.PARTIAL, copies)


@instead(subject_documents, "_parse_cursor", "forgotten", _EARLIER_PAGE)
def cursor_forgets_unsearched_replicas(original, *arguments):
    return original(*arguments)[0], subject_documents._Misses()


@instead(subject_listing, "_record_of_subject", "stranger", _SHARED_PREFIX)
def index_prefix_counts_as_the_subject(replica, stored_id, _):
    return replica.get(stored_id)[0]


@instead(
    subject_listing,
    "_has_hints",
    "hinted write",
    subjects.test_is_incomplete_while_a_write_is_only_a_hint,
)
def hints_do_not_limit_completeness(*_):
    return False


@instead(
    subject_listing,
    "_has_hints",
    "a majority of its replicas do not have it",
    partial(sessions.test_session_waits_for_a_create_that_a_replica_has_only_as_a_hint, 0),
)
def hints_of_replicas_count_as_stored(replica, _, partitions):
    """A replica is presumed to have the record of each hint in its own partitions."""
    foreign = filterfalse(replica.states.owns, range(partitions))
    return any(map(replica.hints.has_hints_in_partition, foreign))


@instead(
    subject_listing,
    "ListedDocument",
    "erased",
    subjects.test_omits_documents_that_an_order_has_yet_to_drop,
)
def listing_ignores_erasure_orders(original, *fields):
    return original(*fields[:-1], is_erased=False)
