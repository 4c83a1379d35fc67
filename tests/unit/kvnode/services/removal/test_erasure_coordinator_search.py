"""The search before an erasure runs twice, because a hint can move between two nodes' turns."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from kvnode.rpc.erasure_messages import SearchRequest, SearchResult
from kvnode.services.removal.erasure_coordinator import ErasureCoordinator

FOUND, NOTHING = SearchResult(1, None, [bytes(16)]), SearchResult(1, None)


@pytest.mark.parametrize("rounds", [(FOUND, NOTHING), (NOTHING, FOUND), (NOTHING, NOTHING)])
async def test_subject_has_no_documents_only_if_neither_round_finds_one(rounds):
    coordinator = SimpleNamespace(
        _node_state=SimpleNamespace(clock_guard=SimpleNamespace(is_wrong=False)),
        query_all=AsyncMock(side_effect=[{"a1": result} for result in rounds]),
        _unsearched_nodes=dict,
        _admission=SimpleNamespace(require=lambda _: None),
    )
    search = await ErasureCoordinator.search(coordinator, SearchRequest("", bytes(16), None), 1.0)
    assert search.has_certainly_no_documents == (FOUND not in rounds)
