"""The accounts application of docs/personal-data.md, on ``stele.testing``.

``tests/cluster/test_accounts.py`` runs the same tests on a real cluster while a node is killed.
"""

import pytest
import stele.testing

from tests.examples.accounts import *  # noqa: F403 (these tests run here)
from tests.examples.accounts import Accounts


@pytest.fixture
def accounts():
    with (
        stele.testing.server(secure=True) as url,
        stele.Client(url, token=url.token) as store,
    ):
        yield Accounts(store, {})
