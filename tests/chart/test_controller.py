"""The controller's plan and the preStop hook, against a model of Kubernetes and the cluster."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from deploy.helm.stele_chart.errors import Blocked, Transient
from deploy.helm.stele_chart.plan import (
    OVERDUE_S,
    RENEW_AFTER_S,
    Action,
    Layout,
    Observed,
    Pod,
    Step,
    delays_rollout,
    founder_zone,
    may_stop,
    next_step,
    zone_for,
)
from deploy.helm.stele_chart.regions import Peers, RegionStates
from deploy.helm.stele_chart.release import Release
from deploy.helm.stele_chart.rotation import Stage
from deploy.helm.stele_chart.settings import backup_requirement_change
from deploy.helm.stele_chart.shutdown import replicas_of
from deploy.helm.stele_chart.state import State

NOW_S = 2e9
SETTLED = State(accepted={}, renewed_s=NOW_S)


class Model:
    """A StatefulSet whose pods have the preStop hook, and the layout of their nodes."""

    def __init__(self, nodes):
        self.goal = self.replicas = nodes
        self.pods, self.files, self.members = (set(range(nodes)) for _ in range(3))
        self.claims = dict.fromkeys(range(nodes), "stamp")
        self.terminating, self.held, self.leaving, self.drained = set(), set(), set(), set()
        self.stable, self.epoch = True, 1
        self.outdated, self.delayed = set(), set()

    def layout(self):
        members = dict.fromkeys(self.members, "z")
        known_by = frozenset(self.pods & self.files)
        return Layout(self.epoch, members, self.stable, frozenset(self.leaving), 0, known_by)

    def pod(self, n):
        ready = n in self.members - self.drained
        revision = "old" if n in self.outdated else "r"
        return Pod("m", "", "address" * (n in self.files), ready, n in self.terminating, revision)

    def observed(self):
        pods = {n: self.pod(n) for n in self.pods}
        undrained = frozenset((self.leaving & self.pods) - self.drained)
        files, regions = frozenset(self.files), frozenset("a")
        state = (SETTLED, files, regions, self.layout(), undrained)
        return Observed(self.replicas, pods, NOW_S, "r", dict(self.claims), *state)

    def apply(self, nodes):
        self.goal = self.replicas = nodes

    def change_template(self):
        self.outdated = set(self.pods)

    def kubernetes(self):
        self.terminating |= {n for n in self.pods if n >= self.replicas}
        for n in set(range(self.replicas)) - self.pods:
            self.pods.add(n)
            self.claims.setdefault(n, "")
        # A rolling update goes from the highest ordinal down, and waits for each pod to be ready.
        for n in reversed(range(self.replicas)):
            if n in self.outdated:
                self.terminating.add(n)
            if not self.pod(n).serves:
                break
        stopped_members = 0
        for n in sorted(self.terminating):
            if n in self.outdated - self.held and delays_rollout(n, self.replicas, self.layout()):
                self.delayed.add(n)
                continue
            self.held |= self.delayed & {n}
            higher = [m for m in self.members if n < m < self.replicas]
            serve = all(m in self.pods and self.pod(m).serves for m in higher)
            if may_stop(n, self.replicas, self.layout(), held=n in self.held, higher_serve=serve):
                assert n not in self.members or n < self.replicas, "a member lost its pod"
                stopped_members += n in self.members
                self.kill(n)
            else:
                self.held.add(n)
        assert stopped_members <= 1

    def kill(self, n):
        for group in (self.pods, self.terminating, self.held, self.drained, self.outdated):
            group.discard(n)
        self.delayed.discard(n)

    def rebalance(self):
        if not self.stable and self.members <= self.pods:
            self.members -= self.leaving
            self.stable, self.leaving, self.epoch = True, set(), self.epoch + 1

    def controller(self):
        step = next_step(Release("docs", "prod", nodes=self.goal), self.observed())
        nodes = set(step.nodes)
        match step.action:
            case Action.SCALE:
                assert len(nodes) >= self.replicas or self.members <= nodes
                self.replicas = len(nodes)
            case Action.STAMP:
                self.claims |= dict.fromkeys(nodes, "stamp")
            case Action.ADD:
                self.files |= nodes
            case Action.JOIN:
                assert self.stable
                self.members, self.stable = self.members | nodes, False
                self.drained -= nodes
            case Action.LEAVE:
                assert self.stable
                self.leaving, self.stable = nodes, False
            case Action.DRAIN:
                self.drained |= nodes
            case Action.DELETE_CLAIM:
                assert nodes.isdisjoint(self.members | self.pods), "a claim in use was deleted"
                del self.claims[step.nodes[0]]
            case Action.FORGET:
                assert nodes.isdisjoint(self.members | self.pods)
                self.files -= nodes
        return step.action

    def settle(self):
        for _ in range(100):
            self.kubernetes()
            if self.controller() is Action.DONE:
                wanted = set(range(self.goal))
                assert self.members == self.pods == self.files == set(self.claims) == wanted
                assert (self.replicas, self.drained) == (self.goal, set())
                return
            self.rebalance()
        pytest.fail(f"it does not converge: {vars(self)}")


EVENTS = st.one_of(
    st.sampled_from([("kubernetes",), ("controller",), ("controller",), ("rebalance",)]),
    st.just(("change_template",)),
    st.tuples(st.just("apply"), st.integers(3, 7)),
    st.tuples(st.just("kill"), st.integers(0, 6)),
)


@settings(max_examples=150, deadline=None, derandomize=True)
@given(st.integers(3, 7), st.lists(EVENTS, max_size=40))
def test_controller_converges_safely_after_any_sequence_of_changes_and_crashes(nodes, events):
    model = Model(nodes)
    for name, *arguments in events:
        getattr(model, name)(*arguments)
    model.settle()


@pytest.mark.parametrize("rounds", range(8))
def test_cluster_converges_if_a_scale_down_is_rolled_back_at_any_point(rounds):
    """Regression: a node that had left but still had its file never rejoined."""
    model = Model(5)
    model.apply(3)
    for _ in range(rounds):
        model.kubernetes()
        model.rebalance()
        model.controller()
    model.apply(5)
    model.settle()


@pytest.mark.parametrize("nodes", [3, 6])
def test_scaling_and_a_rolling_restart_happen_one_after_the_other(nodes):
    """Regression: pods restarted during the rebalancing, and takes failed."""
    model = Model(4)
    model.apply(nodes)
    model.change_template()
    for _ in range(20):
        model.kubernetes()
        model.controller()
    assert (model.stable, model.outdated) == (False, {0, 1, 2, 3})
    model.settle()
    assert not model.outdated


def test_controller_fails_if_it_cannot_reach_nodes_that_are_ready():
    with pytest.raises(Transient, match="none responds to the controller"):
        step_for(layout=None)


def test_controller_starts_the_decommission_and_then_drains_the_node_when_scaling_down():
    model = Model(4)
    model.goal = 3
    assert [model.controller() for _ in range(3)] == [Action.LEAVE, Action.DRAIN, Action.WAIT]


def step_for(nodes=3, values=(), **changes):
    release = Release("docs", "prod", nodes=nodes, **dict(values))
    return next_step(release, replace(Model(3).observed(), **changes))


def test_controller_does_nothing_when_scaled_to_zero_replicas():
    assert step_for(replicas=0, pods={}, layout=None).action is Action.WAIT


def test_volume_claim_of_a_removed_node_is_deleted_only_after_all_nodes_know_it_left():
    claims = dict.fromkeys(range(4), "stamp")
    assert step_for(claims=claims).action is Action.DONE
    layout = replace(Model(3).layout(), epoch=9)
    assert step_for(claims=claims, layout=layout) == Step(Action.DELETE_CLAIM, (3,))
    outdated = replace(layout, known_by=frozenset({0}))
    assert step_for(claims=claims, layout=outdated).action is Action.WAIT


def test_controller_accepts_new_settings_only_after_every_node_runs_with_them():
    values, pods = {"config": "[log]\ndocuments_per_s = 1"}, Model(3).observed().pods
    assert step_for(values=values).action is Action.ACCEPT
    assert step_for(values=values, update_revision="newer").action is Action.WAIT
    with pytest.raises(Blocked, match=r"docs-2 rejected the new settings .*: a typo"):
        step_for(values=values, pods={**pods, 2: replace(pods[2], rejected="a typo")})


def test_certificates_are_renewed_after_a_month_or_when_host_names_change():
    assert step_for(values={"names": ["docs.example"]}).action is Action.RENEW
    month = NOW_S + RENEW_AFTER_S + 1
    assert step_for(now_s=month).action is Action.RENEW
    assert step_for(now_s=month, layout=None, pods={}).action is Action.WAIT
    assert step_for(now_s=NOW_S + OVERDUE_S + 1, layout=None).action is Action.RENEW


def test_copies_are_raised_after_nodes_have_joined_and_are_never_lowered():
    def step(wanted, current, nodes=3):
        state = replace(SETTLED, accepted={"replication": {"copies": wanted}})
        layout = replace(Model(3).layout(), copies=current)
        values = {"config": f"replication.copies = {wanted}"}
        return step_for(nodes, values, state=state, layout=layout)

    assert step(3, 1) == Step(Action.RAISE_COPIES, detail="3")
    assert step(3, 3).action is step(3, 0).action is Action.DONE
    assert step(5, 3, nodes=5).action is Action.SCALE
    assert step_for(layout=replace(Model(3).layout(), copies=1)).action is Action.DONE
    with pytest.raises(Blocked, match="cannot be lowered from 3 to 1"):
        step(1, 3)
    with pytest.raises(Blocked, match="Raise `nodes`"):
        step(5, 3)


def test_cluster_regains_its_members_and_copies_after_the_loss_of_all_volumes():
    """Regression: it stayed at one copy if replication.copies had been removed from the values."""

    def step(copies, recorded, members=3):
        layout = replace(Model(members).layout(), copies=copies)
        state = replace(SETTLED, raised_copies=recorded)
        return step_for(layout=layout, state=state, founding_copies=1)

    assert step(1, recorded=0).action is Action.DONE
    assert step(3, recorded=0) == Step(Action.RECORD_COPIES, detail="3")
    assert step(1, recorded=3, members=1) == Step(Action.JOIN, (1, 2))
    assert step(1, recorded=3) == Step(Action.RAISE_COPIES, detail="3")
    assert step(3, recorded=3).action is Action.DONE


@pytest.mark.parametrize(
    ("start", "finish", "stage", "is_confirmed", "command"),
    [
        (0, 0, Stage(), True, ""),
        (1, 0, Stage(), True, "start"),
        (1, 1, Stage(1, "overlap"), False, "start"),
        (1, 0, Stage(1, "overlap"), True, ""),
        (1, 1, Stage(1, "overlap"), True, "finish"),
        (2, 1, Stage(1), False, "finish"),
        (1, 1, Stage(1), True, ""),
        (2, 1, Stage(1), True, "start"),
        # The values were rolled back.
        (0, 0, Stage(1, "overlap"), True, ""),
        (0, 0, Stage(1, "switching"), False, "finish"),
        (0, 0, Stage(1), True, ""),
    ],
)
def test_rotation_follows_the_values_but_never_goes_back(
    start, finish, stage, is_confirmed, command
):
    state = replace(SETTLED, confirmed_stage=stage.number - (not is_confirmed))
    values = {"rotation_start": start, "rotation_finish": finish}
    step = step_for(values=values, stage=stage, state=state)
    assert step == Step(Action.ROTATE if command else Action.DONE, detail=command)


@pytest.mark.parametrize(("force", "action"), [(1, Action.WAIT), (2, Action.ROTATE)])
def test_only_the_forced_rotation_starts_while_a_node_is_down(force, action):
    values = {"rotation_start": 2, "rotation_finish": 1, "rotation_force": force}
    state = replace(SETTLED, confirmed_stage=Stage(1).number)
    pods = {**Model(3).observed().pods, 1: Pod()}
    assert step_for(values=values, stage=Stage(1), state=state, pods=pods).action is action


def test_pending_restore_lets_a_rotation_go_first():
    """Regression: the rejected restore advised a rotation, and blocked it."""
    state, values = replace(SETTLED, restore_pending=True), {"rotation_start": 1}
    assert step_for(values=values, state=state) == Step(Action.ROTATE, detail="start")
    assert step_for(state=state) == Step(Action.RESTORE)


def test_region_is_forgotten_only_once_it_has_left_or_is_gone():
    both, forget = frozenset("ab"), Step(Action.FORGET_REGION, detail="b")
    assert step_for(regions=both) == forget
    layout = replace(Model(3).layout(), regions=both)
    assert step_for(regions=both, layout=layout, region_states=RegionStates(gone={"b"})) == forget
    with pytest.raises(Blocked, match="still belongs to the cluster"):
        step_for(regions=both, layout=layout)


def test_values_may_name_a_new_region_only_as_added():
    values = {"region": "a", "regions": {"a": "a{n}", "b": "b{n}"}}
    assert step_for(values=values | {"added_regions": ["b"]}).action is Action.DONE
    with pytest.raises(Blocked, match=r"set regions\.b\.added=true"):
        step_for(values=values)
    with pytest.raises(Blocked, match=r"Remove regions\.a\.added"):
        step_for(values=values | {"added_regions": ["a", "b"]})


def test_added_region_on_empty_volumes_waits_for_its_peers_instead_of_being_added_again():
    values = {"region": "b", "regions": {"a": "a{n}", "b": "b{n}"}, "added_regions": ["b"]}
    files = {"regions": frozenset("ab"), "added_regions": frozenset("b")}
    layout, peers = replace(Model(3).layout(), members={}), Peers({"a": ["a-0"], "b": ["b-0"]})
    assert step_for(values=values, layout=layout, peers=peers, **files).action is Action.WAIT


def test_controller_issues_a_missing_node_file():
    assert step_for(files=frozenset({0, 1})) == Step(Action.REISSUE, (2,))


def test_pre_stop_hook_does_not_delay_a_restart_or_an_uninstall():
    layout = Model(3).layout()
    assert may_stop(1, 3, None, held=False, higher_serve=False)
    assert may_stop(1, 0, layout, held=True, higher_serve=False)


def test_pre_stop_hook_keeps_waiting_while_the_layout_is_unknown():
    """Regression: under load, one timeout stopped a node in the middle of its handover."""
    assert not may_stop(2, 1, None, held=False, higher_serve=True)
    assert not may_stop(3, 5, None, held=True, higher_serve=True)


def test_pre_stop_hook_does_not_block_namespace_deletion():
    """Regression: it waited out its grace period for peers that were already deleted."""
    objects = {"docs": {"metadata": {}, "spec": {"replicas": 3}}, "docs-2": {"metadata": {}}}
    kubernetes = SimpleNamespace(get=lambda _, name: objects.get(name))
    assert replicas_of(kubernetes, Release("docs", "prod")) == 3
    del objects["docs-2"]
    assert replicas_of(kubernetes, Release("docs", "prod")) == 0


def test_new_node_joins_the_stele_zone_of_an_initial_node_from_its_kubernetes_zone():
    zones, founders = [*map(founder_zone, (0, 1, 2, 0))], {0: "x", 1: "x", 2: "y"}
    found = [zone_for(real, zones, founders) for real in "xyz"]
    assert found == [founder_zone(1), founder_zone(2), "z"]


@pytest.mark.parametrize("needs_backup", [False, True])
def test_backup_requirement_follows_the_values_unless_the_nodes_would_reject_that(needs_backup):
    key = "lifecycle.backup_required"

    def change(**setting):
        settings = {key: setting} if setting else {}
        return backup_requirement_change(settings, needs_backup=needs_backup)

    assert change(wanted=not needs_backup, source="cluster") == {"set": {key: needs_backup}}
    assert change(wanted=needs_backup, source="default") is None
    assert change(wanted=not needs_backup, source="pinned") is None
    # The previous image has no such setting.
    assert change() is None
