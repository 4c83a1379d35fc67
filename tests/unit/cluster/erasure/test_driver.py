"""``stele erase`` against a scripted admin API: the receipt is true whatever goes wrong."""

import json
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster.admin.cluster import ClusterUnreachable
from cluster.commands.erase_selection import Selection
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError, Interrupted, UsageError
from kvnode.views.erasure import (
    ErasedDocument,
    ErasedDocuments,
    NodeErasureReceipt,
    UnwipedNode,
)
from kvnode.views.follower import FollowedBackupView
from tests.support.erasure_api import FAKE_CLUSTER_ID, IDS, NOW_MS, key_id

HOUR_MS = 3_600_000


def test_a_large_set_is_one_erasure_whose_text_is_short_and_names_the_missing_line(fake):
    del fake.generations[IDS[700]]
    done = fake.run("--ids-from", "-", stdin="\n".join([*IDS, IDS[0].upper()]))
    assert done.exit_code == 1
    assert "1,200 erased, 1 not found" in done.stdout
    assert "standard input:701" in done.stdout
    assert len(done.stdout.splitlines()) < 50
    assert [(page.erasure, page.page) for page in fake.pages] == [
        (fake.polls[0].erasure, number) for number in range(fake.polls[0].pages)
    ]
    receipt = fake.receipt("--ids-from", "-", "--missing-ok", stdin="\n".join(IDS))
    assert receipt["complete"]
    assert [document["id"] for document in receipt["documents"]] == IDS


def test_cluster_file_is_not_read_again_for_each_key(fake, monkeypatch):
    settings, reads = ClusterDirectory(fake.directory).settings(), []
    monkeypatch.setattr(ClusterDirectory, "settings", lambda _: reads.append(1) or settings)
    fake.receipt("--keys-from", "-", stdin="\n".join(IDS[:100]))
    assert len(reads) < 20


def test_nothing_is_sent_after_bad_input_or_in_a_dry_run(fake):
    bad = fake.run("--ids-from", "-", stdin="\n".join([*IDS, "oops"]))
    assert "standard input:1202" in str(bad.exception)
    dry = fake.run(*IDS[:2], "--dry-run")
    assert (dry.exit_code, "2 would be erased" in dry.stdout) == (0, True)
    assert not fake.receipt(IDS[0], "--dry-run")["complete"]
    assert (fake.pages, fake.polls) == ([], [])


@pytest.mark.parametrize(
    "arguments",
    [
        [],
        [IDS[0], "--key", "k"],
        [*IDS[:2], "--generation", "1"],
        [IDS[0], "--column", "id"],
        ["--all", "--yes"],
        ["--subject", ""],
        ["--key", ""],
        ["--subject", "s", "--tenant", "shop"],
    ],
    ids=" ".join,
)
def test_contradictory_arguments_are_rejected(fake, arguments):
    assert isinstance(fake.run(*arguments).exception, UsageError)


def test_interrupted_set_is_sent_again_with_its_generations_and_without_missing_documents(fake):
    fake.states = ["running", *["unreachable"] * 30, "interrupted", "running", "confirmed"]
    receipt = fake.receipt("--key", "k", "--key", "unknown")
    assert [document["result"] for document in receipt["documents"]] == ["erased", "not_found"]
    assert [node["state"] for node in receipt["nodes"]] == ["confirmed"] * 2
    first, second = fake.pages
    assert first.erasure != second.erasure == fake.polls[-1].erasure
    assert (first.documents[0].generation, first.missing_ok) == (3, False)
    assert ([item.generation for item in second.documents], second.missing_ok) == ([3], True)


def test_key_whose_generation_is_unknown_is_limited_by_the_time_of_the_first_request(fake):
    fake.generations[key_id("k")], fake.states = None, ["interrupted", "unreachable"]
    fake.replay(fake.receipt("--key", "k"))
    limits = [(item.generation, item.created_until_ms) for p in fake.pages for item in p.documents]
    assert limits == [(None, NOW_MS)] * 3


@pytest.mark.parametrize(
    ("generation", "timeout_s", "wait_s"), [(3, 60, 0), (None, 60, 10), (None, 4, 4)]
)
def test_command_outlasts_the_time_that_its_replay_may_cover(fake, generation, timeout_s, wait_s):
    fake.generations[key_id("k")], fake.states = generation, ["failed"]
    fake.receipt("--key", "k", "--timeout-s", timeout_s)
    assert fake.now_s == wait_s


