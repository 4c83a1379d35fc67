"""The layout changes that operators may request, and those that are rejected up front."""

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from kvnode.errors import AdminRequestRefused, MalformedAdminRequest
from kvnode.services.context import BACKGROUND_REQUEST_TIMEOUT_S
from kvnode.services.jobs import Jobs, JobState
from kvnode.services.layout.changes import LayoutChangeService
from kvnode.services.layout.phases import LayoutPhaseService
from kvnode.state.cluster_state import load_layouts_from_disk
from kvnode.storage.keys import layout_key
from kvnode.topology.ids import NodeId
from kvnode.topology.layout import RebalancePhase, next_phase_layout, start_layout_change
from kvnode.topology.settings import NODE_WEIGHT_MAX, HttpSettings
from kvnode.views.layout import LayoutCommitRequest, StagedChanges
from tests.support.context import context_of
from tests.support.layouts import steps
from tests.support.replicas import memory_engine
from tests.support.rings import member, rings_with

A1, A2, A3, A4 = [NodeId(f"a{number}") for number in range(1, 5)]
B1 = NodeId("b1")
HOST = "127.0.0.1"


def newcomer(name="a9", port=900, **changed):
    return member(name, number=port, **{"host": HOST, **changed})


class Changes:
    def __init__(self, copies=3, host=HOST):
        own = (A1, A2, A3)[:copies]
        self.rings = rings_with({"a": [own, (A4, *own[1:])], "b": [(B1,), (B1,)]})
        self.layout = self.rings.layouts["a"]
        self.up = {A1, A2, A3, A4, B1}
        self.connected = set()
        self.met = []
        self.begun = []
        self.impossible = ""
        self.planned_of = {}
        self.fenced = self.owed = 0
        self.now_s = 0.0
        self.waiting = []
        clock = SimpleNamespace(monotonic_s=lambda: self.now_s, now_ms=lambda: 0)
        self.jobs = Jobs(clock)
        self.changes = LayoutChangeService(
            context_of(
                A1,
                node_settings=newcomer("a1", host=host),
                rings=self.rings,
                replica=SimpleNamespace(outbox=SimpleNamespace(schedule_full_repair=self._owe)),
                transport=SimpleNamespace(connected=self.connected.__contains__),
                is_node_up=self.up.__contains__,
                jobs=self.jobs,
                clock=clock,
                log=SimpleNamespace(warning=lambda *_, **__: None),
            ),
            self,
            SimpleNamespace(transfer_progress=lambda: (0, 1), describe_pending_handover=list),
            SimpleNamespace(fence_all=self._fence, fenced_partitions=self._fenced),
            lambda node: self.met.append(node.id),
        )

        self.first_of = self.changes._layout_for_first_phase
        self.changes._layout_for_first_phase = self.planned

    # The parts of ``LayoutPhaseService`` that layout changes use.

    @property
    def own_region_layout(self):
        return self.layout

    def planned(self, staged):
        if self.impossible:
            raise AdminRequestRefused(self.impossible)
        self.planned_of = staged
        return self.layout

    def begin_layout_change(self, layout):
        self.begun.append(layout)

    def members_blocking_phase(self):
        return dict.fromkeys(self.waiting, "to settle")

    def _fence(self):
        self.fenced = 1

    def _owe(self):
        self.owed += 1

    def _fenced(self):
        return [0] * self.fenced

    def stage(self, *nodes, **more):
        self.changes.stage(StagedChanges(nodes, **more))

    def commit(self, epoch=1):
        self.changes.commit(LayoutCommitRequest(epoch))


@pytest.mark.parametrize(
    ("node", "refusal", "why"),
    [
        (newcomer(host="10.0.0.1"), MalformedAdminRequest, "nodes listen on loopback only"),
        (newcomer("b1"), AdminRequestRefused, "node id b1 is used in another region"),
        (newcomer(port=1), AdminRequestRefused, "port 1 of a9 is used by"),
    ],
)
def test_staging_rejects_a_node_that_cannot_join(node, refusal, why):
    changes = Changes()
    with pytest.raises(refusal, match=why):
        changes.stage(node)
    assert not changes.changes.staged_changes
    assert changes.met == []


def test_node_can_join_a_cluster_that_was_converted_from_one_host_to_several():
    """Its layout keeps the old loopback addresses until the next layout change."""
    changes = Changes(host="10.0.0.1")
    changes.stage(newcomer(host="10.0.0.9"))
    assert changes.met == ["a9"]


@pytest.mark.parametrize(
    ("weight", "fits"),
    [
        (0.0, False),
        (0.1, True),
        (-1.0, False),
        (NODE_WEIGHT_MAX, True),
        (1.01 * NODE_WEIGHT_MAX, False),
    ],
)
def test_weight_must_be_positive_and_within_the_limit(weight, fits):
    changes = Changes()
    if fits:
        changes.stage(weights={"a2": weight})
        assert changes.changes.staged_changes
    else:
        with pytest.raises(MalformedAdminRequest, match="must be above 0"):
            changes.stage(weights={"a2": weight})


