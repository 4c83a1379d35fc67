"""Every state of every scope keeps the promises, except for the losses that the manual admits."""

import pytest

from tests.model.losses import PAGE, Loss
from tests.model.scopes import SCOPES
from tests.model.search import Search
from tests.support.project import ROOT

#: Each of these takes about a second of CPU time, or less.
_QUICK = ("clock", "unread")


@pytest.mark.parametrize(
    "name",
    [name if name in _QUICK else pytest.param(name, marks=pytest.mark.slow) for name in SCOPES],
)
def test_scope_has_only_accepted_losses_and_still_has_its_own(name, record_property):
    search = Search(SCOPES[name]).run()
    record_property("states", search.state_count)
    accepted = SCOPES[name].accepted_losses
    traces = [search.trace(fault) for fault in search.faults if fault not in accepted]
    assert not traces, "\n".join(traces)
    outdated = [loss for loss in Loss if loss.scope == name and loss not in search.faults]
    assert not outdated, "remove these losses from the list, and their limits from the manual"


@pytest.mark.parametrize("loss", Loss, ids=lambda loss: loss.name)
def test_accepted_loss_names_a_scope_and_quotes_the_manual(loss):
    assert loss.scope in SCOPES
    assert loss.sentence in " ".join((ROOT / PAGE).read_text("utf-8").split())