@pytest.mark.parametrize("state", ["interrupted", "unreachable", "running", "failed", "partial"])
def test_any_node_that_does_not_confirm_leaves_the_receipt_incomplete(fake, state):
    fake.states = [state]
    receipt = fake.receipt(IDS[0], "--timeout-s", 30)
    assert (receipt["complete"], receipt["nodes"][1]["state"]) == (False, state)
    assert len(fake.pages) == (4 if state == "interrupted" else 1)


def test_key_is_reported_as_erased_although_a_dying_node_had_executed_the_page(fake):
    erase_documents = fake.erase_documents
    fake.erase_documents = lambda request: [erase_documents(request) for _ in range(2)][1]
    assert fake.receipt("--key", "k")["result"] == "erased"
    assert fake.receipt("--key", "k")["result"] == "already_erased"


def test_contacted_node_that_died_before_the_first_poll_is_given_time_to_restart(fake):
    fake.states = [*["unreachable"] * 30, "interrupted", "confirmed"]
    assert fake.receipt(IDS[0])["complete"]


def test_unwiped_node_leaves_the_receipt_incomplete(fake):
    fake.unwiped = [UnwipedNode("a9", "a", "it was replaced")]
    receipt = fake.receipt("--subject", "user:42")
    assert not receipt["complete"]
    assert "wiped a9" in receipt["pending"][0]


def test_tenant_is_incomplete_until_its_unattributed_documents_are_accepted(fake):
    tenants = [{"tenant": "shop", "created_until_ms": NOW_MS}]
    earlier = fake.receipt(IDS[0]) | {"documents": [], "tenants": tenants}
    fake.unattributed = 2
    receipt = fake.replay(earlier)
    assert (receipt["complete"], receipt["tenants"][0]["unattributed_count"]) == (False, 2)
    assert "--unattributed-ok" in receipt["pending"][0]
    accepted = fake.receipt("--receipt", "-", "--unattributed-ok", stdin=json.dumps(receipt))
    assert fake.replay(accepted)["complete"]


def test_short_outage_of_all_nodes_is_survived(fake):
    fake.states = ["running", *[ClusterUnreachable("down")] * 20, "confirmed"]
    assert fake.receipt(IDS[0])["complete"]


@pytest.mark.parametrize(
    ("stop", "reported"),
    [(KeyboardInterrupt(), Interrupted), (ClusterUnreachable(), ClusterUnreachable)],
)
def test_stopped_erasure_prints_what_is_known_and_its_receipt_finishes_it(fake, stop, reported):
    fake.states = ["running", stop]
    done = fake.run("--key", "k", "-o", "json")
    receipt = json.loads(done.stdout)
    assert isinstance(done.exception, reported)
    assert (receipt["complete"], receipt["result"]) == (False, "erased")
    assert [node["state"] for node in receipt["nodes"]] == ["confirmed", "running"]
    fake.states, fake.generations[key_id("k")] = ["confirmed"], 4
    assert fake.replay(receipt)["complete"]
    [replayed] = fake.pages[-1].documents
    assert (replayed.generation, replayed.created_until_ms) == (3, NOW_MS)


def test_replay_accepts_a_missing_document_only_if_it_was_found_or_accepted_before(fake):
    found, missing = fake.receipt(IDS[0]), fake.receipt("--key", "unknown")
    accepted = fake.receipt("--key", "expired", "--missing-ok")
    fake.generations.clear()
    assert fake.replay(fake.replay(found, accepted))["complete"]
    assert not fake.replay(found, missing)["complete"]
    assert [(page.missing_ok, len(page.documents)) for page in fake.pages[-2:]] == [
        (False, 1),
        (True, 1),
    ]


def test_replay_does_not_take_a_keys_later_document_for_the_missing_one(fake):
    missing = fake.receipt("--key", "later")
    fake.generations[key_id("later")] = 0
    fake.erased.add(key_id("later"))
    replayed = fake.replay(fake.replay(missing))
    assert (replayed["complete"], replayed["documents"][0]["result"]) == (False, "not_found")


def test_receipt_of_release_0_2_is_replayed_but_is_no_evidence_of_its_document(fake):
    old = {
        "cluster_id": FAKE_CLUSTER_ID,
        "id": IDS[0],
        "tenant": "",
        "erased_at_ms": 5,
        "nodes": [],
    }
    assert fake.replay(old | {"complete": True})["complete"]
    assert fake.pages[-1].documents[0].created_until_ms == 5
    fake.generations.clear()
    assert not fake.replay(old | {"complete": True})["complete"]


def test_later_receipt_for_an_earlier_generation_does_not_replace_the_other(fake):
    first = fake.receipt("--key", "k")
    retry = first["documents"][0] | {"generation": 2, "created_until_ms": NOW_MS + 1}
    fake.replay(first, first | {"documents": [retry]}, first)
    sent = [(item.generation, item.created_until_ms) for item in fake.pages[-1].documents]
    assert sorted(sent) == [(2, NOW_MS + 1), (3, NOW_MS)]


