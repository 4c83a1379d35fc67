"""Application tokens follow the `tokens` value."""

import pytest

from deploy.helm.stele_chart.tokens import Change, Token, changes_for, read_token, rights_of
from kvnode.security.tokens import Grant, Scope, TokenSigner

NOW_S = 2_000_000_000
READ = rights_of({"allow": ["read"]})
WIDE = rights_of({"allow": ["read", "delete"]})
OTHER_TENANT = rights_of({"allow": ["read"], "tenant": "other"})


@pytest.mark.parametrize(
    ("wanted", "granted", "age_days", "changes"),
    [
        (READ, READ, 1, []),
        (READ, READ, 31, [Change.ISSUE]),
        (WIDE, READ, 1, [Change.ISSUE]),
        (READ, WIDE, 1, [Change.REVOKE, Change.ISSUE]),
        (OTHER_TENANT, READ, 1, [Change.REVOKE, Change.ISSUE]),
        (frozenset(), READ, 1, [Change.REVOKE]),
        (frozenset(), frozenset(), 1, []),
    ],
)
def test_tokens_are_revoked_only_when_a_permission_is_removed(wanted, granted, age_days, changes):
    """Regression: a removed application's token kept working for 400 days."""
    token = Token(granted, NOW_S - age_days * 86_400)
    assert changes_for(wanted, granted, token, revoked_s=0, now_s=NOW_S) == changes


@pytest.mark.parametrize("token", [None, Token(READ, NOW_S - 5)])
def test_a_missing_or_revoked_token_is_replaced(token):
    assert changes_for(READ, READ, token, revoked_s=NOW_S - 5, now_s=NOW_S) == [Change.ISSUE]


def test_token_with_more_scopes_than_configured_is_revoked_even_if_the_config_is_unchanged():
    """The record may be older than the token."""
    token = Token(WIDE, NOW_S - 5)
    changes = changes_for(READ, READ, token, revoked_s=0, now_s=NOW_S)
    assert changes == [Change.REVOKE, Change.ISSUE]
    assert changes_for(READ, READ, token, revoked_s=NOW_S, now_s=NOW_S) == [Change.ISSUE]


def test_token_in_a_secret_is_ignored_if_malformed_or_from_another_cluster():
    cluster_id = "ab" * 16
    grant = Grant("shop", "other", frozenset({Scope.READ}), NOW_S, NOW_S + 60)
    secret = {"token": TokenSigner(bytes(32), cluster_id).sign(grant), "ca.crt": "authority"}
    assert read_token(secret, cluster_id, "authority") == Token(OTHER_TENANT, NOW_S)
    assert read_token(secret, "cd" * 16, "authority") is None
    assert read_token(secret, cluster_id, "another authority") is None
    for text in ("", "a.b.c", "a.W10.c"):
        assert read_token({**secret, "token": text}, cluster_id, "authority") is None
