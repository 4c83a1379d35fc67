"""Decides what a call does after a failed attempt, by the rules of ``docservice.client.retrying``.

``nextStep`` in the JavaScript client is the same function. ``tests/clients/test_next_step.py`` runs
one table of cases against both.
"""

from typing import Final, Literal

import msgspec

from docservice.client.errors import NoAnswer, Outcome, ProblemError, SteleError

Step = Literal[
    "give-up",
    # Give up with the error ``home-unavailable`` of this attempt or an earlier one.
    "report-home",
    # Send the request to the next server, at the cost of one retry.
    "retry",
    # Send it to the next server for free.
    "fail-over",
    # Send it to the spare server for free.
    "use-spare",
    # Send it to the spare server, at the cost of one retry from the reserve.
    "try-spare",
    # Send nothing, and decide again in a moment.
    "await-trial",
]
#: What is left of the retry budget. "off" means that the settings allow no retries at all.
#: "exempt" is for a take that may have erased its secret, and retries even without a budget.
BudgetState = Literal["available", "reserve", "empty", "off", "exempt"]
#: A spare server is "working" if it has handled a request since the failed attempt was sent, and
#: "on-trial" while another call finds out whether it works.
SpareState = Literal["working", "on-trial", "unknown", "none"]

_NO_RESPONSE: Final = "no-response"
_NOT_STELE: Final = "not-stele"
_OVERLOAD_CODES: Final = frozenset(
    {
        *("overloaded", "too-many-requests", "quota-exceeded", "too-many-tokens"),
        *("too-many-connections", "short-of-memory"),
    }
)


class Attempt(msgspec.Struct, frozen=True, kw_only=True):
    """How an attempt has failed."""

    code: str
    outcome: Outcome
    retryable: bool
    out_of_service: bool
    #: Whether the request may be sent again although this attempt may have taken effect.
    may_resend: bool
    #: Whether the server fails some requests and handles others, as it does under overload.
    is_server_strained: bool


class Choices(msgspec.Struct, frozen=True, kw_only=True):
    """Where a call could send its next attempt, and what it may spend."""

    #: False once every server has presented an invalid certificate, or is not Stele.
    has_trusted_server: bool
    is_home_down: bool
    #: Whether an error with ``same_region`` keeps the call on one server.
    is_pinned: bool
    #: Whether the call has yet to try the best-ranked server.
    is_next_new: bool
    #: Whether that server has no Retry-After in effect.
    is_next_ready: bool
    spare: SpareState
    budget: BudgetState


def describe_attempt(failure: SteleError, *, may_resend: bool, is_server_strained: bool) -> Attempt:
    """Describe a failed attempt in the terms that both clients share."""
    problem = failure.problem if isinstance(failure, ProblemError) else None
    own_code = _NO_RESPONSE if isinstance(failure, NoAnswer) else _NOT_STELE
    return Attempt(
        code=own_code if problem is None else problem.code,
        outcome=failure.outcome,
        retryable=failure.retryable,
        out_of_service=problem is not None and problem.out_of_service,
        may_resend=may_resend,
        is_server_strained=is_server_strained,
    )


def next_step(attempt: Attempt, choices: Choices) -> Step:  # noqa: PLR0911 (one for each rule)
    """Return what a call does after a failed attempt, unless its deadline comes first."""
    is_unapplied = attempt.outcome == "not_applied"
    is_foreign = attempt.code == _NOT_STELE
    is_transient = attempt.retryable or attempt.outcome == "unknown" or is_foreign
    # A proxy may get its route back in time to save a secret.
    has_hope = choices.has_trusted_server or (is_foreign and choices.budget == "exempt")
    if not (is_transient and (is_unapplied or attempt.may_resend) and has_hope):
        return "give-up"
    if choices.budget == "off":
        return "give-up"
    if choices.is_home_down:
        return "fail-over" if choices.is_next_new and choices.is_next_ready else "report-home"
    is_absent = attempt.code == _NO_RESPONSE or attempt.out_of_service or is_foreign
    if is_unapplied and is_absent and choices.is_next_new:
        return "fail-over"
    if choices.budget in ("available", "exempt"):
        return "retry"
    if attempt.code in _OVERLOAD_CODES or attempt.is_server_strained or choices.is_pinned:
        return "give-up"
    if choices.spare == "working":
        return "use-spare"
    if choices.spare == "on-trial":
        return "await-trial"
    return "try-spare" if choices.spare == "unknown" and choices.budget == "reserve" else "give-up"
