"""Each rule of the workload's checker, on made-up histories that just break it and just keep it."""

import random
from functools import partial

import msgspec
import pytest

from scripts.exemptions import Exemptions
from scripts.stage import checker
from scripts.stage.disruptions import RECOVERY_S, Disruption
from scripts.stage.report import print_kinds
from scripts.stage.workload.kinds import KINDS, expected_of
from tests.scripts.histories import (
    EVERYWHERE,
    GONE,
    IN_USE,
    NO_VALUE,
    NOT_APPLIED,
    NOT_FOUND,
    OK,
    REGION,
    TARGET,
    UNEXPECTED,
    UNKNOWN,
    WEAK,
    X,
    Y,
    create,
    delete,
    erase,
    final,
    history,
    of_secret,
    read,
    status,
    take,
    withdraw,
)

put = partial(create, is_put=True)
REUSE = object()


def judge(*steps, faults=None):
    """Judge a history. If it starts with REUSE, the cluster reuses deleted keys."""
    target = msgspec.structs.replace(TARGET, reuses_deleted_keys=steps[0] is REUSE)
    return checker.judge(history(*(step for step in steps if step is not REUSE)), target, faults)


def broken_rules(*steps, faults=None):
    found = judge(*steps, faults=faults).violations
    return {violation.rule for violation in found} - {checker.documents_are_readable.__name__}


Y_IN_B, GLOBAL_Z = create(OK, "y", region="b"), put(OK, "z", quorum=EVERYWHERE)
BRIEF = create(OK, "x", ttl_s=3)
OF_ANNA = create(OK, "x", subjects=("anna", "bob"), quorum=WEAK)
forget = partial(erase, subjects=("anna",), quorum=WEAK)
IN_SESSION = {"quorum": WEAK, "session": "s"}
BLOCKED = [final(take(NOT_FOUND)), final(create(IN_USE, "z"))]
SECRET = of_secret(create(OK, "x", subjects=("anna",), ttl_s=20))
OPENED, MAYBE_OPENED = of_secret(take(OK, "x")), of_secret(take(UNKNOWN))

