"""Ablations for the nodes' evidence that an erasure is backed up."""

from functools import partial

from kvnode.replica.erasure_orders import ErasureOrders
from kvnode.services.backup.followed import FollowedBackup
from kvnode.services.backup.order_gate import OrderGate
from kvnode.services.backup.reading import BackupReader
from kvnode.services.removal.erasure_coordinator import ErasureCoordinator
from kvnode.services.removal.order_execution import OrderExecutor
from kvnode.services.removal.order_sync import OrderSync
from kvnode.services.removal.repeats import ReusableOrders
from tests.simulation.ablations import collect_tests, instead

tests = collect_tests("tests/simulation/test_backed_up.py")
lasting = collect_tests("tests/simulation/test_backed_up_lasts.py")

_UNDONE = "the erasure is undone"
_TOO_EARLY = "backed up too early"
_EARLY_MARK = partial(tests.test_erasure_needs_an_update_that_started_after_every_drop, 0)
_GONE = partial(tests.test_region_that_leaves_may_have_supplied_a_document, 0)
_REPEATED = partial(tests.test_repeated_erasure_is_backed_up_unless_there_was_another_document, 0)
_NEW_ORDER = partial(
    tests.test_repeat_with_its_own_order_is_backed_up_unless_there_was_another_document, 0
)
_SPARED = partial(
    tests.test_document_after_the_cutoff_of_an_incomplete_search_may_be_an_earlier_one, 0
)


@instead(OrderExecutor, "_number_drop", _TOO_EARLY, _EARLY_MARK)
def any_update_covers_a_drop(self, job):
    self._orders.drop_numbers[job.state.order.id] = 0


@instead(ErasureCoordinator, "_judge_backup", _TOO_EARLY, _EARLY_MARK)
def only_the_coordinators_drop_must_be_covered(self, original, order, outcomes, **options):
    return original(self, order, {self._node: outcomes[self._node]}, **options)


@instead(FollowedBackup, "_membership", _TOO_EARLY, partial(_GONE, False))
def mark_outlasts_a_change_of_members(_):
    return b""


@instead(ErasureCoordinator, "unwiped_gone_nodes", _TOO_EARLY, partial(_GONE, True))
def gone_region_cannot_supply_a_backup(_):
    return []


@instead(ErasureCoordinator, "_judge_backup", _TOO_EARLY, _SPARED)
def spared_document_is_never_in_the_backup(self, original, order, outcomes, **_):
    return original(self, order, outcomes, may_spare=True)


@instead(ErasureOrders, "note_arrival", _TOO_EARLY, _REPEATED)
def repeated_erasure_ignores_a_document_in_between(*_):
    pass


def _reused_after(event):
    test = tests.test_repeat_gets_a_new_cutoff_if_a_document_may_have_existed
    return "the old order was reused", partial(test, 0, event=event)


@instead(ReusableOrders, "note_offered", *_reused_after("replaced_disk"))
def order_that_arrives_late_stands_for_a_repeat(self, _):
    self.note_search()


@instead(ReusableOrders, "_present_arrival", *_reused_after("resumed_snapshot"))
def order_stands_for_a_repeat_after_a_clock_jump(self, original):
    arrival = original(self)
    return arrival._replace(monotonic_s=arrival.at_ms / 1000)


@instead(OrderExecutor, "_number_drop", _TOO_EARLY, _NEW_ORDER)
def order_keeps_the_number_of_its_first_drop(self, original, job):
    original(self, job)
    numbers, first = self._orders.drop_numbers, vars(self).setdefault("first_numbers", {})
    numbers[job.state.order.id] = first.setdefault(job.state.order.id, self._orders.drop_count)


def _stale_node(obstacle):
    return partial(
        lasting.test_late_create_on_an_empty_node_adds_no_erased_document, 0, obstacle, "ordinary"
    )


@instead(OrderGate, "_require_orders_of", _UNDONE, _stale_node("cut off"))
def gate_admits_a_node_without_orders(*_):
    pass


@instead(OrderGate, "_require_orders_of", _UNDONE, _stale_node("alone"))
def gate_admits_a_lone_node(self, original, witnesses):
    if len(witnesses) > 1:
        original(self, witnesses)


@instead(
    OrderGate,
    "_require_orders_of",
    _UNDONE,
    partial(lasting.test_rolled_back_region_adds_no_erased_document, 0, "ordinary"),
)
def gate_needs_only_a_quorum(self, original, _):
    original(self, [])


@instead(BackupReader, "_is_erased", _UNDONE, _stale_node("slow drop"))
def gate_passes_covered_content(*_):
    return False


@instead(OrderSync, "_is_behind", _UNDONE, _stale_node("slow offers"))
def gate_trusts_an_offer_in_flight(self, original, peer):
    return original(self, peer) and not self._cursors[peer].is_offering
