"""Runs the examples of docs/frameworks.md as sites, and visits them.

Every site has ``start_login``, which returns a link or a code, and ``finish_login``, which returns
the person who is then logged in, ``INVALID`` or ``FAILED``.
"""

import os
import secrets
import subprocess
from contextlib import contextmanager
from typing import NamedTuple

import httpx2

from tests.support.pages import examples_of
from tests.support.project import ROOT

EXAMPLES = {
    example.language: example.code
    for example in examples_of((ROOT / "docs/frameworks.md").read_text())
}
#: The visitor is told that the link or code is not valid.
INVALID = "invalid"
#: The visitor is told that the server has failed.
FAILED = "failed"
PATIENT_S = 60
#: Within this deadline, a client does not wait to retry.
IMPATIENT_S = 0.9


class Store(NamedTuple):
    """How a site reaches Stele."""

    urls: list[str]
    token: str
    ca: str | None = None


class StartFailed(Exception):
    """The site has reported a server error instead of sending a link or a code."""


def new_address():
    return f"{secrets.token_hex(8)}@example.com"


class NodeSite:
    """A site that ``server.mjs`` serves."""

    framework = ""
    scopes = "create,take"

    def __init__(self, url, log):
        self.url, self.log = url, log

    @classmethod
    @contextmanager
    def started(cls, store, request):
        project = request.getfixturevalue("project")
        variables = {"STELE_URLS": ",".join(store.urls), "STELE_TOKEN": store.token}
        variables |= {"NODE_EXTRA_CA_CERTS": store.ca} if store.ca else {}
        log = project / f"{secrets.token_hex(4)}.log"
        with (
            log.open("w") as errors,
            subprocess.Popen(
                ["node", project / "server.mjs", cls.framework],
                env=os.environ | variables,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            ) as process,
        ):
            try:
                url = process.stdout.readline().strip()
                assert url.startswith("http://"), url + log.read_text()
                yield cls(url, log)
            finally:
                process.kill()

    def visitor(self):
        """Return a browser without cookies."""
        options = {"timeout": 2 * PATIENT_S, "trust_env": False, "verify": False}
        return httpx2.Client(base_url=self.url, headers={"Origin": self.url}, **options)

    def mail_to(self, address):
        with self.visitor() as visitor:
            return visitor.get("/mail", params={"to": address.lower()}).text

    def set_deadline(self, seconds):
        with self.visitor() as visitor:
            visitor.get("/deadline", params={"ms": seconds * 1000})


class AuthJs(NodeSite):
    framework = "authjs"

    def start_login(self, address):
        with self.visitor() as visitor:
            form = visitor.get("/api/auth/csrf").json() | {"email": address}
            location = visitor.post("/api/auth/signin/email", data=form).headers["Location"]
        if location.endswith("?error=Configuration"):
            raise StartFailed
        assert "/verify-request" in location
        return self.mail_to(address)

    def finish_login(self, link):
        with self.visitor() as visitor:
            location = visitor.get(link).headers["Location"]
            if session := visitor.get("/api/auth/session").json():
                return session["user"]["email"]
        return {"Verification": INVALID, "Configuration": FAILED}[location.partition("?error=")[2]]


class BetterAuthLinks(NodeSite):
    framework = "better_auth"
    scopes = "create,take,read"

    def start_login(self, address):
        return self._request_mail("sign-in/magic-link", {"email": address})

    def finish_login(self, link):
        with self.visitor() as visitor:
            response = visitor.get(link)
            is_invalid = response.headers.get("Location", "").endswith("?error=INVALID_TOKEN")
            return self._outcome(visitor, response, is_invalid)

    def _request_mail(self, path, body):
        with self.visitor() as visitor:
            status = visitor.post(f"/api/auth/{path}", json=body).status_code
        if status == 500:
            raise StartFailed
        assert status == 200
        return self.mail_to(body["email"])

    def _outcome(self, visitor, response, is_invalid):
        if session := visitor.get("/api/auth/get-session").json():
            return session["user"]["email"]
        assert is_invalid or response.status_code == 500, (response, response.text)
        return INVALID if is_invalid else FAILED


class BetterAuthCodes(BetterAuthLinks):
    def start_login(self, address):
        body = {"email": address, "type": "sign-in"}
        return {
            "email": address,
            "otp": self._request_mail("email-otp/send-verification-otp", body),
        }

    def finish_login(self, code):
        with self.visitor() as visitor:
            response = visitor.post("/api/auth/sign-in/email-otp", json=code)
            return self._outcome(visitor, response, '"INVALID_OTP"' in response.text)
