"""A node rejects the requests that the table in ``kvnode.coordinator.admission`` lists."""

from functools import partial
from itertools import combinations
from typing import NamedTuple

import pytest

from kvnode.clocks.guard import ClockGuard
from kvnode.coordinator import admission
from kvnode.errors import ClockWrong, DiskLow, NotActiveMember, StoreError, Unavailable
from kvnode.model.attributes import Home
from kvnode.model.record import Record, Tombstone
from kvnode.model.subject_lookup import SubjectQuery
from kvnode.model.subjects import SUBJECT_HASH_BYTES
from kvnode.runtime.work import await_callback_result
from kvnode.store import WriteOptions
from tests.support.coordinators import A1, DEADLINE_S, LIVE, Region
from tests.support.owners import Fate, virtually
from tests.support.tables import table_in

TABLE = table_in(admission.__doc__)
KINDS = [*TABLE["its disk is low"]]
ERASED = Record(tombstone=Tombstone(7, 10**12, erased=True))
_SUBJECT_QUERY = SubjectQuery("", bytes(SUBJECT_HASH_BYTES), None, 1)
_STRICT = WriteOptions(2, sloppy=False)


class Condition(NamedTuple):
    """The attribute of a coordinator whose value makes a condition hold, and the error."""

    attribute: str
    value: object
    error: type[StoreError]
    message: str

    def start(self, coordinator):
        *owners, name = self.attribute.split(".")
        for owner in owners:
            coordinator = getattr(coordinator, owner)
        setattr(coordinator, name, self.value)

    def explains(self, error):
        return type(error) is self.error and self.message in str(error)


_REGIONS = "context.node_state.region_states"
CONDITIONS = {
    "its clock is wrong": Condition("context.clock_guard.is_wrong", True, ClockWrong, "clock"),
    "its disk is low": Condition("context.replica.disk_low", True, DiskLow, "full"),
    "its disk is full": Condition("context.replica.disk.out_of_space", True, DiskLow, "is full"),
    "its region is returning": Condition(
        f"{_REGIONS}.is_own_region_returning", True, Unavailable, "serves no clients"
    ),
    "its region is closed": Condition(
        f"{_REGIONS}.is_own_region_closed", True, Unavailable, ": use another region"
    ),
    "its backup may be ahead": Condition(
        "context.replica.states.closed_reason", lambda: "behind", Unavailable, "clients (behind)"
    ),
    "its region is gone": Condition(
        f"{_REGIONS}.is_own_region_gone", True, Unavailable, "use another region"
    ),
    "it joins or leaves": Condition(
        "admission.may_coordinate", False, NotActiveMember, "joining or leaving"
    ),
    "its disk is unconfirmed": Condition(
        "context.node_state.is_layout_unconfirmed", True, Unavailable, "confirm its disk"
    ),
}


@pytest.fixture(autouse=True)
def _clock_needs_no_peers_to_be_wrong(monkeypatch):
    monkeypatch.setattr(ClockGuard, "wrong_clock_message", "its clock is wrong")


def test_table_lists_every_condition_and_kind_of_request():
    assert [*TABLE] == [*CONDITIONS]
    assert {name for name in vars(admission) if name.isupper()} == {*KINDS, "SEARCH"}


@pytest.mark.parametrize("count", range(len(CONDITIONS) + 1))
@virtually
async def test_request_is_rejected_if_any_of_its_conditions_holds(count):
    for names in combinations(CONDITIONS, count):
        coordinator = Region(A1).coordinator
        for name in names:
            CONDITIONS[name].start(coordinator)
        for kind in KINDS:
            causes = [CONDITIONS[name] for name in names if TABLE[name][kind] == "x"]
            error = coordinator.admission.rejection(getattr(admission, kind))
            assert any(cause.explains(error) for cause in causes) if causes else not error, names


async def _error_of(region, kind):
    """Send a request for a live document, and return its error or None."""
    coordinator, deadline_s = region.coordinator, region.clock.monotonic_s() + DEADLINE_S
    requests = {
        "CREATE": lambda: region.create(2, sloppy=False),
        "READ": lambda: region.read(1, sloppy=False),
        "DELETE": lambda: region.delete(2, sloppy=False),
        "TAKE": lambda: await_callback_result(
            partial(coordinator.take, region.id, ERASED, deadline_s)
        ),
        "SECRET_STATUS": lambda: coordinator.secret_status(region.id, Home("a", 0), deadline_s),
        "SUBJECT": lambda: coordinator.find_subject(_SUBJECT_QUERY, deadline_s),
        "ERASE": lambda: await_callback_result(
            partial(coordinator.erase_for_operator, region.id, ERASED, _STRICT, deadline_s)
        ),
    }
    try:
        result = await requests[kind]()
    except StoreError as error:
        return error
    return result[1] if kind in ("CREATE", "READ", "DELETE") else None


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "WRITE"])
@pytest.mark.parametrize("name", CONDITIONS)
@virtually
async def test_coordinator_rejects_a_request_as_the_table_specifies(name, kind):
    """A rejected request is sent to no replica, and its error blames this node."""
    region, row = Region(A1), TABLE[name]
    await region.hold(LIVE, LIVE, LIVE)
    needs_votes = kind in ("TAKE", "SECRET_STATUS")
    if needs_votes or kind == "SUBJECT":
        # These peers have no handlers for votes or listings.
        region.wire.fates = dict.fromkeys(region.nodes, Fate.GONE)
    CONDITIONS[name].start(region.coordinator)
    error, is_write = await _error_of(region, kind), kind in ("CREATE", "DELETE", "TAKE", "ERASE")
    if row[kind] == "x" or (is_write and row["WRITE"] == "x"):
        assert CONDITIONS[name].explains(error), error
        assert (error.outcome, region.wire.sent) == ("not_applied", [])
        assert isinstance(error, DiskLow) or error.out_of_service
        if row["WRITE"] == "x" and kind in ("CREATE", "DELETE"):
            assert error.required == 2
    elif needs_votes:
        assert "needs a majority" in str(error)
    elif row[kind] == "(2)":
        assert CONDITIONS[name].explains(error), error
    else:
        assert error is None
