"""The receipt of ``stele erase`` keeps what the nodes reported, and claims nothing more."""

import json
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster.admin.cluster import ClusterUnreachable
from cluster.erasure.driver import Erasure
from cluster.errors import CommandError, UsageError
from kvnode.views.erasure import NodeErasureReceipt, UnwipedNode
from kvnode.views.erasure_targets import DocumentTarget
from tests.support.erasure_api import IDS, NOW_MS

CONFIRMED = NodeErasureReceipt("a1", "a", "confirmed")


def change_documents(fake, *changes):
    """Change the documents in the next responses, one response for each dictionary."""
    respond, remaining = fake.erase_documents, iter(changes)

    def changed(request):
        response, change = respond(request), next(remaining, {})
        return replace(response, documents=[replace(item, **change) for item in response.documents])

    fake.erase_documents = changed


def change_status(fake, change):
    """Change each status by the fields that ``change(state of a2)`` returns."""
    status = fake.status
    fake.status = lambda erasure, state: replace(status(erasure, state), **change(state))


def test_recovered_copies_of_all_attempts_are_listed_once(fake):
    fake.states = ["interrupted", "confirmed"]
    change_documents(fake, {"recovered_copies": IDS[1:3]}, {"recovered_copies": IDS[2:4]})
    assert fake.receipt(IDS[0])["documents"][0]["recovered_copies"] == IDS[1:4]


def test_only_a_stored_erasure_has_a_time_of_erasure(fake):
    change_documents(fake, {"result": None, "error": "no quorum"})
    receipt = fake.receipt(IDS[0])
    assert (receipt["complete"], receipt["erased_at_ms"]) == (False, None)
    assert fake.receipt(IDS[0])["erased_at_ms"] == NOW_MS


def test_key_is_not_erased_if_reading_its_generation_failed(fake):
    change_documents(fake, {"result": None, "generation": None, "error": "no quorum"})
    assert fake.receipt("--key", "k")["documents"][0]["error"] == "no quorum"
    assert fake.pages == []


def test_dry_run_of_a_subject_fails_if_a_node_was_not_searched(fake):
    fake.order_erasure = lambda _: fake.status(None, "unreachable")
    assert fake.run("--subject", "ann", "--dry-run").exit_code == 1


@pytest.mark.parametrize(
    ("found", "state", "result"),
    [
        ("erased", "running", "erased"),
        ("not_found", "running", None),
        ("not_found", "confirmed", "not_found"),
    ],
)
def test_subject_is_missing_only_once_the_search_has_finished(fake, found, state, result):
    fake.states = [state]
    change_status(fake, lambda _: {"result": found})
    assert fake.receipt("--subject", "ann", "--timeout-s", 1)["subjects"][0]["result"] == result


def test_node_that_dies_late_in_a_long_erasure_is_given_time_to_restart(fake):
    fake.states = [*["running"] * 100, *["unreachable"] * 30, "confirmed"]
    assert fake.receipt(IDS[0])["complete"]


def test_receipt_names_the_error_that_stopped_the_command(fake):
    fake.states = [CommandError("the token has expired.")]
    assert fake.receipt(IDS[0])["error"] == "the token has expired"


def test_command_stops_if_a_repeated_order_leaves_nothing_to_poll(fake):
    fake.states = ["interrupted"]
    change_status(fake, lambda _: {"erasure": None} if len(fake.orders) > 1 else {})
    assert not fake.receipt("--subject", "ann")["complete"]
    assert len(fake.orders) == 2


def test_progress_is_that_of_the_slowest_node_in_the_earliest_step(fake):
    def running(*steps):
        return [
            NodeErasureReceipt(f"a{number}", "a", "running", is_dropped=is_dropped, progress=done)
            for number, (is_dropped, done) in enumerate(steps)
        ]

    fake.states = [
        running((True, 0.1), (False, 0.5), (False, 0.7)),
        running((True, 0.4), (True, 0.2)),
        [CONFIRMED],
    ]
    change_status(fake, lambda nodes: {"nodes": nodes})
    erasure, reports = Erasure(None), []
    erasure.add_targets([DocumentTarget(id=IDS[0], tenant="")])
    erasure.run(60, lambda *report: reports.append(report))
    assert reports == [("sending", 0), ("searching", 0.5), ("erasing from disk", 0.2)]


@pytest.mark.parametrize(
    "flaw", [{"created_until_ms": None}, {"id": "oops"}, "{", '{"id":1,"id":2}'], ids=str
)
def test_one_flaw_among_valid_targets_stops_the_whole_replay(fake, flaw):
    receipt = fake.receipt(*IDS[:2])
    valid = json.dumps(receipt)
    if isinstance(flaw, dict):
        receipt["documents"][1] |= flaw
        flaw = json.dumps(receipt)
    assert isinstance(fake.run("--receipt", "-", stdin=f"[{valid},\n{flaw}]").exception, UsageError)
    assert len(fake.pages) == 1


