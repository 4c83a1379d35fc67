"""Ablations for the evidence behind a receipt, and for the margin around an order's cutoff."""

from functools import partial
from unittest import mock

from kvnode.admin import document_erasure, erasure_routes, recovery
from kvnode.model.erasure_order import Coverage
from kvnode.replica.erasure_orders import ErasureOrders
from kvnode.rpc.erasure_messages import NodeProgress
from kvnode.services.removal import document_plan, erasure_coordinator
from kvnode.services.removal.cutoff import Search
from kvnode.services.removal.erasure_coordinator import ErasureCoordinator, FinalSearch
from kvnode.services.removal.order_execution import OrderExecutor
from kvnode.views import verdict
from tests.simulation.ablations import ablation, collect_tests, instead

tests = collect_tests("tests/simulation/test_final_search.py")


_MISDATED = tests.test_receipt_counts_an_earlier_document_that_a_clock_has_dated_later
_EXACT = tests.test_erasure_is_exact_while_clocks_are_within_the_margin
_SPARED = partial(tests.test_nothing_remains_only_once_a_spared_document_has_left_the_files, 0)


@instead(ErasureCoordinator, "search_finally", "I43", partial(_MISDATED, 0, "subject"))
async def receipt_has_no_final_search(*_):
    return FinalSearch(0)


@instead(verdict, "_read_final_search", "I43", partial(_MISDATED, 0, "tenant"))
def tenant_ignores_spared_documents(*_):
    return 0, False


@ablation("== 1", _SPARED)
def final_search_has_the_cutoff(patch):
    patch.setattr(erasure_coordinator, "NO_CUTOFF_MS", 0)


@instead(ErasureOrders, "note_arrival", "I43", _SPARED)
def spared_document_that_has_gone_is_forgotten(*_):
    pass


@instead(OrderExecutor, "repeat", r"== \(0, \[\]\)", _SPARED)
def files_of_a_spared_document_are_not_rewritten(*_):
    pass


@ablation("I46", partial(_EXACT, 0, "application", 2.4))
def cutoff_has_no_margin(patch):
    patch.setattr(ErasureCoordinator, "_margin_ms", 0)


async def _wait_only_for_own_clock(self, original, order, *arguments, **options):
    await original(self, order, *arguments, **options)
    return self._clock.monotonic_s() + (order.created_until_ms + 1 - self._clock.wall_ms()) / 1000


@instead(ErasureCoordinator, "send_order", "I45", partial(_EXACT, 0, "application", -0.5))
async def response_does_not_wait_for_a_slow_clock(self, original, *arguments, **options):
    return await _wait_only_for_own_clock(self, original, *arguments, **options)


@instead(
    ErasureCoordinator,
    "send_order",
    "I45",
    partial(tests.test_node_that_responds_to_the_search_but_misses_the_order_loses_nothing, 0),
)
async def complete_search_needs_no_wait(self, original, *arguments, **options):
    return await _wait_only_for_own_clock(self, original, *arguments, **options)


@ablation(
    "no new order|I43",
    partial(tests.test_repeated_erasure_covers_a_document_that_was_taken_since, 0),
)
def earlier_order_starts_no_new_one(patch):
    patch.setattr(Search, "earlier_order_ids", [])


@instead(
    ErasureCoordinator,
    "unwiped_gone_nodes",
    "I44",
    partial(tests.test_gone_region_counts_as_not_searched, 0, "application"),
)
def gone_region_counts_as_searched(_):
    return []


@instead(
    ErasureCoordinator,
    "new_order",
    "an hour ahead",
    partial(tests.test_cut_off_nodes_that_start_ahead_issue_no_order, 0),
)
def nodes_that_were_down_confirm_each_other(self, original, search, **options):
    with mock.patch.object(Search, "unresponsive_nodes", []):
        return original(self, search, **options)


@instead(
    erasure_routes,
    "complete_plan",
    "the key is blocked",
    partial(tests.test_replay_leaves_a_free_key_and_an_unseen_document_alone, 0),
)
async def replay_stores_a_blind_tombstone(original, *arguments, **options):
    return await original(*arguments, **options | {"is_replay": False})


@instead(
    recovery,
    "choose_copy",
    "DID NOT RAISE|I43",
    partial(tests.test_erasing_a_key_erases_the_copies_of_its_earlier_documents, 0),
)
async def id_of_a_copy_depends_on_its_date(node, tenant, document_id, record):
    cluster_id = bytes.fromhex(node.settings.cluster_id)
    return recovery.id_of_copy(cluster_id, tenant, document_id, record.created_at_ms), None


@instead(
    Search,
    "coverage_of",
    "I44",
    partial(tests.test_misdated_document_of_an_unsearched_region_is_not_reported_as_unreadable, 0),
)
def every_search_counts_as_total(*_):
    return Coverage.TOTAL


@instead(
    Search,
    "coverage_of",
    "I43",
    partial(tests.test_order_fails_if_only_its_search_shows_that_a_document_is_misdated, 0),
)
def order_forgets_what_its_search_has_spared(*_):
    return Coverage.UNKNOWN


@ablation(
    "I44", partial(tests.test_record_that_an_order_fails_to_read_is_not_reported_as_unreadable, 0)
)
def node_that_keeps_a_document_counts_as_dropped(patch):
    patch.setattr(NodeProgress, "has_kept_document", False)


_REPLAYS = collect_tests("tests/simulation/test_replay_of_keys.py")
_QUARANTINED = partial(_REPLAYS.test_replay_erases_a_quarantined_copy_and_spares_a_put, 0)


@instead(
    document_plan,
    "has_missed_document",
    "has removed a put",
    partial(_QUARANTINED, put_time="during"),
)
def replay_dates_the_tombstone_of_a_stale_copy_now(*_):
    return False


@instead(
    document_erasure,
    "add_stale_copies",
    "has left the quarantined copy",
    partial(_QUARANTINED, put_time="before"),
)
def replay_leaves_stale_copies(plan, *_):
    return plan
