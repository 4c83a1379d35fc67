"""For changes of owners."""

from functools import partial

import msgspec

from kvnode.coordinator.coordinator import Coordinator
from kvnode.coordinator.idempotency import judge
from kvnode.replica.replica import Replica
from kvnode.services.layout.phases import LayoutProtocol
from kvnode.services.layout.transfer import Transfer
from kvnode.services.repair.handoff import Handoff
from kvnode.services.repair.ledger import RepairLedger
from kvnode.topology.layout import Layout, Phase
from kvnode.topology.ring import Ring
from tests.simulation import test_moving, test_ringchange
from tests.simulation.ablations import ablation, first_failing, instead

_KNOWN = partial(test_ringchange.test_no_half_reads_what_the_other_has_deleted, after_s=1.0)
_LAST = test_ringchange.test_what_only_the_old_owner_has_is_not_left_with_it
_SHOWN = test_ringchange.test_what_one_quorum_has_read_no_later_one_misses
_UNDER_WAY = test_moving.test_what_began_before_the_newcomer_counted_is_compared_as_well
_UNHEARD = test_moving.test_a_former_owner_takes_no_write_of_who_has_not_heard_of_that
_GIVEN = test_moving.test_what_only_the_former_owner_has_is_given_away_before_it_is_dropped
_HINTED = partial(test_moving.test_a_hint_for_a_former_owner_goes_to_one_of_now, killed=False)
_EMPTY = test_moving.test_nobody_is_rebuilt_from_a_newcomer_that_has_nothing_yet
_ELECTED = test_moving.test_no_body_wins_by_the_vote_of_who_was_not_asked_before
_OLD = test_ringchange.test_an_old_copy_of_a_disk_counts_by_no_layout_of_the_past


@instead(Ring, "extra_acks", "I3", first_failing(_KNOWN))
def no_acknowledgement_more(self, partition):
    """W of N + 1 holders are enough while an owner changes."""
    return 0


@instead(Layout, "ring", "I3", first_failing(_KNOWN))
def new_owner_asked_while_it_is_filled(self, original):
    """Reads ask the new owner instead of the old one as soon as a change begins."""
    made = original(self)
    if self.phase is not Phase.FILL:
        return made
    moves = {
        partition: msgspec.structs.replace(move, readers=self.new[partition])
        for partition, move in made.moves.items()
    }
    return msgspec.structs.replace(made, moves=moves)


@ablation("I3", first_failing(_LAST))
def not_compared_with_each_old_owner(patch):
    """A new owner answers once it was filled, without what was acknowledged meanwhile."""
    _without_work(patch, Phase.LEVEL)


@instead(Coordinator, "_write_back", "a later one misses", first_failing(_SHOWN))
async def shown_to_one_quorum_only(self, *_):
    """What a read finds while readers change is not written to the other quorum as well."""


@instead(Replica, "merge_verified", "I19", first_failing(_UNHEARD))
def taken_by_who_is_no_owner(self, original, *args, **named):
    """A replica stores everything that it is sent, even if it is no owner."""
    owned, self._owned = self._owned, lambda _: True
    try:
        return original(self, *args, **named)
    finally:
        self._owned = owned


@instead(LayoutProtocol, "may_talk", "I1: absent", first_failing(_OLD))
def talks_before_it_knows_the_layout(self, peer):
    """A node on an old copy of its disk uses the layout that it finds there."""
    return True


@instead(Transfer, "__init__", "I3", first_failing(_UNDER_WAY))
def compared_before_all_have_settled(self, original, *args, all_settled):
    """A new owner compares as soon as LEVEL begins, while earlier writes are still under way."""
    original(self, *args, all_settled=lambda: True)


@ablation("I23", first_failing(_GIVEN))
def dropped_without_comparing(patch):
    """A former owner drops a partition as soon as nobody writes there, without comparing it."""
    _without_work(patch, Phase.RETIRE)


@instead(Handoff, "_is_stored_locally", "I23", first_failing(_HINTED))
def hints_for_former_owners_dropped(self, document_id, record):
    """Hints are dropped when their target ceases to be an owner."""
    return True


@instead(RepairLedger, "fence", "believes that there is nothing", first_failing(_EMPTY))
def newcomers_not_untrusted(self, original, partitions):
    """A new owner answers for partitions of which it has nothing yet."""
    gained = self._rings.layouts[self._rings.region_of[self._node]].gained_by(self._node)
    original(self, [one for one in partitions if one not in gained])


@ablation("both bodies were acknowledged|I9", first_failing(_ELECTED))
def ties_decided_while_voters_change(patch):
    """The first vote of a new owner counts as if it had voted all the time."""

    def decided(fingerprint, votes, voters, **_):
        return judge(fingerprint, votes, voters)

    patch.setattr("kvnode.coordinator.idempotency.judge", decided)


def _without_work(patch, phase):
    review = Transfer.layout_changed

    def nothing_left(self):
        review(self)
        if self._layout.phase is phase:
            self._moved = dict.fromkeys(self._moved, ())

    patch.setattr(Transfer, "layout_changed", nothing_left)
