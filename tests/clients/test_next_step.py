"""One table of what follows a failed attempt, for the Python and the JavaScript client."""

import json
import re
from itertools import product
from typing import get_args

import pytest

from docservice.client.errors import CATALOGUE, Outcome
from docservice.client.next_step import Attempt, Choices, SpareState, Step, next_step
from tests.clients.drivers import needs_node
from tests.support.npm import run_module

#: A read that got no response, in a client with a full budget. Each case lists its differences.
USUAL = {
    "code": "no-response",
    "outcome": "unknown",
    "retryable": True,
    "out_of_service": False,
    "may_resend": True,
    "is_server_strained": False,
    "has_trusted_server": True,
    "is_home_down": False,
    "is_pinned": False,
    "is_next_new": True,
    "is_next_ready": True,
    "spare": "working",
    "budget": "available",
}
UNSENT, PUT = {"outcome": "not_applied"}, {"may_resend": False}
EMPTY, RESERVE, ALL_TRIED = {"budget": "empty"}, {"budget": "reserve"}, {"is_next_new": False}


def error(code, **fields):
    listed = CATALOGUE[code]
    return {"code": code, "outcome": listed.outcome, "retryable": listed.retryable, **fields}


GONE = error("unavailable", out_of_service=True)
HOME_DOWN = error("home-unavailable", is_home_down=True)
FOREIGN = UNSENT | {"code": "not-stele", "retryable": False}
EXEMPT, NOBODY = {"budget": "exempt"}, ALL_TRIED | {"has_trusted_server": False}
CASES = {
    "no response": ({}, "retry"),
    "a bug in the server": (error("internal"), "retry"),
    "a final error": (error("not-found"), "give-up"),
    "a take that has lost to itself": (error("deleted", outcome="applied"), "give-up"),
    "a put that may have run": (PUT, "give-up"),
    "a rejected put": (PUT | error("overloaded"), "retry"),
    "an unsent put": (PUT | UNSENT | EMPTY, "fail-over"),
    "every server refuses": (UNSENT | ALL_TRIED, "retry"),
    "no valid certificate": (UNSENT | {"has_trusted_server": False}, "give-up"),
    "out of service": (GONE | EMPTY | {"spare": "none"}, "fail-over"),
    "all out of service": (GONE | EMPTY | ALL_TRIED | {"spare": "none"}, "give-up"),
    "an unavailable node": (error("unavailable") | EMPTY, "use-spare"),
    "a region that must keep the write": (error("unavailable", is_pinned=True) | EMPTY, "give-up"),
    "one hung server": (EMPTY, "use-spare"),
    "a working spare leaves the reserve": (RESERVE, "use-spare"),
    "an unused spare": (RESERVE | {"spare": "unknown"}, "try-spare"),
    "a spare on trial": (EMPTY | {"spare": "on-trial"}, "await-trial"),
    "failed trials have used the reserve": (EMPTY | {"spare": "unknown"}, "give-up"),
    "all servers hang": (RESERVE | {"spare": "none"}, "give-up"),
    "a server that fails only some requests": (RESERVE | {"is_server_strained": True}, "give-up"),
    "a home that another server may reach": (HOME_DOWN | EMPTY, "fail-over"),
    "a dead home": (HOME_DOWN | ALL_TRIED, "report-home"),
    "a dead home and a busy server": (HOME_DOWN | {"is_next_ready": False}, "report-home"),
    "a proxy without a route": (FOREIGN | EMPTY | PUT, "fail-over"),
    "such a proxy, and a server that may recover": (FOREIGN | ALL_TRIED, "retry"),
    "a wrong URL": (FOREIGN | NOBODY, "give-up"),
    "a mangled response to a put": (FOREIGN | PUT | {"outcome": "unknown"}, "give-up"),
    "a secret at stake": (EXEMPT | ALL_TRIED | {"spare": "none"}, "retry"),
    "a secret at stake under overload": (EXEMPT | error("overloaded"), "retry"),
    "a secret at stake behind a proxy without a route": (EXEMPT | FOREIGN | NOBODY, "retry"),
    "a secret at stake, and no valid certificate": (EXEMPT | UNSENT | NOBODY, "give-up"),
    "a secret that is gone": (EXEMPT | error("deleted"), "give-up"),
} | {
    code: (error(code) | RESERVE, "give-up")
    for code, listed in CATALOGUE.items()
    if listed.status == 429 or code in ("too-many-connections", "short-of-memory")
}


def in_python(cases):
    def build(struct, case):
        return struct(**{name: case[name] for name in struct.__struct_fields__})

    return [next_step(build(Attempt, case), build(Choices, case)) for case in cases]


def in_javascript(cases):
    names = [re.sub("_(.)", lambda found: found[1].upper(), name) for name in USUAL]
    renamed = [dict(zip(names, case.values(), strict=True)) for case in cases]
    calls = f"console.log({json.dumps(renamed)}.map((each) => nextStep(each, each)).join(' '));"
    return run_module("policy.js", "nextStep", calls).split()


@pytest.mark.parametrize("decide", [in_python, pytest.param(in_javascript, marks=needs_node)])
def test_client_follows_the_table(decide):
    steps = decide([USUAL | case for case, _ in CASES.values()])
    assert dict(zip(CASES, steps, strict=True)) == {name: step for name, (_, step) in CASES.items()}
    assert set(steps) == set(get_args(Step))


def test_python_client_without_a_budget_never_retries():
    cases = [USUAL | case | {"budget": "off"} for case, _ in CASES.values()]
    assert set(in_python(cases)) == {"give-up"}


@needs_node
@pytest.mark.slow
def test_clients_agree_on_every_combination():
    values = dict.fromkeys(USUAL, (False, True)) | {
        "code": ("no-response", "unavailable", "overloaded", "not-stele"),
        "outcome": get_args(Outcome),
        "spare": get_args(SpareState),
        "budget": ("available", "reserve", "empty", "exempt"),
    }
    cases = [dict(zip(values, row, strict=True)) for row in product(*values.values())]
    steps = zip(cases, in_python(cases), in_javascript(cases), strict=True)
    assert [case for case, python, javascript in steps if python != javascript][:1] == []
