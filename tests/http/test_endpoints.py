"""A row of the table gives its endpoint a route, a scope and a description."""

import json
import re

import pytest

from docservice.http.endpoints import ENDPOINTS, TABLE, openapi_json, route_of
from docservice.http.wire.routes import BULK_ROUTE
from kvnode.security.tokens import Scope
from kvnode.state.registry import ClusterRegistry
from tests.support.http import bearer, serving

SCOPED = [row for row in TABLE if row.scope is not None]


def path_of(row):
    return re.sub(r"\{\w+\}", "x", row.route)


def test_no_row_hides_another():
    for row in TABLE:
        assert route_of(path_of(row)) is row.route
        assert ENDPOINTS[row.route][row.method] is row


def test_only_bulk_requests_leave_the_scope_to_their_operations():
    assert [row.route for row in TABLE if row.scope is None] == [BULK_ROUTE]


def test_each_description_names_the_scope_of_its_row():
    paths = json.loads(openapi_json(secure=True))["paths"]
    for row in SCOPED:
        described = paths[row.route][row.method.lower()]["description"]
        assert re.findall(r"Needs the scope ([\w-]+)", described) == [row.scope.value]


@pytest.mark.parametrize("sends_session", [False, True])
async def test_token_without_the_scope_is_rejected_and_keeps_its_session(sends_session):
    async with serving(book=ClusterRegistry()) as served:
        created = await served.call("PUT", "/objects/k", b"text", **bearer())
        session = {"Stele_Session": created.headers["stele-session"]} if sends_session else {}
        outcomes = []
        served.metrics.count_secret_outcome = outcomes.append
        for row in SCOPED:
            headers = bearer(Scope.METRICS) | session
            response = await served.call(row.method, path_of(row), **headers)
            assert response.status == 403
            if row.route.startswith("/secrets"):
                assert ("stele-session" in response.headers) == sends_session
                assert outcomes.pop() == "scope-missing"
            elif row.operation == "take" or row.route.startswith("/subjects"):
                assert "stele-session" in response.headers
        assert outcomes == []
