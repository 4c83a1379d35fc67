"""Limits a delete to one generation of a key, so that the delete is safe to repeat.

All generations of a key share an id. An unlimited delete that is retried, or that waited on a
paused node, would remove whichever document the key has by then.

Rules
-----
1. A delete of generation N succeeds without writing if the key has a later generation.
2. A caller that does not know the generation sends ``unknown``. That means generation 0, provided
   that the key still has it, and that no generation can follow as a result of the delete. So the
   delete usually takes one request.
3. Otherwise the delete changes nothing, and its error has the generation to send. If the delete
   could free the key, a retry could not tell whether its first attempt had led to the generation
   that it finds.
4. Any other delete promises that the key has no document left. A minority of the replicas may lack
   the latest generation. So if no majority has responded, the delete's outcome is unknown, unless
   it has found a document that nothing can have replaced yet.
"""

from collections.abc import Callable
from typing import Final, Literal

from kvnode.errors import StoreError, Unavailable, WriteTimeout
from kvnode.store import WriteResult

UNKNOWN_GENERATION: Final = "unknown"
#: The generation that a delete is limited to. None deletes whichever the key has.
WantedGeneration = int | Literal["unknown"] | None


class GenerationRequired(StoreError):
    """The delete must be sent again with the key's generation (rule 3)."""

    code = "generation-required"

    def __init__(self, generation: int) -> None:
        super().__init__(f"keys can be reused, so send the delete with generation {generation}")
        self.generation = generation


def require_generation(
    wanted: WantedGeneration, found: int, *, frees_key: bool, is_confirmed: bool
) -> None:
    """Check that a delete can proceed. Raises GenerationRequired or Unavailable.

    Args:
        found: The generation that the delete has read.
        frees_key: Whether the key can be set again as soon as it is deleted.
        is_confirmed: Whether a majority of the replicas responded to the read.
    """
    if wanted == UNKNOWN_GENERATION and (found or frees_key):
        if not is_confirmed:
            # A delete of an outdated generation would succeed, and leave the key's document alone.
            raise Unavailable("only a majority of the replicas can report the key's generation")
        raise GenerationRequired(found)
    if isinstance(wanted, int) and wanted > found:
        raise Unavailable(
            f"the delete is for generation {wanted}, but the replicas that responded have only "
            f"generation {found}; retry, or check the number"
        )


def require_latest_deleted(
    stored: WriteResult, *, is_replaced: bool, is_final: Callable[[], bool]
) -> None:
    """Raise WriteTimeout if a delete that has read no majority may have missed a later generation.

    Args:
        is_replaced: Whether a replica has responded with a later document than the deleted one.
        is_final: Returns whether the delete has read a document that cannot have a successor yet.
    """
    if is_replaced:
        why = (
            "the key has a later document than the replicas that responded in time knew of, and "
            "that one was not deleted"
        )
    elif not (_is_on_majority(stored) or is_final()):
        why = (
            "the delete was stored, but only a majority of the replicas can confirm that the key "
            "has no later document: repeat the delete"
        )
    else:
        return
    raise WriteTimeout(why, acked=stored.acked, required=stored.required)


def _is_on_majority(stored: WriteResult) -> bool:
    return stored.acked - stored.hints > stored.copies // 2