BAD = {
    checker.responses_are_expected: [[read(UNEXPECTED)]],
    checker.content_is_intact: [
        [X, read(OK, "garbled")],
        [SECRET, of_secret(take(OK, "garbled"))],
        [X, read(OK, "x", tenant="bank")],
        [create(OK, "x", media_type="a/b"), read(OK, "x", media_type="")],
    ],
    checker.writes_survive: [
        [X, read(NOT_FOUND)],
        [SECRET, status("unknown")],
        [SECRET, [of_secret(take(GONE)), withdraw(GONE, "unknown")]],
        [X, read(NO_VALUE, region="b", quorum=EVERYWHERE)],
        [create(OK, "x", quorum=WEAK), final(read(NOT_FOUND, quorum=WEAK))],
        [create(OK, "x", **IN_SESSION), read(NOT_FOUND, region="b", **IN_SESSION)],
        [X, -60, final(read(NOT_FOUND))],
        [X, delete(NOT_APPLIED), read(GONE)],
        [X, delete(NO_VALUE), read(GONE)],
        [X, delete(OK, tenant="bank"), read(GONE)],
        [X, [take(GONE), take(GONE)]],
        [X, read(GONE), delete(OK)],
        [BRIEF, read(GONE)],
        [REUSE, X, take(OK, "x"), Y, read(GONE)],
        [REUSE, X, delete(), Y, read(GONE)],
        [BRIEF, 5, Y, read(NO_VALUE)],
        [X, forget(), final(read(GONE))],
        [OF_ANNA, forget(subjects=("carl",)), final(read(GONE))],
        [OF_ANNA, forget(NOT_APPLIED), final(read(GONE))],
        [REUSE, OF_ANNA, take(), Y, forget(), read(GONE)],
    ],
    checker.removals_last: [
        [X, delete(), read(OK, "x")],
        [X, take(OK, "x"), read(OK, "x")],
        [X, erase(), take(OK, "x")],
        [X, delete(quorum=WEAK), 500, final(read(OK, "x"))],
        [X, delete(**IN_SESSION), read(OK, "x", **IN_SESSION)],
        [X, delete(region="b"), final(read(OK, "x"))],
        [REUSE, X, delete(), Y, delete(), read(OK, "y")],
        [OF_ANNA, forget(region="b"), final(read(OK, "x"))],
        [OF_ANNA, forget(quorum=EVERYWHERE), read(OK, "x")],
        [REUSE, Y, take(OK, "y"), OF_ANNA, forget(), final(read(OK, "x"))],
    ],
    checker.values_never_return: [
        [REUSE, X, delete(UNKNOWN), Y, read(OK, "x")],
        [REUSE, X, delete(UNKNOWN), put(UNKNOWN, "y"), read(OK, "y"), read(OK, "x")],
    ],
    checker.tombstones_are_retained: [[X, delete(), read(NOT_FOUND)]],
    checker.values_expire: [[BRIEF, 4, read(OK, "x", quorum=WEAK)]],
    checker.keys_have_one_value: [
        [[X, Y]],
        [X, create(OK, "y", region="b", quorum=EVERYWHERE)],
        [[X, create(UNKNOWN, "y")], read(OK, "y")],
        [REUSE, X, take(OK, "x"), Y, put(OK, "z")],
        [REUSE, X, delete(), Y, put(OK, "z")],
        [REUSE, X, take(UNKNOWN), Y, put(OK, "z")],
        [REUSE, X, [delete(), delete()], delete(UNKNOWN), Y, put(OK, "z"), put(OK, "w")],
        [REUSE, X, Y_IN_B, GLOBAL_Z],
        [REUSE, X, Y_IN_B, take(OK, "x"), [GLOBAL_Z, put(OK, "w", region="b")]],
        [REUSE, X, Y_IN_B, take(UNKNOWN), GLOBAL_Z, put(OK, "w", quorum=EVERYWHERE)],
        [REUSE, put(UNKNOWN, "x", region=""), read(OK, "x"), GLOBAL_Z],
    ],
    checker.takes_have_one_winner: [
        [SECRET, [OPENED, OPENED]],
        [SECRET, [OPENED, withdraw(OK, "")]],
        [SECRET, withdraw(), withdraw()],
        [X, [take(OK, "x"), take(OK, "x")]],
        [X, [take(OK, "x"), take(OK)]],
        [X, [take(OK), take(OK, "x")]],
        [REUSE, X, take(), Y, [take(), take()], put(OK, "z")],
    ],
    checker.rejected_creates_have_no_effect: [
        [create(NOT_APPLIED, "x"), read(OK, "x")],
        [BRIEF, 5, create(GONE, "y"), read(OK, "y")],
    ],
    checker.creates_lose_only_to_others: [
        [create(IN_USE, "x")],
        [create(UNKNOWN, "x"), create(IN_USE, "x")],
        [create(OK, "x", tenant="bank"), create(IN_USE, "y")],
    ],
    checker.subjects_are_found: [[OF_ANNA, forget(NOT_FOUND)]],
    checker.ended_keys_are_free: [
        [BRIEF, 5, put(IN_USE, "y")],
        [put(NOT_APPLIED, "x"), put(IN_USE, "y")],
        [REUSE, X, take(OK, "x"), put(IN_USE, "y")],
        [REUSE, X, delete(), put(IN_USE, "y", quorum=WEAK)],
    ],
    checker.statuses_are_true: [
        [SECRET, OPENED, status("waiting")],
        [SECRET, withdraw(), status("waiting")],
        [SECRET, MAYBE_OPENED, status("taken"), status("waiting")],
        [SECRET, 21, status("waiting")],
        [SECRET, withdraw(), status("taken")],
        [SECRET, 20, of_secret(take(NOT_APPLIED)), status("taken")],
        [SECRET, MAYBE_OPENED, status("withdrawn")],
        [SECRET, MAYBE_OPENED, status("expired")],
        [SECRET, OPENED, 30, status("expired")],
        [SECRET, withdraw(UNKNOWN, ""), [status("withdrawn"), OPENED]],
    ],
    checker.secrets_settle: [
        [SECRET, OPENED, final(status("unknown"))],
        [SECRET, OPENED, 200, final(of_secret(read(NOT_APPLIED)))],
    ],
    checker.documents_can_be_taken: [
        [X, final(take(NOT_APPLIED))],
        [X, take(UNKNOWN), final(read(OK, "x")), final(take(GONE))],
    ],
    checker.free_keys_can_be_set: [
        [create(NOT_APPLIED, "x"), *BLOCKED],
        [final(take(NOT_FOUND)), final(create(UNKNOWN, "z"))],
    ],
}
GOOD = {
    "a race for a secret": [
        *(SECRET, status("waiting"), [OPENED, withdraw(GONE, "taken"), status("waiting")]),
        final(status("taken")),
    ],
    "a failed take that is late": [SECRET, MAYBE_OPENED, status("waiting"), status("taken")],
    "a secret that expires": [SECRET, 19, status("unknown"), 5, final(status("expired"))],
    "an erased secret": [SECRET, of_secret(forget()), status("withdrawn")],
    "a purged secret": [SECRET, OPENED, 100, final(status("unknown"))],
    "a protocol without media types": [create(OK, "x", media_type="a/b"), read(OK, "x")],
    "a read during the create": [[X, read(NOT_FOUND)]],
    "a weak read": [X, read(NOT_FOUND, quorum=WEAK)],
    "a weak write": [create(OK, "x", quorum=WEAK), read(NOT_FOUND)],
    "a read in another region": [X, read(NOT_FOUND, region="b")],
    "another session": [create(OK, "x", **IN_SESSION), read(NOT_FOUND, quorum=WEAK, session="t")],
    "a session after the purge": [X, delete(**IN_SESSION), 100, read(OK, "x", **IN_SESSION)],
    "an unknown create that is late": [create(UNKNOWN, "x"), read(NOT_FOUND), 50, read(OK, "x")],
    "an unknown delete that is late": [X, delete(UNKNOWN), read(OK, "x"), 50, read(GONE)],
    "a read during the delete": [X, [delete(), read(OK, "x")]],
    "a purged tombstone": [X, delete(), 100, read(NOT_FOUND)],
    "an expired document": [BRIEF, 1, read(GONE), read(NOT_FOUND)],
    "a slow create with a TTL": [create(UNKNOWN, "x", ttl_s=3), 50, read(OK, "x")],
    "a key set after its expiry": [BRIEF, 5, Y, read(OK, "y")],
    "a key set after its purge": [X, take(), 100, Y, take()],
    "a conflict between regions": [[X, create(OK, "y", region="b")]],
    "one take ends a conflict": [REUSE, X, Y_IN_B, take(OK, "x", quorum=EVERYWHERE), GLOBAL_Z],
    "a conflict with an unknown region": [X, put(UNKNOWN, "y", region=""), read(OK, "y")],
    "a conflict of two unknown regions": [
        *(put(UNKNOWN, "x", region=""), put(UNKNOWN, "y", region="")),
        *(read(OK, "x", quorum=WEAK), read(OK, "y")),
    ],
    "two tenants with one key": [X, create(OK, "y", tenant="bank"), read(OK, "x")],
    "a race of creates": [[X, create(IN_USE, "y")], read(OK, "x")],
    "a create of a deleted key": [delete(), create(GONE, "x")],
    "a repeated create": [create(NOT_APPLIED, "x"), X, X, read(OK, "x")],
    "a race of takes": [X, [take(OK, "x"), take(GONE), take(NOT_APPLIED)]],
    "a take that lost its response": [X, [take(UNKNOWN), take(GONE)]],
    "a slow final take": [X, final(read(OK, "x")), final(take(UNKNOWN)), 500, final(take(GONE))],
    "a POST of an expired key": [BRIEF, 5, create(GONE, "y")],
    "a put of a deleted key": [X, delete(), put(IN_USE, "y")],
    "a put that loses to an unknown one": [put(UNKNOWN, "x"), put(IN_USE, "y")],
    "a put during the take": [REUSE, X, [take(OK, "x"), put(IN_USE, "y")]],
    "a series of values": [REUSE, X, take(), Y, take(UNKNOWN), put(OK, "z"), take(OK, "z")],
    "two values in one race": [REUSE, [Y, X, take(), take()]],
    "a weak read of the previous value": [REUSE, X, delete(), Y, read(OK, "x", quorum=WEAK)],
    "a delete that misses the next value": [BRIEF, 5, Y, delete(region="b"), final(read(OK, "y"))],
    "a late attempt of a repeated put": [
        *(REUSE, put(UNKNOWN, "x"), put(OK, "x")),
        *(take(OK, "x"), take(OK, "x")),
    ],
    "a subject that was taken": [OF_ANNA, take(), forget(NOT_FOUND)],
    "a subject that is being erased": [OF_ANNA, forget(), read(OK, "x"), final(read(GONE))],
    "a value without the subject": [
        REUSE,
        OF_ANNA,
        take(),
        Y,
        forget(),
        final(read(OK, "y")),
    ],
    "a key that is set at last": [create(UNKNOWN, "x"), *BLOCKED, final(create(OK, "y"))],
}


