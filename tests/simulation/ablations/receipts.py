"""Ablations for the erasure of sets, subjects and tenants."""

from functools import partial

from msgspec.structs import replace

from cluster.backup.format.manifest import BackupLayer
from kvnode.admin import newest_record
from kvnode.coordinator.write_starter import WriteStarter
from kvnode.model.erasure_order import ErasureOrder
from kvnode.replica.conflicts import IdempotencyConflictLog
from kvnode.replica.erasure_filter import ErasureFilter
from kvnode.replica.erasure_orders import ErasureOrders
from kvnode.replica.replica import Replica
from kvnode.replica.subject_index import SubjectIndex
from kvnode.rpc.operations import Op
from kvnode.services.removal import document_plan, order_execution, receipts, subject_search
from kvnode.services.removal.cutoff import Search
from kvnode.services.removal.erasure_coordinator import ErasureCoordinator
from kvnode.services.removal.order_execution import OrderExecutor
from kvnode.services.removal.order_sync import OrderSync
from kvnode.services.removal.receipts import SetEraser
from kvnode.services.removal.rewrites import PendingRewrite
from tests.simulation.ablations import ablation, collect_tests, first_failing, instead, played
from tests.simulation.support import interception

test_backup_after_loss = collect_tests("tests/simulation/test_backup_after_loss.py")
test_erasure_orders = collect_tests("tests/simulation/test_erasure_orders.py")
test_erasure_quorums = collect_tests("tests/simulation/test_erasure_quorums.py")
test_receipts = collect_tests("tests/simulation/test_receipts.py")


_FALSE_RECEIPT = "I43"
#: Any of the checks that notice a document's unexplained removal.
_OTHER_DOCUMENT_REMOVED = "I1: |I41: |I15: "
_ERASING = played("histories", erasures=1)


def _scenario(test, *arguments):
    return partial(test, 0, *arguments)


def _in_a_hint(kind):
    return _scenario(test_receipts.test_document_is_erased_from_a_hint, kind)


_ON_A_CUT_OFF_NODE = _scenario(
    test_receipts.test_node_that_was_cut_off_erases_its_only_copy_without_a_further_request
)

# What an order covers ---------------------------------------------------------------------


@instead(
    ErasureOrders,
    "covering",
    "I46: .* cannot be created",
    _scenario(test_receipts.test_subject_can_store_documents_again_after_an_erasure),
)
def order_covers_later_documents(self, original, create):
    return original(self, create and replace(create, created_at_ms=0))


@instead(ErasureOrders, "covers_new_document", _OTHER_DOCUMENT_REMOVED, _ERASING)
def create_from_a_slow_clock_is_accepted(*_):
    return False


@instead(
    ErasureOrder,
    "_digest",
    _OTHER_DOCUMENT_REMOVED,
    _scenario(test_receipts.test_subject_whose_hash_starts_alike_is_not_erased),
)
def order_compares_only_the_prefix(*_):
    return b""


@instead(
    ErasureCoordinator,
    "new_order",
    _FALSE_RECEIPT,
    _scenario(test_receipts.test_cutoff_covers_a_document_from_a_node_with_a_fast_clock, "tenant"),
)
def cutoff_is_the_coordinators_time(self, original, search, **options):
    order = original(self, search, **options)
    return replace(order, created_until_ms=order.requested_at_ms)


@instead(
    ErasureCoordinator,
    "send_order",
    "I45",
    _scenario(
        test_receipts.test_cut_off_region_keeps_a_document_that_follows_the_response,
        *("application", "a1", 10),
    ),
)
async def response_precedes_the_cutoff(self, original, *arguments, **options):
    await original(self, *arguments, **options)
    return 0.0


# The search before an order ---------------------------------------------------------------


@instead(SubjectIndex, "update", "I43|I44|I46", _ERASING)
def records_are_not_indexed(*_):
    pass


@ablation("I44", _ON_A_CUT_OFF_NODE)
def unresponsive_node_counts_as_searched(patch):
    is_empty = property(lambda search: not search.ids)
    patch.setattr(Search, "has_certainly_no_documents", is_empty)


@instead(subject_search, "_other_rows", "I44", _in_a_hint("subject"))
def search_covers_only_records(*_):
    return iter(())


# Spreading orders -------------------------------------------------------------------------


@instead(OrderSync, "_is_behind", "I46", _ERASING)
def orders_are_not_offered(*_):
    return False


@instead(
    OrderSync,
    "peer_connected",
    "I46",
    _scenario(test_receipts.test_node_that_lost_its_disk_gets_an_order_again),
)
def orders_are_not_offered_again_after_a_restart(*_):
    pass


@instead(
    OrderSync,
    "_other_members",
    r"\[0, 0\] == \[1, 1\]",
    _scenario(test_erasure_orders.test_order_expires_only_once_every_node_has_it),
)
def order_expires_while_a_node_lacks_it(_):
    return []


@instead(
    OrderSync,
    "_other_members",
    "the order has expired",
    _scenario(test_receipts.test_order_outlasts_its_retention_for_a_region_that_is_declared_gone),
)
def order_expires_without_a_gone_region(self):
    return [node for node in self._active_members() if node != self._node]


@instead(
    OrderSync,
    "lacking_orders",
    "never carried out",
    _scenario(
        test_erasure_orders.test_expiry_of_an_order_does_not_shut_out_an_older_one_from_a_cut_off_node
    ),
)
def order_expires_before_older_ones_arrive(self, original, offer):
    return replace(original(self, offer), has_more_to_offer=False)


# Carrying out orders ----------------------------------------------------------------------


