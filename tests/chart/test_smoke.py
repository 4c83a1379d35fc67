"""`helm test` leaves no token behind."""

from contextlib import nullcontext
from unittest.mock import MagicMock

import pytest

from deploy.helm.stele_chart import smoke
from deploy.helm.stele_chart.release import Release


@pytest.mark.parametrize("error", [None, ConnectionRefusedError])
def test_token_is_revoked_whether_or_not_the_test_passes(tmp_path, monkeypatch, error):
    """Regression: `stele doctor` warned that the token was about to expire, and exited with 1."""
    (tmp_path / "operator.stele").write_text('trust = {authority = ""}')
    monkeypatch.setenv("STELE_CLUSTER", str(tmp_path / "operator.stele"))
    admin, connection = MagicMock(), MagicMock()
    connection.request.side_effect = error
    response = connection.getresponse.return_value
    response.status, response.read.return_value = 200, b'{"id": "1", "content": "helm test"}'
    monkeypatch.setattr(smoke, "Admin", lambda *_: admin)
    monkeypatch.setattr(smoke, "_context", lambda *_: None)
    monkeypatch.setattr(smoke, "HTTPSConnection", lambda *_, **__: connection)
    with pytest.raises(error) if error else nullcontext():
        smoke._check(Release("docs", "prod"))
    issue, revocation = (call.args for call in admin.request.call_args_list)
    assert revocation == (0, "DELETE", f"tokens/{issue[3]['name']}")
