"""``stele token new`` explains why an older node rejects a scope."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from cluster.admin.api import RequestRejected
from cluster.commands.tokens import new_token
from cluster.errors import CommandError


def test_scope_that_an_older_node_lacks_is_explained():
    rejection = RequestRejected("invalid body: Invalid enum value 'take' - at `$.allow[0]`")
    call = SimpleNamespace(cluster=Mock(send_to_any=Mock(side_effect=rejection)))
    with pytest.raises(CommandError, match="cannot issue the scope take"):
        new_token(call, "shop", "create,take")
