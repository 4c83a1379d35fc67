"""Ablations for takes and deletes whose clients have left, or have waited through a pause."""

from functools import partial

from kvnode.capacity.listener import ClientListener
from kvnode.coordinator.remote_waits import RemoteWaits
from kvnode.rpc.abandoning import WatchedRequest
from kvnode.rpc.connection import Connection
from kvnode.runtime import waits
from kvnode.runtime.waits import ClientWait
from tests.simulation.ablations import ablation, collect_tests, first_failing, instead, played
from tests.simulation.checker.history import Kind

tests = collect_tests("tests/simulation/test_waits.py")

_LATE = "I80: "
_FORWARDED = tests.test_forwarded_request_in_a_paused_node_erases_nothing
_WITH_RESERVATIONS = tests.test_take_that_is_paused_with_its_reservations_needs_time_to_finish


@instead(
    ClientWait, "rejection", f"{_LATE}.* delete via", played("histories", documents=0, sessions=1)
)
def late_deletes_in_random_histories(self):
    """A delete of a key is stored however long it has waited."""


@ablation(f"{_LATE}.* take via", played("histories", documents=0, sessions=1))
def deadlines_start_afresh_in_random_histories(patch):
    """A node that resumes gives each request in its sockets a new deadline."""
    patch.setattr(ClientWait, "rejection", lambda _: None)


@instead(
    ClientListener,
    "check_for_pause",
    "destroyed",
    partial(tests.test_take_over_http_in_a_paused_node_erases_nothing, 0, is_connected=True),
)
def listener_ignores_pauses(self):
    """A request's timeout starts when it is read from its socket."""
    return self.monotonic_with_suspend_s()


@instead(RemoteWaits, "waited_s", "destroyed", first_failing(partial(_FORWARDED, kind=Kind.TAKE)))
def forwarded_take_ignores_pauses(self, connection):
    """A forwarded take's timeout starts when it is read from its socket."""
    return 0.0


@instead(
    Connection,
    "backlog_s",
    "destroyed",
    partial(tests.test_request_behind_the_full_buffers_of_a_paused_node_erases_nothing, 0),
)
def backlog_of_a_pause_seems_recent(self):
    """A request that a pause has kept in its sender's buffer counts as new."""
    return 0.0


@ablation("erased too late", partial(_WITH_RESERVATIONS, 0, is_fast=True))
def erasing_starts_until_the_deadline(patch):
    """A take erases its document although no time is left to return it."""
    patch.setattr(waits, "ERASE_WITHIN_TIMEOUT", 1.0)


@instead(
    WatchedRequest,
    "abandon",
    "DID NOT RAISE",
    partial(tests.test_service_withdraws_a_take_whose_client_has_left, 0),
)
def service_withdraws_nothing(self):
    """A node does not learn that the client of a document service has left."""


@instead(
    Connection,
    "has_peer_left",
    "erased for a dead service",
    partial(tests.test_take_erases_nothing_once_its_service_has_died, 0),
)
def closed_link_ignored(self):
    """A node finishes the take of a document service that has died."""
    return False


@instead(
    RemoteWaits,
    "_reserve_unless_late",
    "reserved for nobody",
    partial(tests.test_reservation_in_a_paused_replica_blocks_no_later_take, 0),
)
def late_reservation_granted(self, reserve, connection, request_id, timeout_s, fields):
    """A replica that resumes reserves a document for a take that has ended."""
    reserve(connection, request_id, timeout_s, fields)
