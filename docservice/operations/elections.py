"""Creates that prefer an election: one winner for each key, without needing a majority.

The replicas elect a key's document only if the write quorum is a majority. Stele's clients prefer
that for a key that their caller has chosen, because another caller may choose the same key.

Rules
-----
1. The first attempt raises the write quorum to a majority. It never lowers it.
2. If too few replicas are reachable, and that attempt has changed nothing, the create is repeated
   at the request's own level. Racing creates may then both be acknowledged.
3. An attempt with an unknown outcome is not repeated, because it may have lost to a rival.
4. The fallback is decided here and not in the client, which knows neither the cluster's default
   level nor what a load balancer has already retried.
"""

from collections.abc import Awaitable, Callable, Sequence

from docservice.consistency import at_least_majority
from docservice.creation import NewDocument
from kvnode.errors import Unavailable
from kvnode.rpc.requests import attempt_deadline_s
from kvnode.store import WriteOptions


async def create_preferring_election[R](
    create_all: Callable[[Sequence[NewDocument], WriteOptions, float], Awaitable[Sequence[R]]],
    wanted: Sequence[NewDocument],
    options: WriteOptions,
    copies: int,
    now_s: float,
    deadline_s: float,
) -> Sequence[R]:
    """Create documents with ``create_all``, and return a result or an error for each."""
    majority = at_least_majority(options, copies)
    if majority.quorum == options.quorum or not wanted or wanted[0].key is None:
        return await create_all(wanted, options, deadline_s)
    results = list(await create_all(wanted, majority, attempt_deadline_s(now_s, deadline_s)))
    if missed := [at for at, result in enumerate(results) if _lacked_majority(result)]:
        repeated = await create_all([wanted[at] for at in missed], options, deadline_s)
        for at, result in zip(missed, repeated, strict=True):
            results[at] = result
    return results


def _lacked_majority(result: object) -> bool:
    return isinstance(result, Unavailable) and result.outcome == "not_applied"
