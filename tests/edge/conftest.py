"""Load balancer fixtures.

``make test-slow`` has Envoy, which every cluster can start, and ``make test-long`` HAProxy.
"""

import pytest

from scripts.stage.balancers import ENVOY, HAPROXY
from tests.support.tools import require


@pytest.fixture(scope="module", params=[ENVOY, pytest.param(HAPROXY, marks=pytest.mark.long)])
def program(request):
    """Name of a balancer that is installed."""
    require(request.param)
    return request.param
