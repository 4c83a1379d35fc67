"""The one table of results that break a guarantee, and that the checkers still accept.

Rules
-----
1. An exemption quotes the sentence of the manual that allows it, and covers no more than that.
2. A checker asks for an exemption only after it has found a violation. So each counted use is a
   failure that the run would otherwise have reported.
3. A fault of the product is no exemption: fix it.
"""

from collections.abc import Hashable
from typing import Final, NamedTuple


class Exemption(NamedTuple):
    """A documented limit of a guarantee."""

    allows: str
    #: A page in ``docs``, and words from it.
    page: str
    sentence: str


EXEMPTIONS: Final = {
    "conflict": Exemption(
        "a value loses to an earlier one that was live at the same time, if their quorums did not "
        "overlap, and the conflict is listed",
        "reference/consistency.md",
        "the earliest one wins and the others are discarded",
    ),
    "unseen_delete": Exemption(
        "a delete also removes a value whose put met no replica that had the delete",
        "reference/consistency.md",
        "A region that has received neither the document nor the delete accepts a `PUT`, and the "
        "delete then removes that document too.",
    ),
    "distant_delete": Exemption(
        "a create, but no put, loses to a delete of its key that only other regions had",
        "reference/consistency.md",
        "**A delete also removes a create of its key** in a region that the delete has not reached "
        "yet.",
    ),
    "unnoticed_delay": Exemption(
        "a take or a delete starts late, after a delay in the network or a very short pause",
        "reference/consistency.md",
        "A node cannot see how long a request has been in the network, and does not notice a "
        "pause of less than 0.6 s.",
    ),
    "stalled_link": Exemption(
        "a read returns a deleted document while a link has delivered nothing for 0.6 s",
        "reference/consistency.md",
        "A link that delivers nothing for 0.6 s counts as cut",
    ),
    "congested_link": Exemption(
        "a read returns a deleted document whose replica's link was saturated for 0.6 s",
        "reference/consistency.md",
        "So does a link that is too congested to deliver a delete within 60 % of its remaining "
        "time.",
    ),
    "cut_off_repeat": Exemption(
        "a resent take gets a plain 410 from a cut-off node that has another request's tombstone",
        "reference/http.md",
        "A node that reaches no majority, and has the tombstone of another request, responds to a "
        "resent take with a plain 410.",
    ),
    "weak_write": Exemption(
        "a value loses to a later generation of its key while no majority has it",
        "reference/consistency.md",
        "no create is lost unless both sides have [used the same key](#races)",
    ),
    "regional_reuse": Exemption(
        "a put that has chosen a regional level sets a key again, and a value or a delete in "
        "another region is lost",
        "reference/consistency.md",
        "Until the other regions have that value, it can replace a value that they have "
        "acknowledged, or lose to an expired one, and their deletes miss it.",
    ),
    "early_reuse": Exemption(
        "a put replaces a value before its expiry, while most clocks are ahead",
        "reference/consistency.md",
        "While most clocks are wrongly ahead, a put can replace a value that has not really "
        "expired.",
    ),
    "unread_erasure": Exemption(
        "an erasure that has reported unread replicas blocks a key that had expired",
        "reference/consistency.md",
        "An erasure that cannot read a key assumes that it is live, and so blocks it even if it "
        "has expired.",
    ),
    "weak_loser": Exemption(
        "a create below a majority is stored before it is rejected for its key",
        "reference/consistency.md",
        "a write below a majority, such as `?w=1` | Several contents may be acknowledged.",
    ),
    "destroyed_copies": Exemption(
        "a write is missed after faults have destroyed the copies that acknowledged it",
        "guarantees.md",
        "W=2 means that two nodes have fsynced the write before you get the response, so the write "
        "survives the loss of either node.",
    ),
    "absent_replica": Exemption(
        "a replica that was away or lost its disk lacks a record from before its rebuild",
        "reference/failures.md",
        "It proceeds without nodes that are down for more than 30 days, and those nodes are "
        "rebuilt when they return.",
    ),
    "gone_region": Exemption(
        "a node serves a purged document until it learns that its region was declared gone",
        "regions.md",
        "Until then, b's nodes may serve documents that other regions have deleted",
    ),
    "unreplicated_write": Exemption(
        "the followed backup lacks a write while the only region that has it is declared gone",
        "regions.md",
        "Writes that b had acknowledged but not yet replicated are lost",
    ),
    "wrong_clock": Exemption(
        "a wrong clock misjudges an expiry, or the age of a session's entry, while it is wrong",
        "reference/failures.md",
        "Until then it may return 410 for a live document, or 200 for an expired one.",
    ),
    "followed_clock": Exemption(
        "a node that has started with a wrong clock reports a wrong followed time",
        "reference/backup.md",
        "A node that has started with its clock ahead reports a followed time that is ahead too.",
    ),
    "hidden_step": Exemption(
        "a TTL ends early after a step back that is no larger than the downtime of all nodes",
        "reference/consistency.md",
        "So a step back that is no larger than such a downtime looks like a correction, and "
        "documents with a TTL may expire early.",
    ),
    "slow_clock": Exemption(
        "an erasure removes a later document from a clock that was behind by more than the margin",
        "reference/erasure.md",
        "If its clock is further behind, it accepts such a create, and erases the document later.",
    ),
    "remaining": Exemption(
        "a complete receipt without `remaining: 0` spares a document that a clock has misdated",
        "reference/erasure.md",
        "A load or a wrong clock can give an earlier document a later date.",
    ),
    "future_date": Exemption(
        "an erasure must be repeated if it finds a document that is dated in the future",
        "reference/erasure.md",
        "has a document that a wrong clock dated in the future",
    ),
    "future_key": Exemption(
        "a replay erases a key's later document that is dated in the future",
        "reference/erasure.md",
        "a replay also erases a key's first document if a wrong clock has dated it in the future",
    ),
    "blocked_subject": Exemption(
        "an erasure blocks its subject if all nodes had started with their clocks ahead",
        "reference/erasure.md",
        "An erasure then blocks the subject's or tenant's creates until that date.",
    ),
    "erased_rival": Exemption(
        "an erasure also removes the rival of a document in the same generation of its key",
        "reference/consistency.md",
        "If two creates of a key conflict, erasing the subject of one may erase both.",
    ),
    "old_disk": Exemption(
        "an old copy of a disk brings erased content back to that disk",
        "reference/erasure.md",
        "a copy opens every row that was live when it was made",
    ),
    "quarantined": Exemption(
        "a real node's files hold an erased document whose own id is orphaned in its quarantine",
        "reference/consistency.md",
        "The node quarantines that copy, and never serves it.",
    ),
    "returning_rival": Exemption(
        "a returning replica gives up its record of a key for that of a replica that stayed",
        "regions.md",
        "If b has another document for a key than the other regions, theirs stays.",
    ),
    "overdue_tombstone": Exemption(
        "a replica lacks a key's record that met a tombstone whose purge was overdue",
        "internals/decisions.md",
        "a create which missed an overdue tombstone is discarded",
    ),
    "conflict_loser": Exemption(
        "a replica lacks the loser of a conflict, but has the winner, or the winner has expired",
        "reference/consistency.md",
        "the earliest one wins and the others are discarded",
    ),
    "erased_again": Exemption(
        "a purged id is deleted again by an erasure that names it, unless that is the replay of a"
        " key",
        "reference/erasure.md",
        "It stores no tombstone for a key that is missing.",
    ),
    "ordered_erasure": Exemption(
        "a copy of a live document is dropped if an erasure order covers it",
        "internals/decisions.md",
        "A copy that an erasure order covers is dropped, because every replica gets the order "
        "itself.",
    ),
    "replaced_value": Exemption(
        "a copy of a live value is dropped once the key's next document is stored",
        "internals/decisions.md",
        "A copy of a live value is dropped once its key has a later document.",
    ),
    "own_erasure": Exemption(
        "the new owners lack a tombstone that each replica derives, but have the record before it",
        "internals/decisions.md",
        "A former owner need not hand over an erasure that every replica applies by itself.",
    ),
    "failed_write": Exemption(
        "a watermark passes a failed write that only a dropped outbox had",
        "internals/decisions.md",
        "A failed write that only an outbox has is lost with that outbox.",
    ),
    "returning_hint": Exemption(
        "a region drops its hints for keys when it is declared gone or back",
        "internals/decisions.md",
        "A region that is declared gone or back drops its hints for keys, which would bypass its "
        "rebuild.",
    ),
    "former_host": Exemption(
        "a hint is delivered to its target's former host",
        "internals/decisions.md",
        "A hint may reach a host that was replaced, because the new host is rebuilt when it meets"
        " the sender.",
    ),
    "passed_hint": Exemption(
        "an acknowledged hint has left its holder before the client has the response",
        "internals/decisions.md",
        "A hint may be passed on, or dropped for its age, as soon as a replica has the write.",
    ),
    "purged_meanwhile": Exemption(
        "a replica lacks a record whose tombstone it has purged since",
        "internals/decisions.md",
        "A replica needs no copy from before a purge in which it took part.",
    ),
    "new_owner": Exemption(
        "a new owner lacks a tombstone whose purge was agreed before it was filled",
        "internals/decisions.md",
        "A new owner needs no tombstone whose purge was agreed before the layout change.",
    ),
}


#: The exemptions that only a request which names a level can need.
NAMED_LEVEL_EXEMPTIONS: Final = frozenset(
    {
        "weak_loser",
        "weak_write",
        "unseen_delete",
        "overdue_tombstone",
        "stalled_link",
        "congested_link",
    }
)


class Exemptions:
    """Grants the exemptions of one run, and counts the documents that needed each."""

    def __init__(self) -> None:
        self._documents: dict[str, set[Hashable]] = {name: set() for name in EXEMPTIONS}
        #: The exemptions that this run never grants.
        self.denied: frozenset[str] = frozenset()

    def __call__(self, document: Hashable, **applies: object) -> bool:
        """Return whether one of the named exemptions applies, and count the first that does."""
        for name, is_met in applies.items():
            documents = self._documents[name]
            if is_met and name not in self.denied:
                documents.add(document)
                return True
        return False

    @property
    def counts(self) -> dict[str, int]:
        """The number of documents for each exemption that was used."""
        return {name: len(found) for name, found in self._documents.items() if found}
