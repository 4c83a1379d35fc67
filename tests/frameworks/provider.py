"""An OpenID Connect provider on Flask and Authlib, with the grant of docs/frameworks.md."""

import sys
from contextlib import contextmanager
from types import SimpleNamespace
from urllib.parse import parse_qsl, urlsplit

import flask
import pytest
import stele
from authlib.integrations.flask_oauth2 import AuthorizationServer
from authlib.oauth2.rfc6749 import ClientMixin
from authlib.oauth2.rfc7636 import CodeChallenge, create_s256_code_challenge
from authlib.oidc.backchannel.session_id import SessionIDClaimMixin
from authlib.oidc.core import AuthorizationSessionMixin, ClaimsParameter, UserInfo
from authlib.oidc.core.grants import OpenIDCode, OpenIDHybridGrant
from joserfc import jwt
from joserfc.jwk import ECKey
from stele.authlib import SteleCodesMixin

from tests.frameworks.sites import EXAMPLES, FAILED, INVALID, PATIENT_S, StartFailed

ISSUER, CALLBACK, VERIFIER = "https://localhost", "https://localhost/callback", "v" * 50
LOGIN_TIME = 1_700_000_000
_KEY = ECKey.generate_key()


class User(SimpleNamespace):
    def get_user_id(self):
        return self.id


class OAuthClient(ClientMixin):
    """A client that may use every flow, but not the scope "admin"."""

    id_token_signed_response_alg = "ES256"

    def __init__(self, client_id):
        self.client_id = client_id

    def get_client_id(self):
        return self.client_id

    def get_default_redirect_uri(self):
        return CALLBACK

    def get_allowed_scope(self, scope):
        return " ".join(name for name in scope.split() if name != "admin")

    def check_endpoint_auth_method(self, method, endpoint):
        return method == "client_secret_basic"

    def _allow(self, _):
        return True

    check_redirect_uri = check_client_secret = check_response_type = check_grant_type = _allow


class Session(AuthorizationSessionMixin):
    def __init__(self, user):
        super().__init__()
        self.user = user

    def get_user(self):
        return self.user

    def get_interaction_time(self, request, interaction):
        return LOGIN_TIME

    def get_acr(self, request):
        return "gold"

    def get_amr(self):
        return ["pwd", "otp"]

    def get_sid(self):
        return "session 7"


class IdTokens:
    """What Authlib needs from an application to issue ID tokens."""

    def exists_nonce(self, nonce, request):
        return False

    def get_client_algorithm(self, client):
        return "ES256"

    def get_client_claims(self, client):
        return {"iss": ISSUER, "aud": [client.get_client_id()]}

    def generate_user_info(self, user, scope, claims):
        return UserInfo(sub=user.id, requested=sorted(claims or ()))


class OpenId(IdTokens, SessionIDClaimMixin, OpenIDCode):
    pass


class HybridGrant(IdTokens, SteleCodesMixin, OpenIDHybridGrant):
    pass


def claims_of(id_token):
    return jwt.decode(id_token, _KEY, ["ES256"]).claims


class Authlib:
    """A site as in ``tests.frameworks.sites``, in this process."""

    scopes = "create,take"

    def __init__(self, store):
        self._store, self.client, self.saved_tokens = store, None, []
        example, users = {}, SimpleNamespace(get=lambda user_id: User(id=user_id))
        with pytest.MonkeyPatch.context() as patch:
            patch.setitem(sys.modules, "app", SimpleNamespace(store=None, users=users))
            exec(EXAMPLES["python"], example)
        self.grant, self._hybrid = example["CodeGrant"], type("Hybrid", (HybridGrant,), {})
        self.set_deadline(PATIENT_S)

        self._app = flask.Flask(__name__)
        self._app.testing = True
        server = AuthorizationServer(
            self._app,
            query_client=OAuthClient,
            save_token=lambda token, _: self.saved_tokens.append(token),
            resolve_jwks=lambda: _KEY,
        )
        server.register_extension(ClaimsParameter())
        server.register_grant(self.grant, [CodeChallenge(), OpenId()])
        server.register_grant(self._hybrid, [CodeChallenge()])

        @self._app.get("/authorize")
        def authorize():
            user = User(id=flask.request.args["user"])
            grant = server.get_consent_grant(session=Session(user))
            return server.create_authorization_response(grant=grant, grant_user=user)

        self._app.post("/token")(server.create_token_response)

    @classmethod
    @contextmanager
    def started(cls, store, request):
        site = cls(store)
        try:
            yield site
        finally:
            site.client.close()

    def set_deadline(self, seconds):
        if self.client:
            self.client.close()
        urls, token, ca = self._store
        retrying = stele.Retrying(try_timeout_s=30)
        self.client = stele.Client(urls, token=token, ca=ca, deadline_s=seconds, retrying=retrying)
        self.grant.stele_client = self._hybrid.stele_client = self.client

    def authorize(self, user, **changes):
        """Return the parameters that the OAuth client's callback receives."""
        query = {"user": user, "client_id": "shop", "response_type": "code", "scope": "openid"}
        query |= {"redirect_uri": CALLBACK, "state": "s", "code_challenge_method": "S256"}
        query |= {"code_challenge": create_s256_code_challenge(VERIFIER)} | changes
        response = self._app.test_client().get(f"{ISSUER}/authorize", query_string=query)
        assert response.location.startswith(CALLBACK), response.text
        location = urlsplit(response.location)
        return dict(
            parse_qsl(location.query if query["response_type"] == "code" else location.fragment)
        )

    def exchange(self, code, client_id="shop", **changes):
        form = {"grant_type": "authorization_code", "code": code, "redirect_uri": CALLBACK}
        form |= {"code_verifier": VERIFIER} | changes
        return self._app.test_client().post(f"{ISSUER}/token", data=form, auth=(client_id, "x"))

    def start_login(self, user):
        received = self.authorize(user)
        if received.get("error") == "temporarily_unavailable":
            raise StartFailed
        return received["code"]

    def finish_login(self, code):
        response = self.exchange(code)
        if response.status_code == 200:
            return claims_of(response.json["id_token"])["sub"]
        return {
            (400, "invalid_grant"): INVALID,
            (500, "server_error"): FAILED,
            (503, "temporarily_unavailable"): FAILED,
        }[response.status_code, response.json["error"]]
