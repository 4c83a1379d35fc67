"""The options of the JavaScript adapters, and the CommonJS copy of the one for Auth.js."""

import json

import pytest
import stele
import stele.testing

from scripts.package import run
from tests.support.npm import compile_errors

pytestmark = pytest.mark.xdist_group("frameworks")

#: Valid as CommonJS and as an ES module.
AUTHJS = """
import { Stele } from "stele-client";
import { withSteleTokens } from "stele-client/authjs";

async function main(url: string, token: string) {
  const stele = new Stele(url, { token, deadlineMs: 60000, tryTimeoutMs: 60000 });
  const subjects = async (address: string) => [`FILE:${address}`];
  const own = { getUserByEmail: () => "own" };
  const adapter = withSteleTokens(own, stele, { home: "b", subjects });
  // Two people can get the same short code.
  const expires = new Date(Date.now() + 3600500), code = { token: "FILE", expires };
  for (const identifier of ["ann", "bob"]) {
    await adapter.createVerificationToken({ ...code, identifier });
  }
  const used = await adapter.useVerificationToken({ ...code, identifier: "bob" });
  console.log(adapter.getUserByEmail(), used?.identifier, used?.expires.getTime() === +expires);
  // @ts-expect-error
  () => withSteleTokens(own, stele, { subjects: ["ann"] });
}
main(...(ARGUMENTS as [string, string]));
"""
MISTAKES = {
    "withSteleTokens(stele, own)": "pass the Auth.js adapter of your database",
    "withSteleTokens(own, 'http://127.0.0.1')": "pass new Stele(url)",
    "withSteleTokens(own, stele, { subject: () => [] })": "unknown field subject",
    "withSteleTokens(own, stele, { subjects: ['ann'] })": "subjects is not a function",
    "withSteleTokens(own, stele, { subjects() {} }).createVerificationToken({})": "no subject",
    "withSteleCodes(stele, {})": "secondaryStorage is missing",
    "withSteleCodes(stele, verifying({ storeInDatabase: true }))": "storeInDatabase",
    "withSteleCodes(stele, verifying({ storeIdentifier: 'hashed' }))": "storeIdentifier",
    "withSteleCodes(stele, using({ id: 'magic-link', version: '1.7.6' }))": "1.7.7 or later",
    "withSteleCodes(stele, using({ id: 'email-otp' }))": "1.7.7 or later",
}
PRELUDE = """
import { Stele } from "stele-client";
import { withSteleTokens } from "stele-client/authjs";
import { withSteleCodes } from "./better_auth.mjs";
const stele = new Stele(process.argv[1], { token: process.argv[2], deadlineMs: 60000 });
const own = { getUserByEmail() {} };
const using = (plugin) => ({ secondaryStorage: {}, plugins: [plugin] });
const verifying = (verification) => ({ secondaryStorage: {}, verification });
"""


def output_of(project, url, program):
    return run(["node", "--input-type=module", "-e", PRELUDE + program, url, url.token], project)


@pytest.mark.parametrize(("suffix", "module"), [("cts", "node16"), ("mts", "nodenext")])
def test_authjs_adapter_stores_the_home_and_the_subjects(project, url, suffix, module):
    program = AUTHJS.replace("ARGUMENTS", json.dumps([url, url.token])).replace("FILE", suffix)
    (project / f"use.{suffix}").write_text(program)
    assert compile_errors(project, "--target", "es2022", "--module", module, f"use.{suffix}") == ""
    assert run(["node", f"use.{suffix.replace('ts', 'js')}"], project) == "own bob true\n"
    with stele.Client(url, token=url.token) as client:
        (stored,) = client.get_subject_documents(f"{suffix}:ann").documents
    assert stored.home == "b"
    assert json.loads(stored.content).keys() == {"expires"}


def test_mistakes_are_rejected_with_a_remedy(project, url):
    program = "".join(
        f"try {{ await {call}; console.log('accepted') }} catch (e) {{ console.log(`${{e}}`) }}\n"
        for call in MISTAKES
    )
    lines = output_of(project, url, program).splitlines()
    for line, remedy in zip(lines, MISTAKES.values(), strict=True):
        assert line.startswith("TypeError")
        assert remedy in line


def test_better_auth_storage_replaces_a_live_code(project):
    """Better Auth does that with ``resendStrategy: "reuse"``, and when two sends race."""
    program = """
    const storage = withSteleCodes(stele, verifying({})).secondaryStorage;
    const key = "verification:sign-in-otp-ann@example.com";
    for (const value of ["first", "second"]) await storage.set(key, value, 60);
    console.log(await storage.getAndDelete(key), await storage.get(key));
    """
    with stele.testing.server(secure=True, reuse_deleted_keys=True) as url:
        assert output_of(project, url, program) == "second null\n"