def replay_targets(fake, kind, targets):
    """Replay a receipt with these targets, and return the targets of the new receipt."""
    receipt = fake.receipt("--subject", "user:42") | {"subjects": []}
    del fake.orders[:]
    defaults = {"tenant": "", "created_until_ms": NOW_MS, "result": "erased"}
    return fake.replay(receipt | {kind: [defaults | target for target in targets]})[kind]


@pytest.mark.parametrize(
    ("kind", "first", "second"),
    [
        ("subjects", {"tenant": "shop", "subject": "ann"}, {"tenant": "bank"}),
        ("subjects", {"tenant": "shop", "subject": "ann"}, {"subject": "bob"}),
        ("tenants", {"tenant": "shop"}, {"tenant": "bank"}),
        ("documents", {"tenant": "shop", "id": IDS[0]}, {"tenant": "bank"}),
        ("documents", {"tenant": "shop", "id": IDS[0]}, {"id": IDS[1]}),
    ],
)
def test_replay_merges_two_targets_only_if_they_are_the_same(fake, kind, first, second):
    replayed = replay_targets(fake, kind, [first, first | second, first])
    sent = [*fake.orders, *(document for page in fake.pages for document in page.documents)]
    assert [{name: target[name] for name in first} for target in replayed] == [
        first,
        first | second,
    ]
    assert [{name: getattr(one, name) for name in first} for one in sent] == [first, first | second]


@pytest.mark.parametrize("found_ms", [NOW_MS - 1, NOW_MS + 1])
def test_replay_accepts_a_missing_document_if_any_of_its_receipts_had_found_it(fake, found_ms):
    fake.generations.clear()
    found = {"id": IDS[0], "created_until_ms": found_ms}
    [document] = replay_targets(fake, "documents", [found, {"id": IDS[0], "result": "not_found"}])
    assert (document["missing_ok"], document["created_until_ms"]) == (True, max(found_ms, NOW_MS))


@pytest.mark.parametrize(
    ("earlier", "later", "kept"), [(2, 3, {3}), (2, None, {None}), (None, 2, {None, 2})]
)
def test_replay_drops_an_erasure_only_if_a_later_one_covers_its_generations(
    fake, earlier, later, kept
):
    targets = [{"id": key_id("k"), "generation": generation} for generation in (earlier, later)]
    targets[0]["created_until_ms"] = NOW_MS - 1
    replay_targets(fake, "documents", targets)
    assert {document.generation for document in fake.pages[-1].documents} == kept


def test_replay_of_a_subject_uses_its_latest_cutoff(fake):
    receipts = [fake.receipt("--subject", "user:42") for _ in range(2)]
    [subject] = fake.replay(*receipts, receipts[0])["subjects"]
    assert [order.created_until_ms for order in fake.orders] == [None, None, NOW_MS + 2]
    assert (subject["created_until_ms"], subject["document_count"]) == (NOW_MS + 2, 7)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"cluster": "cd" * 6}, "is from cluster cdcd"),
        ({"secret_id": "other"}, "another secret"),
        ({"dry_run": True}, "dry run"),
        ({"subjects": []}, "unedited"),
        ({"subjects": [{"subject": "s", "tenant": ""}]}, "unedited"),
        ({"subjects": 1}, "not a receipt"),
    ],
)
def test_receipt_that_does_not_apply_is_rejected_before_any_is_replayed(fake, change, problem):
    receipt = fake.receipt("--subject", "user:42")
    receipt["subjects"][0]["tenant"] = "shop"
    done = fake.run("--receipt", "-", stdin=json.dumps([receipt, receipt | change]))
    assert problem in str(done.exception)
    assert len(fake.orders) == 1


def test_receipts_do_not_let_their_readers_compute_the_id_of_a_guessed_key(fake):
    keys = ["--key", "k", "--key", "guessable"]
    for arguments in (keys, [*keys, "-o", "json"], keys[2:]):
        printed = fake.run(*arguments).stdout
        assert key_id("guessable") in printed
        assert "guessable" not in printed.replace(str(fake.directory), "")
        assert FAKE_CLUSTER_ID[:13] not in printed


def failed_receipt(fake, monkeypatch, target, ahead_ms, **clock):
    """Return the receipt of a run that was rejected while the clocks were ``ahead_ms`` ahead."""
    info = replace(fake.fetch_cluster_info(), now_ms=NOW_MS + ahead_ms, **clock)
    with monkeypatch.context() as patch:
        patch.setattr(fake, "fetch_cluster_info", lambda: info)
        for method in ("order_erasure", "erase_documents"):
            patch.setattr(fake, method, Mock(side_effect=CommandError("rejected")))
        return fake.receipt(*target)


