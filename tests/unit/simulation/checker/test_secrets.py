"""The checker of secrets accepts true histories, and rejects each kind of false one."""

import pytest

from docservice.operations.secrets import CreatedSecret, TakenSecret, TicketExpired, Withdrawal
from docservice.operations.tickets import InvalidTicket
from docservice.outcomes import DocumentDeleted
from kvnode.errors import Unavailable, WriteTimeout
from kvnode.model.endings import Cause, Ending
from kvnode.model.secrets import SecretStatus
from kvnode.store import STRICT_MAJORITY_WRITE
from scripts.exemptions import Exemptions
from tests.simulation.checker.checks import Bounds
from tests.simulation.checker.history import Kind, NoAnswer, Refused
from tests.simulation.checker.secrets import Action, Circumstances, SecretOperation, judge_secret

BOUNDS = Bounds(copies=3, clock_error_s=1.0, late_s=0.1, start_ms=0)
WON = TakenSecret(b"content", 0, 0)
WITHDREW = Withdrawal(True, SecretStatus.WITHDRAWN)
WRONG_CLOCK = {"wrong_clocks": [("a2", 0.0, 500.0)]}


def request(action, at_s, answer, lasts_s=0.5, **fields):
    how = 1, Kind.TAKE, "a1", STRICT_MAJORITY_WRITE, at_s, at_s + 2.0
    return SecretOperation(*how, action=action, answered_s=at_s + lasts_s, answer=answer, **fields)


def take(at_s, answer=WON, **how):
    return request(Action.TAKE, at_s, answer, **how)


def withdraw(at_s, answer=WITHDREW, **how):
    return request(Action.WITHDRAW, at_s, answer, **how)


def status(at_s, word, **how):
    return request(Action.STATUS, at_s, SecretStatus(word), **how)


def deleted(cause):
    return DocumentDeleted(ending=Ending(cause))


def violations(requests, *, ttl_s=100, lives_s=100, **known):
    """Judge the requests for a secret that was created at time 0, and expires at ``lives_s``."""
    created = CreatedSecret("ticket", "handle", 0, 1000 * lives_s, "a")
    create = request(Action.CREATE, 0.0, created, content="content", ttl_s=ttl_s)
    circumstances = Circumstances(retention_s=1000.0, clock_skew_max_s=5.0, **known)
    return [*map(str, judge_secret([create, *requests], circumstances, BOUNDS, Exemptions()))]


TRUE_HISTORIES = {
    "taken": [status(1, "waiting"), take(2), take(3, deleted(Cause.TAKEN)), status(4, "taken")],
    "waiting during the take": [take(1, lasts_s=2), status(2, "waiting")],
    "taken during the take": [take(1, lasts_s=2), status(2, "taken")],
    "taken by nobody": [take(1, WriteTimeout("")), status(2, "waiting"), status(3, "taken")],
    "withdrawn": [withdraw(1), status(2, "withdrawn"), take(3, deleted(Cause.DELETED))],
    "withdrawal without a response": [withdraw(1, NoAnswer()), status(2, "withdrawn")],
    "late take": [take(1, NoAnswer()), withdraw(2), status(3, "withdrawn"), status(4, "taken")],
    "expired": [take(99, TicketExpired("")), status(104, "unknown"), status(107, "expired")],
    "slow clock": [take(100.5)],
    "purged": [take(1), status(995, "unknown")],
    "forged": [take(1, InvalidTicket(""), is_forged=True), take(2, Refused(), is_forged=True)],
}
FALSE_HISTORIES = {
    "I90: two winners": [take(1), take(1.1)],
    "I90: two winners, the first is 1.0000..1.5000 S1 withdraw": [withdraw(1), take(2)],
    "I90: this is not the created content": [take(1, TakenSecret(b"other", 0, 0))],
    "I90: it wins after its expiry": [take(102)],
    "I90: it wins after 2": [take(1, NoAnswer()), status(2, "taken"), take(3)],
    "I90: a forged ticket is accepted": [take(1, Unavailable(""), is_forged=True)],
    "I90: a valid ticket or handle is rejected": [take(1, InvalidTicket(""))],
    "I91: waiting after 1": [take(1), status(2, "waiting")],
    "I91: waiting after 2": [withdraw(1, NoAnswer()), status(2, "withdrawn"), status(3, "waiting")],
    "I91: waiting after its expiry": [status(102, "waiting")],
    "I91: withdrawn, but a take wins": [
        withdraw(1, NoAnswer()),
        take(2, lasts_s=3),
        status(3, "withdrawn"),
    ],
    "I91: expired, but a take wins": [take(1), status(2000, "expired")],
    "I91: nothing explains the cause TAKEN": [take(1, Unavailable("")), status(2, "taken")],
    "I91: nothing explains the cause DELETED": [status(1, "withdrawn"), withdraw(2, NoAnswer())],
    "I91: nothing explains the cause ERASED": [take(1, deleted(Cause.ERASED))],
    "I91: nothing explains the cause EXPIRED": [status(90, "expired")],
    "I92: a waiting secret is lost: 1": [take(1, deleted(Cause.UNKNOWN))],
    "I92: a waiting secret is lost: 2": [withdraw(2, Withdrawal(False, SecretStatus.WAITING))],
    "I92: unknown without a reason: 102": [take(1), status(102, "unknown")],
    "I92: unknown without a reason: 110": [status(110, "unknown")],
}


