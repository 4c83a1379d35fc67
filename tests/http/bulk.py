"""Sends bulk requests, and checks their summaries."""

import json

from docservice.http.wire.bodies import BulkResponse
from docservice.http.wire.problems import CATALOGUE, Problem


async def bulk(served, *operations, query="", **headers):
    body = json.dumps({"operations": operations}).encode()
    return await served.call("POST", "/documents/_bulk" + query, body, **headers)


def results_of(response):
    """Return the results, after checking them against the response's summary."""
    assert response.status == 200
    answer = response.json(BulkResponse)
    assert answer.errors == any(result.status >= 400 for result in answer.results)
    for result in answer.results:
        assert isinstance(result.problem, Problem) == (result.status >= 400)
        if isinstance(result.problem, Problem):
            assert result.problem.status == result.status == CATALOGUE[result.problem.code].status
    return answer.results