@pytest.mark.parametrize(
    ("rule", "steps"), [(rule.__name__, steps) for rule, cases in BAD.items() for steps in cases]
)
def test_bad_history_breaks_exactly_its_rule(rule, steps):
    assert broken_rules(*steps) == {rule}


@pytest.mark.parametrize("name", GOOD)
def test_allowed_history_breaks_no_rule(name):
    assert broken_rules(*GOOD[name]) == set()


def run_on_model(rng):
    """Return correct steps for a key in two regions. They end with a live value in both."""
    steps, live = [], {"a": None, "b": None}
    for number in range(25):
        regions = rng.choice(("a", "b", "ab"))
        how = {"region": regions[0], "quorum": EVERYWHERE if regions == "ab" else REGION}
        values = [value for value in live.values() if value]
        if not any(live[region] for region in regions):
            steps.append(put(OK, str(number), **how))
            live |= dict.fromkeys(regions, str(number))
        elif rng.random() < 0.7:
            # A take erases both sides of a conflict, and returns the earlier value.
            responses = [(OK, min(values, key=int)), (OK, "")]
            # The rule judges each region on its own, so an unknown take that one region does not
            # need could excuse a second winner there.
            responses += [(UNKNOWN, "")] * (live["a"] == live["b"])
            steps.append(take(*rng.choice(responses), quorum=EVERYWHERE))
            live = dict.fromkeys(live)
    return [*steps, *[take(quorum=EVERYWHERE)] * any(live.values()), GLOBAL_Z]


