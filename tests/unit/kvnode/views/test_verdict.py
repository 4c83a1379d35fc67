"""The verdict on an erasure claims only what the nodes' responses prove."""

from copy import deepcopy
from itertools import pairwise
from typing import get_args
from uuid import UUID

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster.backup.writer.forgetting import BackupErasure
from kvnode.topology.ids import format_document_id, id_from_idempotency_key
from kvnode.views.erasure import ErasedDocument, ErasureStatus, NodeErasureReceipt, UnwipedNode
from kvnode.views.erasure_targets import DocumentTarget, SubjectTarget, TenantTarget
from kvnode.views.observations import Attempt, DocumentLog, DocumentResponse, Observations, OrderLog
from kvnode.views.verdict import (
    Obstacle,
    combine_node_reports,
    documents_for_backups,
    judge,
    judge_document,
    judge_order,
)

PLAIN_ID = str(UUID(int=1))
KEY_ID = format_document_id(id_from_idempotency_key(bytes(16), "", "key"))
START_MS, AT_MS, TOLERANCE_MS = 1_000_000, 2_000_000, 5000
#: From the worst to the best.
STATES = ("failed", "interrupted", "unreachable", "running", "partial", "confirmed")
RESULTS = (None, "not_found", "already_erased", "erased")
FORMER = UnwipedNode("a9", "a", "it was replaced")
ANN, SHOP = SubjectTarget(subject="ann", tenant=""), TenantTarget(tenant="shop")
PLAIN, KEY = DocumentTarget(id=PLAIN_ID, tenant=""), DocumentTarget(id=KEY_ID, tenant="")
seeded = settings(max_examples=40, derandomize=True, database=None, deadline=None)


def node(state="confirmed", name="a1", **fields):
    fields.setdefault("is_dropped", state not in ("unreachable", "interrupted"))
    return NodeErasureReceipt(name, "a", state, **fields)


def status(*nodes, **fields):
    """Return the status of an order that has erased something. A string is a node's state."""
    reports = [
        node(item, f"a{number}") if isinstance(item, str) else item
        for number, item in enumerate(nodes or ["confirmed"], 1)
    ]
    return replace(ErasureStatus("", "order", reports, [], None, "erased"), **fields)


def response(result="erased", at_ms=AT_MS, **fields):
    return DocumentResponse(ErasedDocument("", "", result, **fields), at_ms, TOLERANCE_MS)


def of_order(target, *attempts, **fields):
    """Return the observations of one order. An attempt may be a list of statuses."""
    log = OrderLog(target, [Attempt(item) if isinstance(item, list) else item for item in attempts])
    return Observations(started_at_ms=START_MS, orders=[log], **fields)


def of_document(target, *responses, preview=None, polls=None, **fields):
    return Observations(
        started_at_ms=START_MS,
        documents=[DocumentLog(target, preview, [*responses])],
        set_attempts=[Attempt([status()] if polls is None else polls)],
        **fields,
    )


def target_of(run):
    [target] = judge(run).targets
    return target


def jobs_of(run):
    """Return the attempts of each job that the verdict requires."""
    jobs = [run.set_attempts] * bool(run.documents) + [log.attempts for log in run.orders]
    is_skipped = any(judge_document(run, log).is_skipped for log in run.documents)
    return jobs + [run.rewrite_attempts] * is_skipped


# Properties ---------------------------------------------------------------------------------------


def random_run(chance):
    """Return any observations. In about half of the runs, little or nothing goes wrong."""
    trouble = chance.choice([0, 0, 0.05, 0.3])

    def usually(value, *others):
        return chance.choice(others) if chance.random() < trouble else value

    def random_status():
        nodes = [
            node(
                usually("confirmed", *STATES),
                name,
                removed_from=[kind for kind in ("record", "hint", "vote") if chance.random() < 0.1],
                rewritten_bytes=chance.randrange(100),
            )
            for name in ("a1", "a2")
        ]
        return status(
            *nodes,
            result=usually("erased", *RESULTS),
            unwiped_nodes=usually([], [FORMER]),
            created_until_ms=usually(AT_MS, None),
            unattributed_count=usually(0, 1),
            remaining=usually(0, 2, None),
            spared_count=usually(0, 2, None),
        )

    def some(build, count_max):
        return [build() for _ in range(usually(chance.randint(1, count_max), 0))]

    def attempts():
        return some(lambda: Attempt(some(random_status, 3)), 2)

    def random_response():
        result = usually("erased", *RESULTS)
        error, is_skipped = "" if result else "no quorum", chance.random() < 0.2
        return response(result, error=error, remaining=usually(0, 1, None), is_skipped=is_skipped)

    documents, orders = chance.choice([(1, 0), (2, 0), (0, 1), (0, 2), (1, 2)])
    return Observations(
        started_at_ms=START_MS,
        dry_run=usually(False, True),
        documents=[
            DocumentLog(target, None, some(random_response, 2))
            for target in chance.sample([PLAIN, KEY], documents)
        ],
        set_attempts=attempts(),
        orders=[OrderLog(target, attempts()) for target in chance.sample([ANN, SHOP], orders)],
        rewrite_attempts=attempts(),
        error=usually("", "it was interrupted"),
        backups=some(lambda: BackupErasure("backup", usually([], ["an old version"])), 2),
    )


