"""Load balancer fixtures.

Tests of a balancer that is not installed are skipped, with the reason.

``make test`` has Envoy, which every cluster can start, and ``make test-long`` HAProxy.
"""

import pytest

from scripts.stage.balancers import ENVOY, HAPROXY, missing


@pytest.fixture(scope="module", params=[ENVOY, pytest.param(HAPROXY, marks=pytest.mark.long)])
def program(request):
    """Name of a balancer that is installed."""
    name = request.param
    if reason := missing(name):
        pytest.skip(reason)
    return name