@pytest.mark.parametrize("name", TRUE_HISTORIES)
def test_accepts_a_true_history(name):
    assert violations(TRUE_HISTORIES[name]) == []


@pytest.mark.parametrize("message", FALSE_HISTORIES)
def test_rejects_a_false_history(message):
    assert any(found.startswith(message) for found in violations(FALSE_HISTORIES[message]))


@pytest.mark.parametrize("message", [text for text in FALSE_HISTORIES if "I92" not in text])
def test_lost_home_or_restore_excuses_no_false_result(message):
    found = violations(FALSE_HISTORIES[message], lost_s=0.0, overwritten_s=0.0)
    assert any(text.startswith(message) for text in found)


@pytest.mark.parametrize(
    ("requests", "reason"),
    [
        ([status(2, "unknown"), take(3, deleted(Cause.UNKNOWN))], {"lost_s": 2.0}),
        ([status(2, "withdrawn"), take(3, deleted(Cause.ERASED))], {"erasable_s": 2.0}),
        ([withdraw(1), status(2, "unknown")], {"overwritten_s": 2.0}),
        ([status(110, "unknown")], {"unproven_times": [(105.0, 115.0)]}),
        ([take(2, TicketExpired("")), status(3, "unknown"), take(110)], WRONG_CLOCK),
    ],
)
def test_accepts_some_results_only_with_their_reason(requests, reason):
    assert violations(requests)
    assert violations(requests, **reason) == []


def test_reason_excuses_nothing_before_its_time():
    assert violations([status(1, "unknown")], lost_s=2.0)
    assert violations([status(1, "withdrawn")], erasable_s=2.0)


def test_wrong_clock_excuses_no_early_final_status():
    assert violations([status(50, "expired")], **WRONG_CLOCK)


def test_secret_from_a_fast_clock_may_expire_only_after_its_ttl():
    assert violations([status(101, "expired")], lives_s=900, **WRONG_CLOCK) == []
    assert violations([status(98, "expired")], lives_s=900, **WRONG_CLOCK)


@pytest.mark.parametrize("late", [take(3), status(3, "waiting")])
def test_nothing_is_left_after_a_complete_erasure(late):
    assert violations([late], erasable_s=1.0, erased_s=3.1) == []
    assert "after a complete erasure" in violations([late], erasable_s=1.0, erased_s=2.0)[0]


def test_rejects_a_wrong_lifetime():
    assert "its TTL is not 90 s" in violations([], ttl_s=90)[0]
    assert "outlives the tombstone retention" in violations([], ttl_s=2000, lives_s=2000)[0]