runs = st.randoms(use_true_random=True).map(random_run)


def worsened(run):
    """Yield copies of a run in which one observation is worse, each with the obstacle that is."""

    def changed(job_number, change):
        copy = deepcopy(run)
        change(jobs_of(copy)[job_number])
        return copy

    def set_state(state):
        def change(attempts):
            for item in (item for attempt in attempts for item in attempt.statuses):
                item.nodes[1].state = state

        return change

    def add_former_disk(attempts):
        attempts.append(Attempt([status(unwiped_nodes=[FORMER])]))

    for number, attempts in enumerate(jobs_of(run)):
        yield changed(number, list.clear), "unreported"
        yield changed(number, lambda attempts: attempts.append(Attempt())), "unreported"
        yield changed(number, add_former_disk), "unwiped"
        for state in STATES[:-1] if attempts and attempts[-1].statuses else ():
            yield changed(number, set_state(state)), "unconfirmed"
    for number, log in enumerate(run.documents):
        for responses, obstacle in [
            ([], "no_result"),
            ([response("not_found")], "missing"),
            ([*log.responses, response(None, error="no quorum")], "failed"),
        ]:
            documents = [*run.documents]
            documents[number] = replace(log, responses=responses)
            yield replace(run, documents=documents), obstacle
    for target, result, obstacle in [(ANN, None, "no_result"), (ANN, "not_found", "missing")]:
        extra = of_order(target, [status(result=result)]).orders
        yield replace(run, orders=run.orders + extra), obstacle
    extra = of_order(SHOP, [status(unattributed_count=1)]).orders
    yield replace(run, orders=run.orders + extra), "unattributed"
    yield replace(run, error="it was interrupted"), "stopped"
    yield replace(run, backup_error="it was interrupted"), "stopped"
    yield replace(run, backups=[*run.backups, BackupErasure("other", ["a version"])]), "backup"
    yield replace(run, is_followed=True), "unsaved"


@settings(seeded, max_examples=15)
@given(runs)
def test_missing_or_worse_observation_never_leaves_an_erasure_complete(run):
    for worse, obstacle in worsened(run):
        verdict = judge(worse)
        assert obstacle in verdict.obstacles
        assert not verdict.is_complete


def test_every_obstacle_is_tested():
    run = of_document(KEY, response(), polls=[status("confirmed", "confirmed")])
    assert judge(run).is_complete
    assert {obstacle for _, obstacle in worsened(run)} == {*get_args(Obstacle)}


@settings(seeded, max_examples=100)
@given(runs)
def test_complete_erasure_has_a_confirmation_of_each_job_from_each_node(run):
    if not judge(run).is_complete:
        return
    assert not any([run.dry_run, run.error, *(backup.pending for backup in run.backups)])
    for attempts in jobs_of(run):
        statuses = attempts[-1].statuses
        reports = [report for item in statuses for report in item.nodes]
        assert {report.node for report in reports if report.state == "confirmed"} == {"a1", "a2"}
        assert not statuses[-1].unwiped_nodes


@seeded
@given(runs)
def test_every_target_has_a_cutoff_and_the_observations_stay_unchanged(run):
    before = deepcopy(run)
    assert all(target.created_until_ms for target in judge(run).targets)
    assert run == before


@settings(seeded, max_examples=100)
@given(runs)
def test_line_of_a_node_has_its_work_in_every_status(run):
    statuses = [item for job in jobs_of(run) for attempt in job for item in attempt.statuses]
    for line in judge(run).nodes:
        own = [report for item in statuses for report in item.nodes if report.node == line.node]
        assert sorted(line.removed_from) == sorted({k for item in own for k in item.removed_from})
        assert line.rewritten_bytes == max(report.rewritten_bytes for report in own)


