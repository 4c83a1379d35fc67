"""Chooses the next case of a run that has a CPU budget.

Rules
-----
1. Every case has the run's next seed, and most kinds simply play that seed.
2. A search of staged histories counts how many histories have reached each state of the product
   (``tests.simulation.staged.states``). It keeps the first history that reaches a state.
3. Some cases vary a kept history instead of drawing a new one. The rarer a state is, the more
   likely its history is chosen. So these cases depend on the outcomes before them.
"""

from collections import Counter
from random import Random

from tests.simulate.case import STAGED, Case
from tests.simulation.staged.generator import vary_script

_VARIED_SHARE = 0.5
#: Until this many histories have been played, nearly every state is new.
_WARM_UP_CASES = 8


class Search:
    """An endless iterator of cases, which learns from their outcomes.

    Args:
        has_feedback: Whether rule 3 applies.
    """

    def __init__(self, kind, first_seed, *, has_feedback=True):
        self._kind, self._seed = kind, first_seed - 1
        self._has_feedback = has_feedback and kind == STAGED
        self._learned_count = 0
        self._counts = Counter()
        #: For each state, a script and its client that have reached it.
        self._kept = {}

    def __iter__(self):
        return self

    def __next__(self):
        self._seed += 1
        chance = Random(f"{self._seed}/search")
        if self._learned_count < _WARM_UP_CASES or chance.random() >= _VARIED_SHARE:
            return Case(self._kind, self._seed)
        weights = [1 / self._counts[state] ** 3 for state in self._kept]
        (state,) = chance.choices(list(self._kept), weights)
        # A state whose variations reach nothing must not be chosen for ever.
        self._counts[state] += 1
        return Case(self._kind, self._seed, script=vary_script(*self._kept[state], chance))

    def learn(self, outcome):
        if not (self._has_feedback and outcome.reached):
            return
        self._learned_count += 1
        self._counts.update(outcome.reached.keys())
        script = outcome.case.written_down().script
        for state, client in outcome.reached.items():
            self._kept.setdefault(state, (script, client))