def test_staged_layout_change_can_be_committed_only_if_all_nodes_are_up():
    changes = Changes()
    with pytest.raises(AdminRequestRefused, match="nothing is staged"):
        changes.commit()
    with pytest.raises(AdminRequestRefused, match="nothing is staged"):
        changes.changes.preview_staged_change()
    changes.stage(newcomer())
    assert changes.met == ["a9"]
    with pytest.raises(
        AdminRequestRefused, match="epoch 2, but the layout of region a is now at epoch 1"
    ):
        changes.commit(2)
    with pytest.raises(AdminRequestRefused, match="a9 is unreachable at"):
        changes.commit()
    with pytest.raises(AdminRequestRefused, match="another layout change is staged on this node"):
        changes.changes.start_node_removal("a2")
    assert changes.begun == []
    changes.connected.add("a9")
    changes.commit()
    assert changes.begun == [changes.layout]
    assert not changes.changes.staged_changes
    changes.stage(newcomer())
    assert not changes.changes.discard_staged_change()
    assert changes.changes.start_node_removal("a2").kind == "layout"


@pytest.mark.parametrize(
    ("copies", "down", "can"),
    [
        (3, {A2}, False),
        (3, {A4}, True),
        (3, {B1}, True),
        (1, set(), True),
        (1, {B1}, False),
    ],
)
def test_rebuild_requires_enough_live_replicas(copies, down, can):
    """Enough replicas must be up to serve the partition, and one must have all of its data."""
    changes = Changes(copies)
    changes.up -= down
    if can:
        job = changes.changes.rebuild_node("a1")
        assert (changes.fenced, changes.owed) == (1, 1), "other regions may lack what it wrote"
        assert changes.changes.rebuild_node("a1") is job, "it is under way"
    else:
        with pytest.raises(AdminRequestRefused, match="too few other replicas are up for 1 of its"):
            changes.changes.rebuild_node("a1")
        assert not changes.fenced


async def test_rebuild_job_finishes_when_the_node_is_rebuilt():
    changes = Changes()
    with pytest.raises(AdminRequestRefused, match="a1 can't rebuild a2; send the request to a2"):
        changes.changes.rebuild_node("a2")
    job = changes.changes.rebuild_node("a1")
    await changes.changes.run_once()
    assert (job.state, job.items_done, job.items_total) == (JobState.RUNNING, 0, 1)
    with pytest.raises(AdminRequestRefused, match="a rebuild can't be cancelled"):
        changes.jobs.cancel(job)
    changes.fenced = 0
    await changes.changes.run_once()
    assert (job.state, job.items_done) == (JobState.DONE, 1)
    changes.now_s, ended_s = 99.0, job.ended_at_s
    await changes.changes.run_once()
    assert job.ended_at_s == ended_s
    assert changes.changes.rebuild_node("a1") is not job, "an operator may doubt it again"


def test_rebuild_is_rejected_during_a_layout_change_or_if_the_node_owns_no_partitions():
    """Its peers would not know which partitions to send to which node."""
    changes = Changes()
    stable, changes.layout = changes.layout, replace(changes.layout, phase=RebalancePhase.FILL)
    with pytest.raises(AdminRequestRefused, match="a layout change is in progress"):
        changes.changes.rebuild_node("a1")
    changes.layout, changes.changes._rings = stable, rings_with({"a": [(A2,)], "b": [(B1,)]})
    changes.changes._rings.region_of[A1] = "a"
    with pytest.raises(AdminRequestRefused, match="a1 owns no partitions"):
        changes.changes.rebuild_node("a1")


def test_leaving_node_coordinates_writes_until_the_change_completes():
    """By the end of the change it must have handed off everything that it holds for other nodes."""
    rings = rings_with({"a": [(A1, A2), (A3, A4)], "b": [(B1,), (B1,)]})
    layouts = LayoutPhaseService(
        context_of(
            A1,
            node_state=SimpleNamespace(
                region_states=SimpleNamespace(other_active_regions=[], is_outside=False)
            ),
            rings=rings,
            http=HttpSettings(request_timeout_ms=1),
            clock=SimpleNamespace(monotonic_s=lambda: 0.0),
        ),
        adopted=lambda *_: None,
        is_done=lambda: True,
        neighbours=list,
        accepts_from=lambda _: True,
    )
    assert layouts.may_coordinate_writes
    assert layouts._request_duration_max_s > BACKGROUND_REQUEST_TIMEOUT_S, (
        "what a node sends on its own ends as well"
    )
    layout = start_layout_change(layouts.own_region_layout, remove=(A1, A2))
    takes_part = []
    while layout is not None and not layout.is_stable:
        rings.install_layout(layout)
        takes_part.append(layouts.may_coordinate_writes)
        layout = next_phase_layout(layout, layout.ids)
    assert takes_part == [True] * 7 + [False], "two steps have four phases each"