@seeded
@given(runs)
def test_order_of_the_targets_does_not_matter(run):
    first = judge(run)
    second = judge(replace(run, documents=run.documents[::-1], orders=run.orders[::-1]))
    assert (first.obstacles, first.remaining) == (second.obstacles, second.remaining)
    assert [line.state for line in first.nodes] == [line.state for line in second.nodes]


@seeded
@given(st.randoms(use_true_random=True), st.sampled_from([ANN, SHOP]))
def test_polls_that_an_attempt_omits_do_not_affect_the_verdict(chance, target):
    polls, attempt = [status("running", "running")], Attempt()
    for _ in range(12):
        polls.append(poll := deepcopy(polls[-1]))
        report = chance.choice(poll.nodes)
        report.progress = chance.random()
        report.rewritten_bytes += chance.randint(-1, 5)
        poll.document_count += chance.randint(-1, 5)
        poll.unattributed_count += chance.randint(-1, 5)
        if chance.random() < 0.2:
            report.state, report.is_dropped = chance.choice(STATES), chance.random() < 0.8
    for count, poll in enumerate(polls, 1):
        attempt.add(poll)
        assert judge(of_order(target, attempt)) == judge(of_order(target, polls[:count]))


def test_long_erasure_keeps_few_polls():
    attempt = Attempt()
    for count in range(100):
        report = node("running", progress=count / 100, rewritten_bytes=count)
        attempt.add(status(report, document_count=count, unattributed_count=count))
    assert len(attempt.statuses) == 2


# Documents ----------------------------------------------------------------------------------------


def test_no_target_is_no_erasure():
    assert judge(Observations(started_at_ms=START_MS)).obstacles == {"no_result"}


@pytest.mark.parametrize("first", RESULTS[1:])
@pytest.mark.parametrize("second", RESULTS)
def test_repeated_request_cannot_lower_a_result(first, second):
    expected = max(first, second, key=RESULTS.index)
    assert target_of(of_document(PLAIN, response(first), response(second))).result == expected


@pytest.mark.parametrize(
    ("before", "found", "earlier_receipt", "result"),
    [
        ("erased", "already_erased", None, "erased"),
        ("erased", "not_found", None, "not_found"),
        ("already_erased", "already_erased", None, "already_erased"),
        (None, "already_erased", "not_found", "not_found"),
        (None, "erased", "not_found", "erased"),
        (None, "already_erased", "erased", "already_erased"),
    ],
)
def test_result_of_a_key_depends_on_what_was_known_before(before, found, earlier_receipt, result):
    target, preview = replace(KEY, previous_result=earlier_receipt), before and response(before)
    assert target_of(of_document(target, response(found), preview=preview)).result == result


def test_document_keeps_its_first_generation_and_all_copies_and_takes_the_rest_from_the_last():
    first = response(generation=3, recovered_copies=["x", "y"], unchecked_nodes={"a2": "down"})
    details = {"unchecked_nodes": {"a3": "down"}, "other_tenants": ["shop"], "remaining": 1}
    last = response(at_ms=AT_MS + 1, generation=4, recovered_copies=["y", "z"], **details)
    assert target_of(of_document(KEY, first, last)) == replace(
        KEY,
        result="erased",
        generation=3,
        recovered_copies=["x", "y", "z"],
        created_until_ms=AT_MS,
        **details,
    )


def test_preview_fixes_the_generation_or_else_the_cutoff():
    later = response(at_ms=AT_MS + 9, generation=4)
    known = target_of(of_document(KEY, later, preview=response(generation=3)))
    assert (known.generation, known.created_until_ms) == (3, AT_MS + 9)
    assert target_of(of_document(KEY, later, preview=response())).created_until_ms == AT_MS
    failed = target_of(of_document(KEY, preview=response(None, error="no"), may_be_ahead=True))
    assert (failed.error, failed.is_cutoff_provisional) == ("no", True)


