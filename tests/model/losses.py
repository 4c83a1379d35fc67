"""The faults that the model finds, and that the manual admits. Any other fault fails its tests."""

from enum import Enum

#: The page that has all the sentences below.
PAGE = "docs/reference/consistency.md"


class Loss(Enum):
    """What happens, a scope in which it must still happen, and the sentence that admits it.

    If several of them could explain a lost value, the first one counts.
    """

    # Acknowledged values that are lost.
    RIVAL = (
        "a value loses to a rival that was live at the same time",
        "weak",
        "the earliest one wins and the others are discarded",
    )
    FAILED_DELETE = (
        "a delete with an unknown outcome removes the next value",
        "failures",
        "A failed delete of an unused key can likewise remove its first value.",
    )
    WEAK_DELETE = (
        "a delete that only one replica has stored removes the next value",
        "weak",
        "Its delete can remove a later put",
    )
    REMOTE_DELETE = (
        "a delete removes a value that another region accepts before the delete arrives",
        "regions-one",
        "A region that has received neither the document nor the delete accepts a `PUT`, and the "
        "delete then removes that document too.",
    )
    HOME_TAKE = (
        "a take at home removes a value that a cut-off region accepts",
        "homes-one",
        "So can a take at [home](../regions.md#home-regions), in a region that is cut off.",
    )
    FAILED_TAKE = (
        "a take with an unknown outcome removes the next value",
        "failures",
        "A take or a delete that got 504 can remove the key's next value.",
    )
    CREATE_MISSED_DELETE = (
        "a create at W=1 is lost to a delete that its replica had missed",
        "weak",
        "Its create is lost if it has missed the key's delete.",
    )
    DELAYED_PURGE = (
        "a value is lost to a delete whose purge is overdue",
        "regions-one",
        "This holds until the tombstone is purged, however late that is.",
    )
    REGIONAL_REUSE = (
        "a value is lost because its key was set again in one region alone",
        "regional",
        "Until the other regions have that value, it can replace a value that they have "
        "acknowledged, or lose to an expired one",
    )
    CREATE_MISSED_REUSE = (
        "a create at W=1 and a later generation miss each other, and the create is lost",
        "weak",
        "no create is lost unless both sides have [used the same key](#races)",
    )
    ERASED_WITH_RIVAL = (
        "the erasure of a document removes its later rival",
        "regions-order-one",
        "If two creates of a key conflict, erasing the subject of one may erase both.",
    )
    DELETED_WITH_RIVAL = (
        "a delete of one generation removes the earlier rival of its document",
        "regions-release-one",
        "If you delete the later document before it has lost, the earlier one goes with it.",
    )

    # Values that outlive an acknowledged delete.
    REGIONAL_SURVIVOR = (
        "a delete misses a value that has reused its key in another region alone",
        "regional",
        "or lose to an expired one, and their deletes miss it.",
    )
    HIDDEN_GENERATION = (
        "a delete at W=1 finds only a losing rival, and misses a later generation",
        "weak-race",
        "or miss the key's value.",
    )
    HIDDEN_BY_RIVAL = (
        "a delete of one generation finds only a later rival, and misses its own document",
        "regions-release-one",
        "in the region that has only the later one, you get 204, but the earlier one arrives and "
        "stays.",
    )

    def __init__(self, what, scope, sentence):
        self.what, self.scope, self.sentence = what, scope, sentence

    def __str__(self):
        return self.what


#: The only losses of requests at the safe level. Each needs a request with an unknown outcome, and
#: strict quorums have it too.
SAFE_LEVEL_LOSSES = (Loss.FAILED_DELETE, Loss.FAILED_TAKE)
_RANKS = {loss: rank for rank, loss in enumerate([*Loss, None])}


def first_of(losses):
    """Return the loss that counts among several, where None means that nothing may be lost."""
    return min(losses, key=_RANKS.get, default=None)
