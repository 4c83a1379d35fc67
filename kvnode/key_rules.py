"""Decides the result of a create whose key was used before, without IO.

Every implementation of ``kvnode.store.DocumentStore`` applies these rules. They cover a client's
repeat, a store's own second attempt, and the error for a key whose document has ended.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Final

import msgspec

from kvnode.errors import (
    IdempotencyKeyDeleted,
    IdempotencyKeyReused,
    StoreError,
    UpgradeNotFinalized,
    with_unknown_outcome,
)
from kvnode.model.attributes import decode_attributes
from kvnode.model.endings import UNKNOWN_ENDING, Cause, Ending
from kvnode.model.generations import name_as_predecessor
from kvnode.model.record import Create, Record, Status, Tombstone
from kvnode.model.repeats import first_result_of_put
from kvnode.store import QuorumLevel, WriteOptions, WriteResult

_LATEST_UNIX_TIME_S: Final = 253_402_300_799
_PUT_AFTER_EXPIRY: Final = ", or at once by a put if it has expired"
_DESCRIPTION_BY_CAUSE: Final = {
    Cause.UNKNOWN: "a client removed it, or it has expired",
    Cause.TAKEN: "a take erased it at {}, and may have delivered it",
    Cause.DELETED: "a client deleted it at {}",
    Cause.ERASED: "it was erased at {}",
    Cause.EXPIRED: "it expired at {}",
}


def check_repeated_idempotency_key(
    held: Record, wanted: Create, options: WriteOptions, now_ms: int
) -> Create:
    """Check a create that repeats an idempotency key, and return the key's original document.

    The content is compared last. Nobody may read a deleted or expired document, so the result must
    not confirm a guess of it, or depend on whether this replica still has it.

    A repeated put gets its own document, even if that has ended (``kvnode.model.repeats``).

    Raises:
        IdempotencyKeyDeleted: The key's document was deleted or has expired.
        IdempotencyKeyReused: The key's document has a different body.
    """
    if (first := first_result_of_put(held, wanted)) is not None:
        return first
    if held.status(now_ms) is not Status.ACTIVE:
        raise _ended_key_error(held, now_ms)
    assert held.create is not None
    if held.create.fingerprint != wanted.fingerprint and not (
        options.compares_only_content and _has_content_and_subjects_of(held.create, wanted)
    ):
        raise IdempotencyKeyReused("the key was already used with a different body")
    return held.create


@contextmanager
def repeated_put_may_have_applied(held: Record, wanted: Create) -> Iterator[None]:
    """Give any error an unknown outcome, if ``held`` shows that the put has arrived before."""
    try:
        yield
    except StoreError as error:
        if first_result_of_put(held, wanted) is None:
            raise
        raise with_unknown_outcome(error) from None


def _ended_key_error(held: Record, now_ms: int) -> IdempotencyKeyDeleted:
    ending, tombstone, generation = held.ending(now_ms), held.tombstone, held.generation
    if tombstone is None:
        tombstone, generation = Tombstone(held.expires_at_ms, held.expires_at_ms).naming(held), 0
    named = tombstone.generation, tombstone.created_at_ms, tombstone.expires_at_ms
    # A tombstone from before cluster format 7 has no ending, and must not gain one here.
    how = () if tombstone.ending is None else (ending.cause, ending.at_ms)
    return IdempotencyKeyDeleted(
        deleted_or_expired_message(tombstone.purge_at_ms, now_ms, generation, ending),
        (tombstone.deleted_at_ms, tombstone.purge_at_ms, tombstone.erased, *named, *how),
    )


def ended_record_of(error: IdempotencyKeyDeleted) -> Record | None:
    """Return a tombstone for the document that has caused a create's rejection, if it is known."""
    if not error.tombstone_fields:
        return None
    deleted_at_ms, purge_at_ms, erased, generation, created_at_ms, expires_at_ms, *how = (
        error.tombstone_fields
    )
    ending = Ending(Cause(how[0]), how[1]) if how else None
    # A tombstone without retention stands for an expired document that has none.
    if deleted_at_ms == purge_at_ms == expires_at_ms:
        ending = Ending(Cause.EXPIRED, expires_at_ms)
    named = generation, created_at_ms, expires_at_ms
    return Record(None, Tombstone(deleted_at_ms, purge_at_ms, bool(erased), *named, ending=ending))


