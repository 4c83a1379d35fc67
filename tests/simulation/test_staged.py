"""Staged histories keep all invariants, and any list of their steps can be played."""

from collections import Counter
from random import Random
from typing import get_args

from tests.simulation.plan import Plan
from tests.simulation.run import digest, each_seed
from tests.simulation.staged.generator import draw_script, vary_script
from tests.simulation.staged.player import play_script
from tests.simulation.staged.script import (
    Cut,
    Gone,
    Jump,
    Request,
    Script,
    Setup,
    Step,
    Stop,
    Wait,
    Wipe,
)


@each_seed(8)
def test_invariants_hold_in_staged_histories(seed):
    play_script(draw_script(200 + seed))


def test_generator_uses_every_type_of_step():
    used = {type(step) for seed in range(100) for step in draw_script(seed).steps}
    assert used == set(get_args(Step))


def test_variation_gives_one_clients_requests_to_many_clients():
    script = draw_script(1)
    varied = vary_script(script, "k0", Random(1))

    def verbs_by_client(steps):
        verbs = {}
        for step in steps:
            if isinstance(step, Request):
                verbs.setdefault(step.client, []).append(step.verb)
        return verbs

    copies = Counter(map(tuple, verbs_by_client(varied.steps).values()))
    assert copies[tuple(verbs_by_client(script.steps)["k0"])] > 1
    assert len(copies) > 5


def test_player_undoes_open_faults_and_skips_those_that_could_destroy_all_copies():
    steps = (
        *(Request("k1", "put", "a1"), Wait(1.0), Wipe("a1"), Wipe("a2"), Gone("a", "a3")),
        *(Jump(("a2",), 40.0, 1.0), Jump(("a3",), 40.0, 1.0), Stop("pause", ("a1", "a2"))),
    )
    cluster = play_script(Script(Setup(1), steps))
    assert cluster.met == {"disk wiped in a stage": 1, "clocks jumped in a stage": 1}


def test_script_is_deterministic_and_reports_its_states():
    steps = (Cut(("a1",), ("a2", "a3")), Request("k1", "put", "a2"), Wait(0.5))
    script, plan = Script(Setup(1), (*steps, Request("k1", "take", "a1"), Wait(0.5))), Plan()
    assert digest(play_script(script, plan)) == digest(play_script(script))
    (state,) = (state for state in plan.reached if state.endswith("absent of absent/live@0"))
    assert (state.partition(":")[0], plan.reached[state]) == ("take", "k1")