def test_command_does_not_wait_until_its_timeout_for_a_node_that_stays_down(fake):
    fake.states = ["unreachable"]
    assert not fake.receipt(IDS[0], "--timeout-s", 60)["complete"]
    assert fake.now_s < 15


@pytest.mark.parametrize("targets", [[IDS[0]], IDS[:2], ["--subject", "ann"]], ids=" ".join)
@pytest.mark.parametrize("state", ["confirmed", "partial", "unreachable"])
def test_first_line_of_an_incomplete_receipt_says_so(fake, targets, state):
    fake.states = [state]
    first_line = fake.run(*targets).stdout.splitlines()[0]
    assert ("INCOMPLETE" in first_line) == (state != "confirmed")


def test_first_line_of_a_dry_run_says_that_a_node_was_not_searched(fake):
    fake.order_erasure = lambda _: fake.status(None, "unreachable")
    assert "INCOMPLETE" in fake.run("--subject", "ann", "--dry-run").stdout.splitlines()[0]


def test_confirmations_are_not_claimed_for_a_document_that_failed(fake):
    respond = fake.erase_documents

    def fail_the_second(request):
        response = respond(request)
        response.documents[1].result, response.documents[1].error = None, "no quorum"
        return response

    fake.erase_documents = fail_the_second
    assert "confirmed only a part of this erasure" in fake.run(*IDS[:2]).stdout


def test_subject_without_a_result_has_no_count(fake):
    fake.order_erasure = Mock(side_effect=CommandError("rejected"))
    assert "documents     unknown" in fake.run("--subject", "ann").stdout


def script_polls(fake, *changes):
    """Change the fields of each poll's status in turn."""
    poll, remaining = fake.poll, iter(changes)
    fake.poll = lambda request: replace(poll(request), **next(remaining, {}))


def replay_of_a_tenant():
    tenants = [{"tenant": "shop", "created_until_ms": NOW_MS}]
    return {"cluster": "ab" * 6, "secret_id": "secret", "requested_by": "", "tenants": tenants}


WORKED = replace(CONFIRMED, completed_at="1", removed_from=["record"], rewritten_bytes=900)
IDLE = replace(CONFIRMED, completed_at="2")


def work_of(receipt):
    [node] = receipt["nodes"]
    return node["completed_at"], node["removed_from"], node["rewritten_bytes"]


def test_receipt_shows_a_nodes_work_for_all_subjects(fake):
    hinted = replace(WORKED, removed_from=["hint", "record"], rewritten_bytes=5)
    script_polls(fake, *({"nodes": [node]} for node in (WORKED, IDLE, hinted)))
    receipt = fake.receipt("--subjects-from", "-", stdin="ann\nbob\ncem")
    assert work_of(receipt) == ("2", ["record", "hint"], 900)


def test_receipt_shows_a_nodes_work_before_the_set_was_sent_again(fake):
    restarted = replace(CONFIRMED, state="interrupted")
    nodes = replace(WORKED, state="running"), restarted, IDLE
    script_polls(fake, *({"nodes": [node]} for node in nodes))
    assert work_of(fake.receipt(IDS[0])) == ("2", ["record"], 900)


def test_receipt_shows_a_nodes_work_before_a_tenants_second_scan(fake):
    script_polls(fake, *({"nodes": [node], "spared_count": 0} for node in (WORKED, IDLE)))
    assert work_of(fake.replay(replay_of_a_tenant())) == ("2", ["record"], 900)


def test_content_counts_as_dropped_only_if_it_is_for_all_subjects(fake):
    failed = replace(CONFIRMED, state="failed", is_dropped=True)
    script_polls(fake, {"nodes": [failed]}, {"nodes": [replace(CONFIRMED, state="running")]})
    receipt = fake.receipt("--subject", "ann", "--subject", "bob", "--timeout-s", 0)
    assert not receipt["nodes"][0]["is_dropped"]


def test_region_that_returns_after_one_subjects_last_poll_has_not_confirmed_it(fake):
    gone = {"nodes": [CONFIRMED], "unwiped_nodes": [UnwipedNode("a2", "b", "it is gone")]}
    script_polls(fake, gone)
    assert not fake.receipt("--subject", "ann", "--subject", "bob")["complete"]


def test_second_scan_that_could_not_be_sent_confirms_nothing(fake):
    change_status(fake, lambda _: {"spared_count": 0})
    status = fake.order_erasure(None)
    fake.order_erasure = Mock(side_effect=[status, ClusterUnreachable("down"), status])
    assert fake.replay(replay_of_a_tenant())["remaining"] == 0
    assert fake.order_erasure.call_count == 3


def test_files_are_rewritten_for_a_key_that_only_a_repeated_page_skips(fake):
    receipt = fake.receipt("--key", "k")
    fake.states = ["interrupted", "confirmed"]
    change_documents(fake, {}, {"is_skipped": True})
    assert fake.replay(receipt)["complete"]
    assert [order.created_until_ms for order in fake.orders] == [1]
    assert fake.polls[-1].pages is None