@pytest.mark.parametrize(
    ("target", "responses", "is_replay", "cutoff_ms"),
    [
        (KEY, [response("not_found")], False, AT_MS - 2 * TOLERANCE_MS),
        (
            KEY,
            [response("not_found")._replace(clock_lead_ms=7)],
            False,
            AT_MS - 7 - 2 * TOLERANCE_MS,
        ),
        (KEY, [response()._replace(clock_lead_ms=7)], False, AT_MS),
        (KEY, [response("not_found")], True, AT_MS),
        (PLAIN, [response("not_found")], False, AT_MS),
        (
            KEY,
            [response("not_found", unchecked_nodes={"a2": "down"}), response("not_found")],
            False,
            AT_MS,
        ),
        (KEY, [response(None, error="no")], False, START_MS),
    ],
)
def test_only_a_key_that_stays_free_gets_an_earlier_cutoff(target, responses, is_replay, cutoff_ms):
    run = of_document(target, *responses, is_replay=is_replay)
    assert target_of(run).created_until_ms == cutoff_ms


@pytest.mark.parametrize(
    ("before", "responses", "generation"),
    [("not_found", [], None), ("not_found", [response("not_found")], 0), ("erased", [], 0)],
)
def test_run_that_fails_names_no_generation_for_a_missing_key(before, responses, generation):
    run = of_document(KEY, *responses, preview=response(before, generation=0))
    assert target_of(run).generation == generation


@pytest.mark.parametrize(
    ("fields", "remaining"),
    [
        ({}, 1),
        ({"polls": [status("partial")]}, 1),
        ({"polls": [status("confirmed", "running")]}, None),
        ({"error": "it was interrupted"}, None),
        ({"backup_error": "it was interrupted"}, 1),
    ],
)
def test_remaining_documents_are_known_only_once_the_nodes_have_finished(fields, remaining):
    verdict = judge(of_document(KEY, response(remaining=1), **fields))
    assert verdict.remaining == remaining
    assert verdict.error == fields.get("error", fields.get("backup_error", ""))


def test_skipped_key_needs_the_rewrite_of_an_order():
    run = of_document(KEY, response(is_skipped=True), response())
    assert judge(run).obstacles == {"unreported"}
    run.rewrite_attempts = [Attempt([status("confirmed"), status("unreachable")])]
    assert judge(run).obstacles == {"unconfirmed"}
    run.rewrite_attempts = [Attempt([status()])]
    assert judge(run).is_complete


@pytest.mark.parametrize(
    ("run", "at_ms"),
    [
        (of_document(PLAIN, response(at_ms=7), response(at_ms=5)), 5),
        (of_document(PLAIN, response("not_found")), None),
        (of_document(PLAIN, response(None, error="no")), None),
        (of_document(PLAIN, response(), dry_run=True), None),
        (of_order(ANN, [status(erased_at_ms=7), status(erased_at_ms=5)], [status()]), 7),
        (of_order(ANN, [status(erased_at_ms=7)], dry_run=True), None),
    ],
)
def test_time_of_an_erasure_is_that_of_the_earliest_request_that_stored_it(run, at_ms):
    assert judge(run).erased_at_ms == at_ms


# Subjects and tenants -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("saved_ms", "is_provisional", "applied_ms", "expected"),
    [
        (None, False, 5, (5, False)),
        (None, False, None, (START_MS, False)),
        (9, False, 5, (9, False)),
        (9, True, 5, (5, False)),
        (3, True, 5, (3, False)),
        (9, True, None, (9, True)),
    ],
)
def test_cutoff_changes_only_if_it_was_provisional(saved_ms, is_provisional, applied_ms, expected):
    target = replace(ANN, created_until_ms=saved_ms, is_cutoff_provisional=is_provisional)
    polls = [status(created_until_ms=applied_ms), status(created_until_ms=1)]
    judged = target_of(of_order(target, polls))
    assert (judged.created_until_ms, judged.is_cutoff_provisional) == expected


@pytest.mark.parametrize(
    ("found", "report", "result"),
    [
        ("erased", node("running", is_dropped=False), "erased"),
        ("not_found", node("running", is_dropped=False), None),
        ("not_found", node("running"), "not_found"),
        ("not_found", node("unreachable"), "not_found"),
    ],
)
def test_nothing_is_reported_as_missing_while_a_node_scans(found, report, result):
    poll = status(report, "confirmed", result=found)
    assert target_of(of_order(SHOP, [poll])).result == result


def test_counts_outlast_a_node_that_goes_down():
    polls = [status(), status(document_count=7, unattributed_count=2, ids=["x"]), status()]
    subject, tenant = target_of(of_order(ANN, polls)), target_of(of_order(SHOP, polls))
    assert (subject.document_count, subject.ids) == (7, ["x"])
    assert (tenant.document_count, tenant.unattributed_count) == (7, 2)