def cutoff_of(receipt):
    [target] = receipt["subjects"] or receipt["documents"]
    return target["created_until_ms"]


each_target = pytest.mark.parametrize("target", [("--subject", "user:42"), (IDS[0],)])


@each_target
@pytest.mark.parametrize("clock", [{"clock_jump_ms": HOUR_MS}, {"is_clock_suspect": True}])
def test_replay_replaces_a_cutoff_from_a_clock_that_was_ahead(fake, monkeypatch, target, clock):
    replayed = fake.replay(failed_receipt(fake, monkeypatch, target, HOUR_MS, **clock))
    assert NOW_MS <= cutoff_of(replayed) <= NOW_MS + 2


@each_target
def test_replay_on_slow_clocks_keeps_the_cutoff(fake, monkeypatch, target):
    replayed = fake.replay(failed_receipt(fake, monkeypatch, target, HOUR_MS))
    assert cutoff_of(replayed) == NOW_MS + HOUR_MS


def test_replay_on_slow_clocks_keeps_the_cutoff_of_release_0_2(fake):
    old = {
        "cluster_id": FAKE_CLUSTER_ID,
        "id": IDS[0],
        "tenant": "",
        "erased_at_ms": NOW_MS + HOUR_MS,
    }
    assert cutoff_of(fake.replay(old)) == NOW_MS + HOUR_MS


@each_target
def test_failed_run_takes_no_cutoff_from_a_clock_that_has_jumped_back(fake, monkeypatch, target):
    receipt = failed_receipt(fake, monkeypatch, target, -HOUR_MS, clock_jump_ms=-HOUR_MS)
    assert cutoff_of(receipt) == NOW_MS


def test_replay_cannot_take_the_next_document_of_a_missing_key_for_an_earlier_one(fake):
    """A node adds its tolerance to the cutoff, and the next document's clock may be that slow."""
    receipt = fake.receipt("--key", "unknown")
    assert cutoff_of(receipt) == NOW_MS - 2 * 5000
    assert cutoff_of(fake.replay(receipt)) == cutoff_of(receipt)


def test_failed_run_names_no_generation_for_a_missing_key(fake, monkeypatch):
    missing = ErasedDocuments("", NOW_MS, [ErasedDocument(key_id("unknown"), "", "not_found", 0)])
    monkeypatch.setattr(fake, "erase_documents", Mock(side_effect=[missing, CommandError("no")]))
    assert fake.receipt("--key", "unknown")["documents"][0]["generation"] is None


def test_cutoff_stays_provisional_if_a_node_rejects_only_that_document(fake, monkeypatch):
    info = replace(fake.fetch_cluster_info(), now_ms=NOW_MS + HOUR_MS, is_clock_suspect=True)
    rejected = ErasedDocuments("", info.now_ms, [ErasedDocument(IDS[0], "", None, error="no")])
    with monkeypatch.context() as patch:
        patch.setattr(fake, "fetch_cluster_info", lambda: info)
        patch.setattr(fake, "erase_documents", lambda _: rejected)
        receipt = fake.receipt(IDS[0])
    assert cutoff_of(fake.replay(receipt)) == NOW_MS


def test_missing_key_keeps_its_cutoff_once_the_run_has_stored_a_tombstone(fake, monkeypatch):
    """That tombstone may have erased a recent document on the node that could not be checked."""
    missing = ErasedDocument(key_id("unknown"), "", "not_found", 0)
    unchecked = replace(missing, unchecked_nodes={"a2": "unreachable"})
    responses = [
        ErasedDocuments("", NOW_MS, [found], 5000) for found in (unchecked, unchecked, missing)
    ]
    monkeypatch.setattr(fake, "erase_documents", Mock(side_effect=responses))
    fake.states = ["interrupted", "confirmed"]
    assert cutoff_of(fake.receipt("--key", "unknown")) == NOW_MS


