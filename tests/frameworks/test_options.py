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
}
PRELUDE = """
import { Stele } from "stele-client";
import { withSteleTokens } from "stele-client/authjs";
import { withSteleCodes } from "./better_auth.mjs";
const stele = new Stele(process.argv[1], { token: process.argv[2], deadlineMs: 60000 });
const own = { getUserByEmail() {} };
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