FIXED_CODE = """
const adapter = withSteleTokens(own, stele), code = { identifier: "Ann@x.test", token: "123456" };
let issued = 0;
const issue = () =>
  adapter.createVerificationToken({ ...code, expires: new Date(Date.now() + 300000 + issued++) });
const use = async () => console.log(Boolean(await adapter.useVerificationToken(code)));
"""


@pytest.fixture
def reusing():
    with stele.testing.server(secure=True, reuse_deleted_keys=True) as url:
        yield url


def test_authjs_fixed_code_works_once_each_time_that_it_is_issued(project, reusing):
    steps = "for (const step of [issue, use, use, issue, use, issue, issue, use, use]) await step()"
    expected = ["true", "false", "true", "true", "false"]
    assert output_of(project, reusing, FIXED_CODE + steps).split() == expected


def test_authjs_fixed_code_works_although_the_servers_clock_is_ahead(project, reusing):
    for _ in range(2):
        reusing.advance(100)
        assert output_of(project, reusing, f"{FIXED_CODE} await issue(); await use()") == "true\n"


def test_authjs_fixed_code_names_the_setting_that_it_needs(project, url):
    steps = "await issue(); await use(); await issue().catch((e) => console.log(e.message))"
    assert "set documents.reuse_deleted_keys true" in output_of(project, url, FIXED_CODE + steps)


@pytest.mark.parametrize("earlier_logins", [0, 1], ids=["create", "put"])
@pytest.mark.parametrize(
    "then", ["return send(...request)", "throw new TypeError()"], ids=["resent", "lost"]
)
def test_authjs_code_that_is_used_before_a_retry_stays_used(project, reusing, earlier_logins, then):
    steps = "await issue(); await use();" * earlier_logins
    steps += """
    const send = fetch;
    globalThis.fetch = async (...request) => {
      const response = await send(...request);
      if (!response.ok || !Buffer.from(request[1].body).includes("expires")) return response;
      globalThis.fetch = send;
      await use();
      THEN;
    };
    await Promise.allSettled([issue()]);
    await use();
    """.replace("THEN", then)
    assert output_of(project, reusing, FIXED_CODE + steps).split()[-2:] == ["true", "false"]


@pytest.mark.parametrize("spelling", ["Ann@x.test", "ann@x.test"])
def test_authjs_link_is_voided_by_either_spelling_of_its_address(project, reusing, spelling):
    steps = f"await issue(); await stele.eraseSubject('{spelling}'); await use()"
    assert output_of(project, reusing, FIXED_CODE + steps) == "false\n"


def test_better_auth_sends_nothing_that_would_bypass_stele(project, url):
    """Patterns that match no key stand for a version that has renamed its keys."""
    example = (project / "better_auth.mjs").read_text()
    (project / "outdated.mjs").write_text(example.replace("/^verification:", "/^renamed:"))
    program = """
    import { betterAuth } from "better-auth";
    import { emailOTP, magicLink } from "better-auth/plugins";
    import * as outdated from "./outdated.mjs";
    const send = () => console.log("sent");
    const { api } = betterAuth(outdated.withSteleCodes(stele, {
      baseURL: "http://localhost",
      secondaryStorage: new Map(),
      plugins: [magicLink({ sendMagicLink: send }), emailOTP({ sendVerificationOTP: send })],
    }));
    const request = { body: { email: "ann@x.test", type: "sign-in" }, headers: new Headers() };
    for (const call of [api.signInMagicLink, api.sendVerificationOTP]) {
      await call(request).catch((error) => console.log(error.message));
    }
    """
    lines = output_of(project, url, program).splitlines()
    assert ["would bypass Stele" in line for line in lines] == [True, True]


def test_better_auth_infers_its_api_through_the_wrapper(project):
    (project / "inferred.mts").write_text("""
    import { betterAuth } from "better-auth";
    import { magicLink } from "better-auth/plugins";
    import { withSteleCodes } from "./better_auth.mjs";
    const auth = betterAuth(withSteleCodes(null, { plugins: [magicLink({ sendMagicLink() {} })] }));
    export const call = auth.api.signInMagicLink;
    """)
    options = "--noEmit", "--allowJs", "--skipLibCheck", "--module", "nodenext"
    assert compile_errors(project, *options, "inferred.mts") == ""