async def test_job_tracks_a_layout_change_to_completion():
    changes = Changes(2)
    first = start_layout_change(changes.layout, remove=(A2,))
    changes.layout = first
    follower = Changes(2)
    job = changes.changes.start_node_removal("a2")
    assert (changes.begun, job.items_total) == ([first], first.replica_moves_left())
    assert changes.planned_of == StagedChanges(remove=(A2,))
    assert job.extra_progress_fields["epoch"] == first.epoch
    assert job.items_total == changes.changes.moves_total > 0
    changes.waiting = [A3]
    for layout in steps(first):
        changes.layout = follower.layout = layout
        await changes.changes.run_once()
        await follower.changes.run_once()
        if layout.is_stable:
            break
        assert job.items_done == job.items_total - layout.replica_moves_left()
        assert job.extra_progress_fields["epoch"] == layout.epoch
        assert job.extra_progress_fields["phase"] == layout.phase.name.lower()
        assert job.extra_progress_fields["waits_for"] == {A3: "to settle"}
        assert follower.changes.moves_total == job.items_total
        with pytest.raises(AdminRequestRefused, match="a layout change can't be cancelled"):
            changes.jobs.cancel(job)
        assert job.state is JobState.RUNNING
    assert (job.state, job.items_done) == (JobState.DONE, job.items_total)
    assert changes.changes.moves_total == follower.changes.moves_total == 0
    assert job.extra_progress_fields["epoch"] == changes.layout.epoch
    changes.now_s, ended_s = 99.0, job.ended_at_s
    await changes.changes.run_once()
    assert job.ended_at_s == ended_s


async def test_layout_change_reports_how_long_it_has_made_no_progress():
    changes = Changes()
    first = start_layout_change(changes.layout, remove=(A2,))
    changes.layout, changes.waiting = first, [A1]
    for now_s, progress, still_s in ((10, 0, 0), (20, 0, 10), (30, 1, 0), (45, 1, 15)):
        changes.now_s = float(now_s)
        changes.changes._transfer.transfer_progress = lambda progress=progress: (
            progress,
            2,
        )
        await changes.changes.run_once()
        assert changes.changes.time_without_progress_s == still_s
    changes.changes._transfer.describe_pending_handover = lambda: ["1 hints"]
    await changes.changes.run_once()
    assert changes.changes.time_without_progress_s == 0
    changes.layout, changes.now_s = replace(first, epoch=9), 60.0
    await changes.changes.run_once()
    assert changes.changes.time_without_progress_s == 0
    # Other nodes report their own stalls, unless they are down.
    changes.now_s += 9.0
    changes.up.discard(A3)
    for waiting, still_s in (([], 0), ([A2], 0), ([A1, A2], 9), ([A2, A3], 9)):
        changes.waiting = waiting
        assert changes.changes.time_without_progress_s == still_s


async def test_startup_loads_the_stored_layout_unless_a_newer_one_is_in_memory():
    """A node must never go back to an older layout than it already knows."""
    changes = Changes()
    loop = asyncio.get_running_loop()
    engine = memory_engine(loop, commit_s=0.0)
    begun = start_layout_change(changes.layout, remove=(A1,))
    engine.put(layout_key(begun.region), begun.encoded)
    durable = loop.create_future()
    engine.call_when_durable(lambda: durable.set_result(None))
    await durable
    load_layouts_from_disk(engine, changes.rings, "a")
    assert changes.rings.layouts["a"] == begun
    later = next_phase_layout(begun, begun.ids)
    changes.rings.install_layout(later)
    load_layouts_from_disk(engine, changes.rings, "a")
    assert changes.rings.layouts["a"] == later


def test_staged_changes_are_combined_into_one_plan():
    changes = Changes()
    assert changes.changes.moves_total == 0
    changes.stage(newcomer(), remove=["a2"], weights={"a3": 2.0})
    staged = changes.changes.staged_changes
    assert staged == StagedChanges(add=(newcomer(),), remove=(A2,), weights={A3: 2.0})
    assert changes.planned_of == staged
    changes.planned_of = None
    changes.changes.preview_staged_change()
    assert changes.planned_of == staged
    weights = {one.id: one.weight for one in changes.first_of(staged).members}
    assert weights == {"a1": 1, "a2": 1, "a3": 2, "a4": 1, "a9": 1}
    with pytest.raises(AdminRequestRefused, match="a9 is not a member"):
        changes.first_of(StagedChanges(remove=(NodeId("a9"),)))
    changes.impossible = "too few nodes would be left"
    with pytest.raises(AdminRequestRefused, match="too few"):
        changes.stage(remove=["a3"])
    assert changes.changes.staged_changes == staged


@pytest.mark.parametrize(("copies", "enough"), [(1, 0), (2, 1), (3, 2), (4, 3), (5, 3), (7, 4)])
def test_number_of_live_replicas_needed_for_a_rebuild_depends_on_the_replication_factor(
    copies, enough
):
    changes = Changes()
    owners = [A1, *(NodeId(f"x{number}") for number in range(1, copies))]
    changes.changes._rings = rings_with({"a": [tuple(owners)], "b": [(B1,)]})
    changes.layout = replace(changes.layout, copies=copies)
    for others in range(copies):
        changes.up.clear()
        changes.up |= {A1, B1, *owners[1 : 1 + others]}
        assert changes.changes._can_rebuild(0) == (others >= enough)