@pytest.mark.parametrize("seed", range(10))
def test_one_value_rule_accepts_conflicts_between_regions_and_finds_a_second_winner(seed):
    rng, rule = random.Random(seed), checker.keys_have_one_value.__name__
    steps = run_on_model(rng)
    assert rule not in broken_rules(REUSE, *steps)
    assert rule in broken_rules(REUSE, *steps, put(OK, "second", region=rng.choice("ab")))


def test_every_rule_has_a_bad_history():
    tested_below = {checker.documents_are_readable, checker.removals_are_visible}
    assert {*BAD, *tested_below} == set(checker.RULES)


STALE, WEAK_DELETE = read(OK, "x", quorum=WEAK), delete(quorum=WEAK)
#: The removal starts at second 1, and the read lasts from second 22 to 22.9.
AFTER_DELETE, AFTER_WEAK_DELETE = [X, delete(), 20, STALE], [X, WEAK_DELETE, 20, STALE]


@pytest.mark.parametrize(
    ("steps", "faults"),
    [
        (AFTER_DELETE, []),
        (AFTER_WEAK_DELETE, []),
        ([X, take(OK, "x"), STALE], []),
        ([REUSE, X, delete(), Y, STALE], []),
        (AFTER_DELETE, [Disruption(10, 30, ("a1",))]),
        (AFTER_WEAK_DELETE, [Disruption(0, 30, ("a1",))]),
        (AFTER_DELETE, [Disruption(0, 21.9 - RECOVERY_S), Disruption(23, 30)]),
        (AFTER_DELETE, [Disruption(0, 5, ("a1", "a2", "a3"))]),
    ],
)
def test_read_at_level_one_must_see_a_removal_despite_one_faulty_node(steps, faults):
    assert broken_rules(*steps, faults=faults) == {checker.removals_are_visible.__name__}