@instead(order_execution, "pages_of_subject_copies", _FALSE_RECEIPT, _in_a_hint("subject"))
def order_leaves_hints_and_outbox(*_):
    return ()


@instead(
    Replica,
    "_erased_by_order",
    r"== \[|in \(\[\]",
    first_failing(
        test_erasure_orders.test_only_copy_on_a_node_that_was_down_never_reaches_a_node_that_has_confirmed,
        seeds=30,
    ),
)
def covered_record_that_arrives_later_is_stored(*_):
    return None


@instead(
    OrderExecutor,
    "_erase_record",
    _FALSE_RECEIPT,
    _scenario(
        test_receipts.test_unreadable_record_prevents_a_complete_receipt_until_it_is_repaired
    ),
)
def order_skips_an_unreadable_record(self, original, *arguments):
    original(self, *arguments)
    return ""


@instead(
    OrderExecutor,
    "_is_covered",
    _FALSE_RECEIPT,
    _scenario(test_receipts.test_document_that_is_dated_in_the_future_prevents_a_complete_receipt),
)
def order_ignores_a_document_from_the_future(self, original, job, *arguments):
    is_covered = original(self, job, *arguments)
    job.state.failure = ""
    return is_covered


@ablation(
    _FALSE_RECEIPT,
    _scenario(test_receipts.test_order_waits_for_a_vote_that_holds_a_covered_document),
)
def order_does_not_wait_for_votes(patch):
    patch.setattr(order_execution, "_VOTING", "")


@instead(
    IdempotencyConflictLog,
    "erase_fingerprints",
    _FALSE_RECEIPT,
    _scenario(test_receipts.test_fingerprint_of_a_conflicts_loser_is_erased_with_its_subject),
)
def order_leaves_the_conflict_log(*_):
    return 0


@instead(
    ErasureOrders,
    "load_from_disk",
    "I46",
    _scenario(test_receipts.test_order_is_carried_out_after_a_crash),
)
def order_is_not_resumed_after_a_restart(self, original):
    listeners, self.on_added = self.on_added, []
    original(self)
    self.on_added = listeners


# Sets -------------------------------------------------------------------------------------


@instead(receipts, "pages_of_pending_document_copies", _FALSE_RECEIPT, _in_a_hint("set"))
def set_leaves_hints_and_outbox(_):
    return ()


@instead(
    SetEraser,
    "close_and_poll",
    "interrupted",
    _scenario(test_erasure_orders.test_set_is_confirmed_only_by_nodes_that_have_all_its_pages),
)
def set_is_confirmed_without_all_pages(self, original, set_id, _):
    return original(self, set_id, 0)


@instead(
    ErasureFilter,
    "add_recent_tombstones",
    _FALSE_RECEIPT,
    _scenario(test_receipts.test_create_in_flight_leaves_no_hint_after_a_complete_receipt),
)
def late_hint_of_an_erased_document_is_stored(*_):
    pass


# Rewriting files --------------------------------------------------------------------------


@ablation(_FALSE_RECEIPT, _ERASING)
def erasure_is_confirmed_before_the_pass(patch):
    patch.setattr(PendingRewrite, "is_done", True)


# The reads before a set is erased ---------------------------------------------------------


def _hidden_copy(fault):
    test = test_erasure_quorums.test_unread_replicas_confirm_only_a_repeated_page
    return _scenario(test, "recovered copy", fault)


@instead(
    newest_record,
    "_missing_majorities",
    "the generation is a guess",
    _scenario(test_erasure_quorums.test_generation_is_reported_only_from_a_quorum, 3, None),
)
def generation_is_read_without_a_quorum(*_):
    return set()


@instead(ErasureCoordinator, "query_all", _FALSE_RECEIPT, _hidden_copy(interception.lose_reads))
def unread_replicas_get_the_page(self, original, *arguments):
    return original(self, *arguments[:3])


@instead(
    newest_record,
    "_has_nothing_newer",
    _FALSE_RECEIPT,
    _hidden_copy(interception.decline_reads),
)
def replica_that_declines_a_read_counts_as_read(*_):
    return True


@instead(
    WriteStarter,
    "options_for_generation",
    "a quorum can miss the generation",
    _scenario(test_erasure_quorums.test_later_generation_is_acknowledged_only_by_a_majority),
)
def later_generation_is_committed_at_any_quorum(*arguments):
    return arguments[-1]


@instead(
    document_plan,
    "_existed_by_ms",
    "taken for a later one",
    _scenario(test_erasure_quorums.test_cutoff_does_not_spare_a_key_that_a_fast_clock_has_dated),
)
def cutoff_spares_a_key_from_the_future(record, _):
    return record.created_at_ms


@ablation(
    "the backup claims a lost delete",
    _scenario(
        test_backup_after_loss.test_runs_between_a_loss_and_the_restore_keep_the_time_of_the_backup
    ),
)
def backup_run_after_a_loss_advances_the_time(patch):
    patch.setattr(BackupLayer, "has_all_writes_to_ms", property(lambda layer: layer.complete_to_ms))


@instead(
    ErasureOrders,
    "note_vote",
    _FALSE_RECEIPT,
    _scenario(test_receipts.test_vote_that_spreads_after_a_confirmation_leaves_the_files_too),
)
def new_vote_leaves_the_confirmation(*_):
    pass


@instead(
    ErasureCoordinator,
    "poll",
    _FALSE_RECEIPT,
    _scenario(test_receipts.test_poll_reports_no_confirmation_that_a_vote_has_withdrawn_meanwhile),
)
async def poll_has_one_round(self, query, timeout_s, skipped=()):
    return await self.query_all(Op.ERASURE_PROGRESS, query, timeout_s, skipped)