@pytest.mark.parametrize(
    ("polls", "is_complete"),
    [
        (["running running", "confirmed running", "unreachable confirmed"], True),
        (["running running", "confirmed voted", "unreachable confirmed"], False),
        # A node that lacks the order may finish an election without noting the vote.
        (["confirmed unreachable", "unreachable confirmed"], False),
        (["confirmed running", "unreachable confirmed"], False),
    ],
)
def test_confirmation_outlasts_its_node_only_if_no_vote_can_have_followed(fake, polls, is_complete):
    def node(name, state):
        if state == "voted":
            return NodeErasureReceipt(name, "a", "running", removed_from=["vote"], is_dropped=True)
        return NodeErasureReceipt(name, "a", state, is_dropped=state != "unreachable")

    status, fake.states = fake.status, [*polls]
    fake.status = lambda erasure, states: replace(
        status(erasure, "running"),
        nodes=[
            *map(
                node,
                ("a1", "a2"),
                states.split() if " " in states else ["unreachable"] * 2,
                strict=True,
            )
        ],
    )
    assert fake.receipt("--subject", "anna")["complete"] == is_complete


def follow(fake, started_s, ended_s, **view):
    """Give the cluster a followed backup, whose last update but one was at the time 0."""
    without_follower = fake.status

    def status(*arguments):
        found = without_follower(*arguments)
        nodes = [replace(node, is_dropped=node.state == "confirmed") for node in found.nodes]
        return replace(found, nodes=nodes, backed_up=started_s > 0 and fake.now_s >= ended_s)

    def report():
        lag_s = fake.now_s - (started_s if fake.now_s >= ended_s else 0)
        return [FollowedBackupView("ab" * 16, lag_s, NOW_MS, **view)]

    fake.status, fake.fetch_followed_backups = status, report


@pytest.mark.parametrize(
    "target", [[IDS[0]], ["--key", "k"], ["--subject", "ann"], ["--tenant=t", "--all", "--yes"]]
)
@pytest.mark.parametrize(
    ("started_s", "ended_s", "is_saved"), [(3, 4, True), (98, 99, False), (-1, 4, False)]
)
def test_erasure_needs_a_later_update_of_a_followed_backup(
    fake, monkeypatch, target, started_s, ended_s, is_saved
):
    monkeypatch.setattr(Selection, "check", lambda *_: None)
    follow(fake, started_s, ended_s)
    receipt = fake.receipt(*target, "--timeout-s", 20)
    assert (receipt["complete"], receipt["backed_up"]) == (is_saved, is_saved)
    assert fake.now_s == pytest.approx(ended_s if is_saved else 20, abs=0.5)
    assert is_saved or "may still bring the documents back" in " ".join(receipt["pending"])


def test_set_with_a_missing_document_is_not_backed_up(fake):
    follow(fake, 3, 4)
    assert fake.receipt("--key", "k", "--key", "unknown")["backed_up"] is False


def test_long_wait_for_the_backup_is_reported_once(fake):
    follow(fake, 98, 99)
    assert fake.run(IDS[0]).stderr.count("waiting for the followed backup") == 1


def test_update_after_a_restore_does_not_complete_an_erasure(fake):
    follow(fake, 3, 4)
    fake.states = ["confirmed", "interrupted"]
    assert fake.receipt(IDS[0])["backed_up"] is False


def test_cluster_that_is_behind_its_backup_does_not_wait_for_it(fake):
    follow(fake, 98, 99, is_ahead=True)
    assert (fake.receipt(IDS[0])["complete"], fake.now_s) == (False, 0)


def test_backed_up_is_unknown_without_a_follower_or_a_response(fake):
    assert (fake.receipt(IDS[0])["backed_up"], fake.now_s) == (None, 0)
    follow(fake, 3, 4)
    receipt = fake.receipt("--subject", "ann")
    fake.status = Mock(side_effect=CommandError("the cluster is down"))
    assert fake.replay(receipt)["backed_up"] is None


def test_replay_of_a_free_key_does_not_wait_for_a_followed_backup(fake):
    """The order that only rewrites files has no part in the receipt's ``backed_up``."""
    receipt = fake.receipt("--key", "k")
    follow(fake, 98, 99)
    skipped = ErasedDocument(key_id("k"), "", "not_found", 3, remaining=0, is_skipped=True)
    fake.erase_documents = lambda _: ErasedDocuments("anna", NOW_MS, [skipped], 5000)
    assert fake.replay(receipt)["complete"]
    assert (len(fake.orders), fake.now_s) == (1, 0)


def test_run_outlasts_the_cutoff_of_a_key_whose_receipt_names_no_generation(fake):
    """The node finds no document, and then rejects the tombstone. A replay has only the cutoff."""

    def erase_documents(request):
        found = ErasedDocument(key_id("k"), "", "not_found", 0)
        rejected = replace(found, result=None, error="the disk is full")
        return ErasedDocuments("anna", NOW_MS, [found if request.dry_run else rejected], 5000)

    fake.erase_documents = erase_documents
    (document,) = fake.receipt("--key", "k", "--missing-ok")["documents"]
    assert (document["generation"], fake.now_s) == (None, 10)
