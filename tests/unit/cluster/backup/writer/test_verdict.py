"""The verdict of a comparison, for all kinds of facts."""

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster.backup.writer.verdict import Facts, judge

MEMBERS = "a1", "a2"
counts = st.sampled_from([0, 0, 1])
facts = st.builds(
    Facts,
    unread=st.dictionaries(st.sampled_from([*MEMBERS, "gone"]), st.just("it is down")),
    doubtful=st.lists(st.just(0), max_size=1),
    absent_documents=counts,
    outdated_keys=counts,
    missing_deletes=counts,
    has_older_commit=counts.map(bool),
    has_lost_configuration=counts.map(bool),
)


@given(facts, facts)
def test_only_a_comparison_that_finds_nothing_anywhere_is_complete(first, second):
    assert first + Facts() == Facts() + first == first
    assert judge(first + second, MEMBERS).is_complete == (first == second == Facts())


@given(facts)
def test_every_suspected_loss_is_certain_once_all_members_are_read(found):
    all_read = judge(replace(found, unread={"gone": "it is down"}, doubtful=[]), MEMBERS)
    assert all_read.is_behind == judge(found, MEMBERS).may_be_behind
    assert all_read.lost_deletes == found.missing_deletes


@given(facts)
def test_unread_member_may_have_any_delete_or_newer_generation(found):
    verdict = judge(found + Facts(unread={"a2": "it is down"}), MEMBERS)
    assert (verdict.lost_documents, verdict.lost_deletes) == (found.absent_documents, 0)
