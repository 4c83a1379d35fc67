"""``stele.authlib`` keeps everything that Authlib checks, or puts into a token."""

import json
import subprocess
import sys
from types import SimpleNamespace

import pytest
from stele.authlib import SteleCodesMixin

from tests.frameworks.provider import CALLBACK, LOGIN_TIME, Authlib, claims_of
from tests.frameworks.sites import FAILED, INVALID, Store


@pytest.fixture
def site(url, request):
    with Authlib.started(Store([url], url.token), request) as started:
        yield started


def test_id_token_has_the_details_of_the_login(site):
    requested = json.dumps({"id_token": {"email": None}})
    code = site.authorize("Zoë", nonce="n\N{SNOWMAN}", claims=requested)["code"]
    expected = {"sub": "Zoë", "nonce": "n\N{SNOWMAN}", "auth_time": LOGIN_TIME, "acr": "gold"}
    expected |= {"amr": ["pwd", "otp"], "sid": "session 7", "requested": ["email"]}
    claims = claims_of(site.exchange(code).json["id_token"])
    assert {name: claims.get(name) for name in expected} == expected


def test_token_has_the_allowed_scope_instead_of_the_requested_one(site):
    token = site.exchange(site.authorize("ann", scope="mail admin")["code"]).json
    assert (token["scope"], "id_token" in token) == ("mail", False)


@pytest.mark.parametrize(
    "change",
    [{"code_verifier": "w" * 50}, {"code_verifier": ""}, {"redirect_uri": f"{CALLBACK}/other"}],
)
def test_failed_check_issues_no_token_and_uses_the_code_up(site, change):
    code = site.start_login("ann")
    assert site.exchange(code, **change).status_code == 400
    assert (site.finish_login(code), site.saved_tokens) == (INVALID, [])


def test_other_client_or_server_can_neither_use_a_code_nor_use_it_up(site, monkeypatch):
    code = site.start_login("ann")
    assert site.exchange(code, client_id="x" * 500).json["error"] == "invalid_grant"
    with monkeypatch.context() as patch:
        patch.setattr(site.grant, "CODE_PURPOSE", "other server")
        assert site.finish_login(code) == INVALID
    assert site.finish_login(code) == "ann"


def test_forged_code_is_invalid(site):
    shared = site.client.secrets.create("{}", purpose="share", ttl_seconds=60)
    code = site.start_login("ann")
    for forged in "x", "\0é" * 5000, code[:-1], code + "A" * 20_000, shared.ticket, shared.handle:
        assert site.finish_login(forged) == INVALID


def test_hybrid_flow_issues_a_code_that_the_code_grant_accepts(site):
    received = site.authorize("ann", response_type="code id_token", nonce="n")
    assert claims_of(site.exchange(received["code"]).json["id_token"])["nonce"] == "n"


@pytest.mark.parametrize("response_type", ["code", "code id_token"])
@pytest.mark.parametrize("length", [3000, 50_000])
def test_oversized_request_is_reported_to_the_oauth_client(site, response_type, length):
    received = site.authorize("ann", response_type=response_type, nonce="n" * length)
    assert (received["error"], received["state"]) == ("invalid_request", "s")


def test_code_of_a_region_that_is_down_is_temporarily_unavailable(site, url, caplog):
    code = site.start_login("ann")
    with url.failing("home-unavailable"):
        assert site.exchange(code).json["error"] == "temporarily_unavailable"
        assert site.finish_login(site.start_login("bob")) == "bob"
    assert "home-unavailable" in caplog.text
    assert code not in caplog.text
    assert site.finish_login(code) == "ann"


def test_rejected_stele_token_is_a_server_error(site, url, request, caplog):
    code = site.start_login("ann")
    with Authlib.started(Store([url], "wrong"), request) as misconfigured:
        assert misconfigured.authorize("ann")["error"] == "server_error"
        assert misconfigured.finish_login(code) == FAILED
    assert "unauthorized" in caplog.text


def test_application_can_name_other_subjects(site):
    site.grant.get_subjects = lambda _, user: [f"user:{user.id}"]
    code = site.start_login("42")
    assert site.client.erase_subject("user:42").documents == 1
    assert site.finish_login(code) == INVALID


def test_code_that_stele_has_not_generated_is_not_issued(site):
    site.grant.generate_authorization_code = lambda _: "mine"
    with pytest.raises(TypeError, match="do not override generate_authorization_code"):
        site.start_login("ann")


def test_client_does_not_need_authlib():
    program = "import sys; sys.modules['authlib'] = None; import stele, stele.authlib"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_django_user_is_identified_by_its_primary_key():
    grant = SteleCodesMixin()
    assert grant.get_subjects(SimpleNamespace(pk=42)) == ["42"]
    assert grant.get_subjects(SimpleNamespace(pk=42, get_user_id=lambda: "ann")) == ["ann"]
    with pytest.raises(TypeError, match="pass a saved user"):
        grant.get_user_id(SimpleNamespace(pk=None))