def test_unattributed_documents_must_be_accepted_for_every_tenant():
    accepted, backup = replace(SHOP, unattributed_ok=True), BackupErasure("backup", [])
    run = of_order(accepted, [status(unattributed_count=2)])
    run.backups = [replace(backup, unattributed_records=3)]
    assert (judge(run).is_complete, judge(run).unattributed_count) == (True, 3)
    run.orders += of_order(SHOP, [status()]).orders
    assert judge(run).obstacles == {"unattributed"}
    assert judge(of_order(ANN, [status()])).unattributed_count == 0


PENDING = status(is_remaining_pending=True)
SPARED_NOTHING = status(spared_count=0)


@pytest.mark.parametrize(
    ("target", "attempts", "expected"),
    [
        (ANN, [], (None, False)),
        (ANN, [[status(remaining=2)]], (2, False)),
        (ANN, [[status("running", remaining=0)]], (None, False)),
        (ANN, [[PENDING, status("confirmed", "running")]], (None, True)),
        (ANN, [[PENDING, status("unreachable", "running")]], (None, False)),
        (SHOP, [[status(spared_count=2)]], (2, False)),
        (SHOP, [[SPARED_NOTHING]], (None, True)),
        (SHOP, [[SPARED_NOTHING], [SPARED_NOTHING]], (None, True)),
        (SHOP, [[SPARED_NOTHING], Attempt([SPARED_NOTHING], is_second_scan=True)], (0, False)),
        (
            SHOP,
            [Attempt([status("interrupted")], is_second_scan=True), [SPARED_NOTHING]],
            (0, False),
        ),
    ],
)
def test_final_search(target, attempts, expected):
    run = of_order(target, *attempts)
    outcome = judge_order(run, run.orders[0])
    assert (outcome.target.remaining, outcome.is_searching) == expected


def test_application_gets_the_final_search_before_the_rewrite():
    run = of_order(ANN, [status("running", remaining=0)], is_for_application=True)
    assert (judge(run).remaining, judge(run).is_complete) == (0, False)


def test_remaining_is_the_sum_for_all_targets_and_unknown_if_one_is():
    def total(*counts):
        logs = [OrderLog(ANN, [Attempt([status(remaining=count)])]) for count in counts]
        return judge(Observations(started_at_ms=START_MS, orders=logs)).remaining

    assert (total(1, 0, 2), total(0, 0), total(1, None)) == (3, 0, None)


def test_latest_backup_is_from_the_last_status_of_any_job():
    run = of_order(ANN, [status(last_backup_at="9"), status(last_backup_at="2")])
    run.orders += of_order(SHOP, [status(last_backup_at="1", unwiped_nodes=[FORMER])]).orders
    run.orders += of_order(ANN, [status()]).orders
    assert (judge(run).last_backup_at, judge(run).unwiped_nodes) == ("2", [FORMER])


def test_each_former_disk_of_a_node_is_listed_once():
    disks = [FORMER, replace(FORMER, reason="its region is declared gone")]
    run = of_order(ANN, [status(unwiped_nodes=disks)])
    run.orders *= 2
    assert judge(run).unwiped_nodes == disks


# Nodes --------------------------------------------------------------------------------------------

VOTED = node("running", "a2", removed_from=["vote"])
ALL_HAVE_IT, FIRST_CONFIRMS = status("running", "running"), status("confirmed", "running")
FIRST_IS_DOWN = status("unreachable", "confirmed")


@pytest.mark.parametrize(
    ("attempts", "is_complete"),
    [
        ([[ALL_HAVE_IT, FIRST_CONFIRMS, FIRST_IS_DOWN]], True),
        ([[ALL_HAVE_IT, status("unreachable", "running"), FIRST_CONFIRMS, FIRST_IS_DOWN]], True),
        ([[ALL_HAVE_IT, FIRST_CONFIRMS, status("confirmed", VOTED), FIRST_IS_DOWN]], False),
        ([[status("running", "unreachable"), FIRST_CONFIRMS, FIRST_IS_DOWN]], False),
        ([[FIRST_CONFIRMS, FIRST_IS_DOWN]], False),
        ([[ALL_HAVE_IT, FIRST_CONFIRMS], [FIRST_IS_DOWN]], False),
        ([[ALL_HAVE_IT, FIRST_CONFIRMS], Attempt([FIRST_IS_DOWN], is_second_scan=True)], True),
    ],
)
def test_confirmation_of_an_order_outlasts_its_node_only_if_no_vote_followed(attempts, is_complete):
    assert judge(of_order(ANN, *attempts)).is_complete == is_complete