def predecessor_in(error: IdempotencyKeyDeleted) -> int | None:
    """Return the number with which a rejected create can follow its key's ended document."""
    ended = ended_record_of(error)
    return None if ended is None else name_as_predecessor(ended)


def other_predecessor_error() -> IdempotencyKeyDeleted:
    """Return the error for a create whose key is free, but lacks the predecessor that it names."""
    return IdempotencyKeyDeleted(
        "the request names a predecessor that is not the key's latest document, so nothing was "
        "stored"
    )


def older_peer_error() -> UpgradeNotFinalized:
    """Return the error for a create with a predecessor, while a process of release 0.9 runs.

    Such a process leaves no trace of a delete, whose retry could then remove the new document.
    """
    return UpgradeNotFinalized(
        "a put cannot reuse a deleted key while a node or a document service of release 0.9 is "
        "running, so nothing was stored; upgrade them all first"
    )


def _has_content_and_subjects_of(held: Create, wanted: Create) -> bool:
    """Whether ``held`` can stand for ``wanted``. It must not lack a subject or the home.

    An erasure would miss a subject that it lacks, and its take would need other regions.
    """
    if held.checksum != wanted.checksum:
        return False
    attributes = decode_attributes(wanted.attributes)
    if attributes.home and attributes.home != decode_attributes(held.attributes).home:
        return False
    subjects = set(attributes.subjects)
    return not subjects or subjects.issubset(decode_attributes(held.attributes).subjects)


def options_for_repeat(options: WriteOptions) -> WriteOptions:
    """Return the options for a create's second attempt, so that only one document results.

    The first attempt's document may be gone already, so the repeat never reuses the key. The first
    attempt may also be slow, and would follow a deleted document of the repeat. So if deleted keys
    are reused, the repeat stores nothing new. If the first attempt may start a later generation,
    the repeat needs an election, or it could store the same document as a first generation too.
    """
    only_replays = options.reuses_deleted_key
    level: QuorumLevel = options.level or ("quorum" if options.reuses_key else "")
    return msgspec.structs.replace(
        options, reuses_key=False, only_replays=only_replays, level=level
    )


def result_of_repeat(wanted: Record, stored: WriteResult) -> WriteResult:
    """Return the result of a create's second attempt, which may have found the first's document."""
    held = stored.record.create
    assert wanted.create is not None
    # That document may have been given a generation, and the traces of its predecessors.
    is_own = held is not None and wanted.create == msgspec.structs.replace(
        held, generation=0, attributes=wanted.create.attributes
    )
    return msgspec.structs.replace(stored, replayed=False) if is_own else stored


def describe_ending(ending: Ending) -> str:
    """Return the clause of an error message that states how a document has ended."""
    return _DESCRIPTION_BY_CAUSE[ending.cause].format(_format_time(ending.at_ms))


def _format_time(unix_ms: int) -> str:
    # Retention may have been set to thousands of years.
    time = datetime.fromtimestamp(min(unix_ms // 1000, _LATEST_UNIX_TIME_S), UTC)
    return f"{time:%Y-%m-%dT%H:%M:%SZ}"


def deleted_or_expired_message(
    until_ms: int, now_ms: int, generation: int = 0, ending: Ending = UNKNOWN_ENDING
) -> str:
    """Format the error message for a deleted or expired document.

    The message states when the key can be used again, unless deleted keys are reused at once.

    Args:
        until_ms: The tombstone's purge time, or the time at which the document expired.
        generation: The document's generation. Any but the first leaves a tombstone when it expires.
    """
    how, is_known = describe_ending(ending), ending.cause is not Cause.UNKNOWN
    if until_ms <= now_ms:
        how = how if is_known else "it was deleted long ago, or it has expired"
        return f"{how}; its key can be reused once it has been removed from disk{_PUT_AFTER_EXPIRY}"
    reuse = f"its key can be reused after {_format_time(until_ms)}"
    if generation:
        return f"{how}; {reuse}{_PUT_AFTER_EXPIRY}"
    return f"{how if is_known else 'a client removed it'}; {reuse}"
