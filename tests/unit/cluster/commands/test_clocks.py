"""``stele clocks`` tells downtime from a jump, as the doctor does."""

from types import SimpleNamespace

import pytest

from cluster.commands.options import Invocation
from kvnode.views.nodes import ClockView
from tests.support.commands import SETTINGS, stele


@pytest.mark.parametrize(
    ("jump_s", "is_downtime", "state", "exit_code"),
    [
        (8, True, "ok", 0),
        (7200, True, "was down for 2 h according to its clock; confirmed in 8 s", 1),
        (8, False, "jumped ahead by 8 s; confirmed in 8 s", 1),
        (-8, False, "jumped back by 8 s; confirmed in 8 s", 1),
    ],
)
def test_restart_is_no_jump(capsys, monkeypatch, jump_s, is_downtime, state, exit_code):
    responses = SimpleNamespace(
        received={"a1": ClockView(0, jump_s, 8, "", is_downtime)}, errors={}
    )
    cluster = SimpleNamespace(nodes=SETTINGS.node[:1], send_to_all=lambda _: responses)
    monkeypatch.setattr(Invocation, "cluster", cluster)
    assert stele(capsys, "clocks", exit_code=exit_code)[0].endswith(f" UTC  {state}\n")