def test_confirmation_of_a_set_or_a_dry_run_always_outlasts_its_node():
    polls = [status("confirmed", VOTED), FIRST_IS_DOWN]
    assert judge(of_document(PLAIN, response(), polls=polls)).is_complete
    assert judge(of_order(SHOP, polls, dry_run=True)).is_successful


def test_first_confirmation_is_the_one_that_counts():
    polls = [status(node(completed_at=time)) for time in "12"]
    assert judge(of_document(PLAIN, response(), polls=polls)).nodes[0].completed_at == "1"


def test_search_without_an_order_confirms_nothing():
    search = status(erasure=None, result="not_found")
    run = of_order(replace(ANN, missing_ok=True), [search])
    assert (judge(run).nodes, judge(run).obstacles) == ([], {"unreported"})
    assert judge(replace(run, dry_run=True)).nodes == search.nodes


@pytest.mark.parametrize(
    ("poll", "is_successful"),
    [
        (status("confirmed", "partial", unwiped_nodes=[FORMER], unattributed_count=1), True),
        (status("confirmed", "unreachable"), False),
        (status(result="not_found"), False),
    ],
)
def test_dry_run_is_never_complete_and_succeeds_if_it_has_searched_all(poll, is_successful):
    verdict = judge(of_order(SHOP, [poll], dry_run=True))
    assert (verdict.is_complete, verdict.is_successful) == (False, is_successful)
    assert judge(of_order(SHOP, [poll])).is_successful is False
    assert judge(of_order(SHOP, [status()])).is_successful
    assert not judge(of_order(SHOP, [status()], dry_run=True)).is_complete


@pytest.mark.parametrize(
    ("worse", "better"),
    [
        *((node(a, is_dropped=True), node(b, is_dropped=True)) for a, b in pairwise(STATES)),
        (node("running", is_dropped=False, progress=0.9), node("running", progress=0.1)),
        (node("running", progress=0.1), node("running", progress=0.9)),
        (node(completed_at="2"), node(completed_at="1")),
        (node(completed_at="1"), node(completed_at=None)),
    ],
)
def test_line_of_a_node_has_its_least_advanced_report(worse, better):
    assert combine_node_reports([worse, better]) == combine_node_reports([better, worse]) == [worse]


def test_line_of_a_node_has_the_problems_of_all_its_jobs():
    partial = node("partial", old_database_directories=["old"])
    [line] = combine_node_reports([node("failed"), node("running", is_dropped=False), partial])
    assert (line.state, line.is_dropped) == ("failed", False)
    assert line.old_database_directories == ["old"]


def test_failed_request_does_not_make_a_document_certainly_missing():
    """The command would then report that no node has it, and would not send it again."""
    name = str(UUID(int=1))
    unchecked = ErasedDocument(name, "", "not_found", unchecked_nodes={"a2": "unreachable"})
    failed = ErasedDocument(name, "", None, error="the region serves no clients")
    responses = [DocumentResponse(found, START_MS, 5000) for found in (unchecked, failed)]
    log = DocumentLog(DocumentTarget(tenant="", id=name), responses=responses)
    target = judge_document(Observations(started_at_ms=START_MS), log).target
    assert (target.unchecked_nodes, target.is_left_alone) == ({"a2": "unreachable"}, False)


def test_backups_are_cleaned_of_a_missing_key_from_the_time_of_a_jump():
    run = of_document(KEY, response("not_found")._replace(clock_lead_ms=7))
    [document] = documents_for_backups(run)
    assert document.created_until_ms == AT_MS - 2 * TOLERANCE_MS
    assert target_of(run).created_until_ms == document.created_until_ms - 7


@given(st.lists(st.sampled_from([True, False, None]), min_size=1, max_size=3))
def test_erasure_is_backed_up_only_if_each_of_its_subjects_is(states):
    orders = [
        OrderLog(replace(ANN, subject=f"{number}"), [Attempt([status(backed_up=state)])])
        for number, state in enumerate(states)
    ]
    verdict = judge(Observations(started_at_ms=START_MS, orders=orders))
    assert [subject.backed_up for subject in verdict.subjects] == states
    assert verdict.backed_up is (None if {*states} == {None} else all(states))