@pytest.mark.parametrize(
    ("steps", "faults"),
    [
        (AFTER_DELETE, None),
        (AFTER_DELETE, [Disruption(22.5, 30)]),
        (AFTER_DELETE, [Disruption(0, 22.1 - RECOVERY_S)]),
        (AFTER_DELETE, [Disruption(20, 30, ("a1",)), Disruption(20, 30, ("a2",))]),
        (AFTER_WEAK_DELETE, [Disruption(0, 2)]),
        (AFTER_WEAK_DELETE, [Disruption(2, 30, ("a1",))]),
        ([X, [delete(), STALE]], []),
        ([X, delete(UNKNOWN), STALE], []),
        ([X, delete(region="b"), STALE], []),
        ([OF_ANNA, forget(), STALE], []),
    ],
)
def test_read_at_level_one_may_be_stale_where_the_manual_says_so(steps, faults):
    judgement = judge(*steps, faults=faults)
    assert broken_rules(*steps, faults=faults) == set()
    assert judgement.checked[checker.removals_are_visible.__name__] == 0


safe_read = partial(read, is_safe=True)
CUT = [Disruption(0, 30)]


@pytest.mark.parametrize(
    ("steps", "rule"),
    [
        ([X, delete(is_safe=True), safe_read(OK, "x")], checker.removals_last),
        ([X, take(OK, "x", quorum=EVERYWHERE), safe_read(OK, "x")], checker.removals_last),
        ([X, safe_read(NOT_FOUND)], checker.writes_survive),
        ([GLOBAL_Z, safe_read(NO_VALUE, region="b")], checker.writes_survive),
        ([GLOBAL_Z, put(OK, "y", quorum=EVERYWHERE, region="b")], checker.keys_have_one_value),
    ],
)
def test_no_fault_excuses_a_request_at_the_safe_level(steps, rule):
    assert rule.__name__ in broken_rules(*steps, faults=CUT)


@pytest.mark.parametrize("where", [{"region": "b"}, {"may_have_failed_over": True}])
def test_safe_read_must_see_only_the_removals_of_its_own_region(where):
    steps = X, take(OK, "x", quorum=EVERYWHERE, **where)
    assert broken_rules(*steps, safe_read(OK, "x"), faults=CUT) == set()
    assert broken_rules(*steps, read(OK, "x"), faults=CUT) == {checker.removals_last.__name__}


def test_safe_read_is_judged_like_one_at_level_one_after_a_weak_delete():
    steps = X, WEAK_DELETE, safe_read(OK, "x")
    assert broken_rules(*steps, faults=[]) == {checker.removals_are_visible.__name__}


def test_value_that_only_a_safe_read_has_returned_may_be_missed_by_a_delete():
    before = REUSE, X, delete(), put(UNKNOWN, "y")
    after = delete(), read(OK, "y")
    assert broken_rules(*before, safe_read(OK, "y"), *after) == set()
    assert broken_rules(*before, read(OK, "y"), *after) == {checker.removals_last.__name__}


@pytest.mark.parametrize("destroys_disk", [False, True])
@pytest.mark.parametrize("has_single_copy", [False, True])
def test_create_may_be_lost_only_with_the_disk_of_its_single_copy(has_single_copy, destroys_disk):
    steps = create(OK, "x", quorum=WEAK, has_single_copy=has_single_copy), final(read(NO_VALUE))
    broken = broken_rules(*steps, faults=[Disruption(0.95, 1, ("a1",), destroys_disk)])
    assert (checker.writes_survive.__name__ in broken) != (has_single_copy and destroys_disk)


