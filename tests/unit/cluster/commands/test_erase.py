"""``stele erase`` reports what remains, and serves a list of people with one wait."""

import pytest


def respond_with(cluster, method, change):
    original = getattr(cluster, method)

    def changed(*arguments):
        response = original(*arguments)
        change(response)
        return response

    setattr(cluster, method, changed)


@pytest.mark.parametrize(
    ("remaining", "expected"),
    [
        (0, "that the content can no"),
        (2, "2 documents remain"),
        (None, "did not finish on every node"),
    ],
)
def test_only_a_final_search_shows_that_the_content_is_gone(fake, remaining, expected):
    respond_with(fake, "status", lambda status: setattr(status, "remaining", remaining))
    text = " ".join(fake.run("--subject", "ann").stdout.split())
    assert expected in text
    assert ("that the content can no" in text, "Pending:" in text) == (remaining == 0, False)
    receipt = fake.receipt("--subject", "ann")
    assert receipt["remaining"] == receipt["subjects"][0]["remaining"] == remaining


def test_subjects_of_a_list_share_one_wait(fake):
    respond_with(fake, "order_erasure", lambda status: setattr(status, "wait_s", 5.0))
    receipt = fake.receipt(
        "--subjects-from", "-", "--timeout-s", 0, stdin="ann\nbob\nann\nuser:7\n"
    )
    assert [subject["subject"] for subject in receipt["subjects"]] == ["ann", "bob", "user:7"]
    assert ([order.no_wait for order in fake.orders], fake.now_s) == ([True] * 3, 5.0)


@pytest.mark.parametrize("text", ["subject\nann\n", "ann\n bob\n", '"ann"\n', "x" * 256, ""])
def test_doubtful_list_of_subjects_erases_nothing(fake, text):
    assert "list is invalid" in str(fake.run("--subjects-from", "-", stdin=text).exception)
    assert fake.orders == []


def test_replay_that_skips_a_key_has_its_files_rewritten_by_an_order(fake):
    receipt = fake.receipt("--key", "k")
    respond_with(
        fake, "erase_documents", lambda page: setattr(page.documents[0], "is_skipped", True)
    )
    replayed = fake.replay(receipt)
    assert [page.is_replay for page in fake.pages] == [False, True]
    assert ([order.created_until_ms for order in fake.orders], replayed["subjects"]) == ([1], [])
