"""``Promises`` records what clients were told. No replica can see it.

It knows nothing of records or their merge. A promise that a documented limit weakens carries that
limit as its ``excuse``.
"""

from math import inf
from typing import NamedTuple

from tests.model.losses import Loss, first_of
from tests.model.requests import Reach
from tests.model.timeline import TTL_MS

#: Stands for the region of a record that a majority in every region has.
EVERYWHERE = "*"


class Document(NamedTuple):
    """An acknowledged document."""

    name: str
    expires_ms: float
    #: Whether only one replica had to store it.
    is_weak: bool
    #: Whether it follows an earlier document, and whether all regions have elected it.
    is_reuse: bool
    is_global: bool
    is_misdated: bool
    #: Whether it may have missed an earlier document that was live.
    is_rival: bool = False

    @property
    def is_regional_reuse(self):
        return self.is_reuse and not self.is_global


class Kept(NamedTuple):
    """The promise that a value lasts until it expires."""

    name: str
    expires_ms: float
    #: The region in which a majority has it, if any.
    region: str | None
    excuse: Loss | None


class Gone(NamedTuple):
    """The promise that a value never comes back."""

    name: str
    expires_ms: float
    #: Whether a majority has a tombstone that must win, so that no full read may find the value.
    is_on_majority: bool
    excuse: Loss | None = None


class Removal(NamedTuple):
    """A delete or a take, whose tombstone a later write may miss."""

    #: The excuse of such a write.
    excuse: Loss | None
    #: The region in which a majority has the tombstone, if any.
    region: str | None
    purge_at_ms: int


class Promises(NamedTuple):
    kept: frozenset = frozenset()
    gone: frozenset = frozenset()
    #: The documents that no client has seen removed.
    documents: frozenset = frozenset()
    removals: frozenset = frozenset()
    taken: frozenset = frozenset()
    was_reused: bool = False
    #: The time of the subject's erasure, if any.
    order_ms: int = 0

    def without_history(self):
        """Return only what matters after the last request, so that more states are equal."""
        return Promises(self.kept, self.gone, order_ms=self.order_ms)

    def after_create(self, kind, value, region, now_ms, *, is_reuse, has_regions):
        is_global = (is_reuse or kind.is_safe) and kind.reach is Reach.EVERYWHERE
        expires_ms = now_ms + TTL_MS if value.has_ttl else inf
        new = Document(value.name, expires_ms, kind.is_weak, is_reuse, is_global, kind.is_misdated)
        excuse = first_of(self._excuses_of(new, region, now_ms, has_regions=has_regions))
        new = new._replace(is_rival=excuse is Loss.RIVAL)
        kept = {
            old._replace(excuse=first_of([old.excuse, self._excuse_of_earlier(old, new)]))
            for old in self.kept
        }
        where = EVERYWHERE if kind.is_safe else region
        kept.add(Kept(new.name, expires_ms, None if new.is_weak else where, excuse))
        return self._replace(
            kept=frozenset(kept),
            documents=self.documents | {new},
            was_reused=self.was_reused or is_reuse,
        )

    def _excuses_of(self, new, region, now_ms, *, has_regions):
        """Yield the limits by which a new document may be lost to what has happened before."""
        for old in self.documents:
            # A rival may have lost on a majority, and then reappear once its winner has expired.
            may_be_missed = old.is_weak or (old.is_rival and not new.is_reuse)
            if now_ms < old.expires_ms and (may_be_missed or not new.is_global):
                yield Loss.RIVAL
            if new.is_regional_reuse or old.is_regional_reuse:
                yield Loss.REGIONAL_REUSE
        for removal in self.removals:
            is_in_reach = removal.region in (region, EVERYWHERE) or new.is_global
            if new.is_weak or removal.region is None or not is_in_reach:
                if now_ms >= removal.purge_at_ms and (new.is_weak or not new.is_global):
                    yield Loss.DELAYED_PURGE
                else:
                    yield Loss.CREATE_MISSED_DELETE if new.is_weak else removal.excuse
        if new.is_weak and self.was_reused:
            yield Loss.CREATE_MISSED_REUSE
        if self.order_ms and not new.is_global and (new.is_weak or has_regions):
            yield Loss.ERASED_WITH_RIVAL

    def _excuse_of_earlier(self, old, new):
        """Return the limit by which an earlier value may be lost to a new document, if any."""
        if any(one.is_misdated and one.name == old.name for one in self.documents):
            # By their dates, the new document is the earlier one.
            return Loss.RIVAL
        if new.is_reuse and old.region is None:
            return Loss.CREATE_MISSED_REUSE
        return Loss.REGIONAL_REUSE if new.is_regional_reuse else None

    def after_delete(self, removal):
        """Return the promises after an acknowledged delete, which removes every document."""
        gone = set()
        for one in self.documents:
            excuse = self._excuse_of_survivor(one, removal)
            gone.add(Gone(one.name, one.expires_ms, bool(removal.region and not excuse), excuse))
        missed = {one.name for one in gone if one.excuse}
        return self.after_removal(removal)._replace(
            gone=self.gone | gone,
            documents=frozenset(one for one in self.documents if one.name in missed),
        )

    def _excuse_of_survivor(self, document, removal):
        if document.is_regional_reuse:
            return Loss.REGIONAL_SURVIVOR
        has_rival = any(one.is_weak for one in self.documents)
        is_hidden = document.is_reuse and has_rival and removal.region is None
        return Loss.HIDDEN_GENERATION if is_hidden else None

    def after_removal(self, removal, name=None, *, limited_to=None):
        """Return the promises after a tombstone was written, which ends no value for certain.

        Args:
            name: The one value that its client knows to be gone.
            limited_to: The value that the request was limited to. All others must stay.
        """
        ended = {one for one in self.documents if one.name == name}
        is_rival = any(one.is_rival and one.name == limited_to for one in self.documents)
        kept = {
            one._replace(excuse=one.excuse or Loss.DELETED_WITH_RIVAL) if is_rival else one
            for one in self.kept
            if limited_to not in (None, one.name)
        }
        return self._replace(
            kept=frozenset(kept),
            gone=self.gone | {Gone(name, one.expires_ms, bool(removal.region)) for one in ended},
            documents=self.documents - ended,
            removals=self.removals | {removal},
        )

    def after_release_without_write(self, name, *, has_regions):
        """Return the promises after a limited delete has reported its value as gone already."""
        may_conflict = has_regions and not all(one.is_global for one in self.documents)
        excuse = Loss.HIDDEN_BY_RIVAL if may_conflict and len(self.documents) > 1 else None
        ended = {one for one in self.documents if one.name == name}
        return self._replace(
            kept=frozenset(one for one in self.kept if one.name != name),
            gone=self.gone | {Gone(name, one.expires_ms, False, excuse) for one in ended},
        )

    def after_erasure(self, now_ms):
        gone = {Gone(one.name, one.expires_ms, is_on_majority=False) for one in self.documents}
        return self._replace(
            kept=frozenset(), gone=self.gone | gone, documents=frozenset(), order_ms=now_ms
        )

    def after_purge(self, purged_ms):
        return self._replace(
            removals=frozenset(one for one in self.removals if one.purge_at_ms >= purged_ms)
        )
