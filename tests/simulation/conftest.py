import pytest

from kvnode.topology.formats import NEWEST_FORMAT
from tests.simulation.formats import in_format


@pytest.fixture(params=[5, NEWEST_FORMAT], ids="format{}".format)
def each_election(request):
    """Run a scenario twice: with the election of cluster format 5, and with the current one."""
    with in_format(request.param):
        yield