def test_requests_that_name_no_level_are_judged_as_quorums_at_the_safe_level():
    target = msgspec.structs.replace(TARGET, has_safe_level=True)
    weak = {kind.name for kind in KINDS if kind.quorum_on(target) is WEAK}
    assert weak == {"client create", "bulk create", "GET by id, one", "erase a subject"}
    http_puts = [kind for kind in KINDS if kind.is_put and not kind.needs.redis]
    assert {kind.quorum_on(target) for kind in http_puts} == {EVERYWHERE}
    assert not any(kind.is_safe_on(TARGET) for kind in KINDS)


def test_rule_counts_only_the_operations_that_could_have_broken_it():
    weak = partial(read, quorum=WEAK)
    steps = [X, read(OK, "x"), weak(NOT_FOUND), delete(), read(GONE), read(UNKNOWN), weak(GONE)]
    assert judge(*steps, weak(GONE), faults=[]).checked == {
        "responses_are_expected": 8,
        "writes_survive": 1,
        "content_is_intact": 1,
        "removals_last": 1,
        "removals_are_visible": 2,
        "tombstones_are_retained": 1,
        "documents_are_readable": 1,
    }


def test_allowed_stale_read_is_reported_as_stale():
    (stale,) = judge(X, read(OK, "x"), delete(), STALE, read(GONE)).stale_reads
    assert stale.started_s == 3


def test_every_document_needs_a_definite_final_read_in_each_region():
    target = msgspec.structs.replace(TARGET, http={"a": [], "b": []})
    steps = [X, final(read(OK, "x")), final(read(NOT_APPLIED, region="b"))]
    (violation,) = checker.judge(history(*steps), target).violations
    assert violation.problem == "cannot be read in region b"
    steps.append(final(read(OK, "x", region="b")))
    assert checker.judge(history(*steps), target).violations == []


def test_kind_that_should_have_run_and_never_succeeded_is_a_violation():
    first, *others = expected_of(TARGET)
    served = [read(OK, kind=name) for name in others]
    (violation,) = checker.check_coverage(history(*served, read(UNKNOWN, kind=first)), TARGET)
    assert first in violation.problem
    assert checker.check_coverage(history(*served, read(OK, kind=first)), TARGET) == []


def test_report_names_the_kinds_that_a_target_cannot_serve(capsys):
    print_kinds([], TARGET)
    report = capsys.readouterr().out
    assert "NOT RUN (no Redis port): Redis SET; " in report
    assert "NOT RUN (needs the tokens of 2 tenants): from another tenant" in report


@pytest.mark.parametrize(
    ("steps", "erased"),
    [
        ([X, erase()], {"x"}),
        ([SECRET], {"x"}),
        ([[X, take(OK, "x")]], {"x"}),
        ([X, take(), 100, Y], {"x"}),
        ([OF_ANNA, forget()], {"x"}),
        ([X, forget()], set()),
        ([X, delete()], set()),
        ([X, erase(UNKNOWN)], set()),
        ([X, erase(tenant="bank")], set()),
    ],
)
def test_only_acknowledged_erasures_and_takes_must_leave_the_files(steps, erased):
    assert checker.erased_marks(history(*steps), TARGET) == erased


def test_erased_content_in_a_node_is_a_violation_unless_it_is_quarantined():
    exempt = Exemptions()
    assert checker.check_erasure({"x"}, "a1", {"y"}, {"y"}, exempt) == []
    assert checker.check_erasure({"x"}, "a1", {"x", "y"}, {"x"}, exempt) == []
    assert exempt.counts == {"quarantined": 1}
    (violation,) = checker.check_erasure({"x"}, "a1", {"x", "y"}, {"y"}, exempt)
    assert str(violation) == "a1 still holds 1 erased documents, such as x"


def test_search_that_finds_no_live_content_is_a_violation():
    reads = history(read(OK, "x"), read(GONE))
    assert checker.check_search(reads, {"x"}) == []
    assert len(checker.check_search(reads, {"y"})) == 1
