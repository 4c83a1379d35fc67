"""Questions that tests put to the session's judge, at a time when no entry has run out."""

from docservice.sessions.judge import DELETED, NOT_LOST, READ_MORE, judge
from kvnode.model.record import Record


def is_stale(entry, record):
    """Whether a key's record is older than a live document that the session has seen."""
    return judge(entry, record, NOT_LOST, 0, 0, has_key=True) is READ_MORE


def hides(entry, create):
    """Whether a read withholds a key's live document because the session has seen a delete."""
    return judge(entry, Record(create), NOT_LOST, 0, 0, has_key=True) is DELETED
