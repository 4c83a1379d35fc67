"""The npm package installs from its tarball, and its types describe the code and the API."""

import json
import os
import socket
import subprocess
from pathlib import Path
from urllib.request import urlopen

import pytest
import stele
import stele.testing

from docservice.client.errors import CATALOGUE
from docservice.http.wire import bodies, secret_bodies, subject_bodies
from docservice.http.wire.problems import Problem
from kvnode.model.attributes import Attributes
from kvnode.model.secrets import SecretStatus
from scripts.package import run
from scripts.reference import commonjs
from tests.clients.network import url_of
from tests.support.npm import PACKAGE, compile_errors, install_packed_client, link_types_of_node
from tests.support.pages import examples_of, matches_output, section
from tests.support.tools import require

pytestmark = [pytest.mark.needs("node"), pytest.mark.needs("npm"), pytest.mark.xdist_group("npm")]

IMPORT = 'import * as S from "stele-client";\n'
#: Prints the names that the code accepts. Its TypeError for an unknown name lists them.
ACCEPTED_NAMES = """
const client = new S.Stele(process.argv[1]);
const listed = async (call) => {
  try { await call(); } catch (error) { return error.message.split(": ").pop().split(", "); }
};
const methods = Object.getOwnPropertyNames(S.Stele.prototype).filter((m) => m !== "constructor");
const names = {
  "keyof typeof S": Object.keys(S),
  "keyof S.Stele": [...methods, ...Object.keys(client)],
  "keyof S.ClientOptions": await listed(() => new S.Stele(process.argv[1], { unknown: 1 })),
  "S.Consistency": await listed(() => client.get({ key: "k" }, { consistency: "unknown" })),
};
const calls = Object.getOwnPropertyNames(Object.getPrototypeOf(client.secrets)).slice(1);
names["keyof S.Secrets"] = calls;
for (const method of calls) {
  const type = `keyof NonNullable<Parameters<S.Secrets["${method}"]>[1]>`;
  names[type] = await listed(() => client.secrets[method]("", { unknown: 1 }));
}
// Only `session` has no options.
for (const method of methods.filter((name) => name !== "session")) {
  const type = `keyof NonNullable<Parameters<S.Stele["${method}"]>[1]>`;
  names[type] = await listed(() => client[method]([], { unknown: 1 }));
}
for (const op of ["create", "get", "delete"]) {
  const type = `keyof Extract<S.BulkOperation, { op: "${op}" }>`;
  names[type] = await listed(() => client.bulk([{ op, unknown: 1 }]));
}
console.log(JSON.stringify(names));
"""
#: Prints real results, each with the type that it should have.
RESULTS = """
const client = new S.Stele(process.argv[1]), key = "k", subjects = ["ann"], results = [];
const call = async (method, ...args) => {
  const value = await client[method](...args);
  results.push([`Awaited<ReturnType<S.Stele["${method}"]>>`, value]);
  return value;
};
const fail = (promise) =>
  promise.catch((error) => results.push(["Omit<S.SteleError, 'message'>", { ...error }]));
await call("create", new Uint8Array([255]), { mediaType: "image/png", ttlSeconds: 9, subjects });
for (let generation = 0; generation < 2; generation++) {
  await call("put", "text", { key, subjects });
  for (const method of ["head", "get"]) await call(method, { key });
  await call("getMany", new Set([{ key }]));
  await call("getSubjectDocuments", "ann");
  await call("take", { key });
}
await fail(client.get({ key }));
await fail(client.get({ key: "unused" }));
await fail(client.get({ id: "invalid" }));
const create = { op: "create", content: "text", idempotency_key: "b" };
for (const operation of [create, create, { op: "get", key: "b" }]) await call("bulk", [operation]);
await call("bulk", [{ op: "delete", key: "b", erase: true }, { op: "get", key }]);
await call("bulk", [{ op: "get", id: "invalid" }]);
for (const content of ["text", new Uint8Array([255])]) {
  const made = await client.secrets.create(content, { purpose: "p", ttlSeconds: 99, subjects });
  await call("getSubjectDocuments", "ann");
  results.push(["S.CreatedSecret", made]);
  results.push(["S.TakenSecret", await client.secrets.take(made.ticket, { purpose: "p" })]);
  await fail(client.secrets.take(made.ticket, { purpose: "other" }));
}
await call("getErasure", (await call("eraseSubject", "ann")).id);
const withAccessors = (_, value) =>
  value?.data ? { ...value, data: "BYTES", mediaType: value.mediaType } : value;
console.log(JSON.stringify(results, withAccessors));
"""
MISTAKES = (
    'client.create("text", { ttl: 5 })',
    'client.create("text", { ttlSeconds: "5" })',
    'client.put("text", { ttlSeconds: 5 })',
    'client.get("01890a5d-ac96-774b-bcce-b302099a8057")',
    'client.get({ id: "a", key: "b" })',
    'client.take({ key: "k" }, { consistency: "all" })',
    'client.bulk([{ op: "get", key: "k", erase: true }])',
    '(await client.eraseSubject("ann", { missingOk: true })).receipt',
    '(await client.head({ key: "k" })).content',
    'client.secrets.create("text", { purpose: "login" })',
    'client.secrets.create("text", { ttlSeconds: 5 })',
    'client.secrets.take("ticket")',
    '(await client.secrets.status("handle")) === "read"',
    '({ ...(await client.secrets.take("ticket", { purpose: "login" })) }).data',
    '(error: S.SteleError) => error.code === "not_found"',
    '(await client.getMany([{ key: "k" }]))[0].content',
    '({ ...(await client.get({ key: "k" })) }).data',
    '({ ...(await client.getSubjectDocuments("ann")).documents[0] }).mediaType',
)
#: Valid as CommonJS and as an ES module. It passes a document's bytes to the web's APIs.
TYPESCRIPT = """
import { type PlainDocument, Stele, SteleError } from "stele-client";

async function main(url: string) {
  const client = new Stele(url), iv = new Uint8Array(12), aes = { name: "AES-GCM", iv };
  const sized = { ...aes, length: 128 };
  const key = await crypto.subtle.generateKey(sized, false, ["encrypt", "decrypt"]);
  const created = await client.create(await crypto.subtle.encrypt(aes, key, new Uint8Array([7])));
  const document = await client.take(created), { data } = document;
  const copy: PlainDocument = { ...document };
  const [again] = await client.getMany([copy]);
  console.log(
    new Uint8Array(await crypto.subtle.decrypt(aes, key, data))[0],
    (await new Response(data).arrayBuffer()).byteLength,
    new Blob([data]).size,
    again instanceof SteleError ? again.endedBy : again.content,
  );
}
main("URL");
"""
JEST = """
const { Stele, SteleError } = require("stele-client");

test("takes a document once", async () => {
  const client = new Stele("URL", { tryTimeoutMs: 30000, deadlineMs: 30000 });
  const created = await client.create(Buffer.from([255]), { attributes: { media_type: "a/b" } });
  expect((await client.take(created)).data).toEqual(new Uint8Array([255]));
  await expect(client.take(created)).rejects.toBeInstanceOf(SteleError);
}, 60000);

test("fails over, although Node's errors come from another realm", async () => {
  const client = new Stele(["REFUSING", "URL"], { tryTimeoutMs: 30000, deadlineMs: 30000 });
  await expect(client.take({ key: "unused" })).rejects.toMatchObject({ code: "not-found" });
}, 60000);
"""
#: The page and the route handler get separate copies of the module, and share one client.
NEXT_SITE = {
    "store.js": """
import { Stele } from "stele-client";
export const store = (globalThis.store ??= new Stele("URL", { tryTimeoutMs: 30000 }));
""",
    "app/layout.js": "export default ({ children }) => <html><body>{children}</body></html>;",
    "app/notice.js": """
"use client";
export const Notice = ({ document, data }) =>
  <p>{`${document.content} has ${data.length} bytes`}</p>;
""",
    "app/page.js": """
import { store } from "../store.js";
import { Notice } from "./notice.js";
export default async function Page() {
  const document = await store.get({ key: "notice" });
  return <Notice document={{ ...document }} data={document.data} />;
}
""",
    "app/take/route.js": """
import { SteleError } from "stele-client";
import { store } from "../../store.js";
export async function POST() {
  try {
    return new Response((await store.take({ key: "notice" })).data);
  } catch (error) {
    if (!(error instanceof SteleError)) throw error;
    return new Response(error.code);
  }
}
""",
}


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    project = tmp_path_factory.mktemp("project")
    install_packed_client(project)
    return project


@pytest.fixture
def url():
    with stele.testing.server(reuse_deleted_keys=True) as started:
        yield started


def output_of(project, program, url):
    return json.loads(run(["node", "--input-type=module", "-e", IMPORT + program, url], project))


def errors_in(project, lines, *options):
    (project / "check.mts").write_text(IMPORT + "\n".join(lines))
    options = ("--noEmit", "--exactOptionalPropertyTypes", "--module", "nodenext", *options)
    return compile_errors(project, *options, "check.mts")


def test_package_has_the_version_of_stele_and_only_the_client(project):
    installed = project / "node_modules/stele-client"
    assert json.loads((installed / "package.json").read_text())["version"] == stele.__version__
    assert {file.name for file in installed.iterdir()} == {
        "package.json",
        "stele.mjs",
        "stele.d.mts",
        "stele.cjs",
        "stele.d.cts",
        *("authjs.mjs", "authjs.d.mts", "authjs.cjs", "authjs.d.cts"),
    }
    assert (installed / "stele.mjs").read_bytes() == (PACKAGE / "stele.mjs").read_bytes()


def test_commonjs_files_are_up_to_date():
    for file, text in commonjs.files().items():
        assert file.read_text() == text, "run `make reference`"


@pytest.mark.needs("tsc")
@pytest.mark.parametrize(
    ("suffix", "module"), [("cts", "node16"), ("ts", "commonjs"), ("mts", "nodenext")]
)
def test_strict_typescript_compiles_and_runs(project, url, suffix, module):
    (project / f"use.{suffix}").write_text(TYPESCRIPT.replace("URL", url))
    assert compile_errors(project, "--target", "es2022", "--module", module, f"use.{suffix}") == ""
    assert run(["node", f"use.{suffix.replace('ts', 'js')}"], project) == "7 17 17 taken\n"


def test_jest_loads_the_package_with_its_default_configuration(project, url, tmp_path):
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        test = JEST.replace("URL", url).replace("REFUSING", url_of(reserved))
        (project / "client.test.js").write_text(test)
        report = run([require("jest"), "--json", f"--cacheDirectory={tmp_path}"], project)
    assert json.loads(report)["numPassedTests"] == 2


@pytest.mark.long
def test_next_builds_and_serves_a_page_and_a_route_handler(url, tmp_path, monkeypatch):
    program = Path(require("next")).resolve()
    modules = program.parents[3]
    install_packed_client(tmp_path)
    for name in ("next", "react", "react-dom"):
        (tmp_path / "node_modules" / name).symlink_to(modules / name)
    # The bundler follows no link that leaves its root.
    root = os.path.commonpath([modules, tmp_path])
    config = json.dumps({"turbopack": {"root": root}, "experimental": {"cpus": 1}})
    for name, text in (NEXT_SITE | {"next.config.mjs": f"export default {config};"}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text.replace("URL", url))
    monkeypatch.setenv("NEXT_TELEMETRY_DISABLED", "1")
    # The document does not exist yet, so the build passes only if it leaves the page dynamic.
    run([program, "build"], tmp_path)
    with stele.Client(url) as client:
        client.create("hello", key="notice")
    command = [program, "start", "--hostname", "127.0.0.1", "--port", "0"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as server:
        try:
            site = next(word for line in server.stdout for word in line.split() if "://" in word)

            def fetch(path, body=None):
                with urlopen(site + path, body, timeout=120) as response:
                    return response.read().decode()

            assert "<p>hello has 5 bytes</p>" in fetch("/")
            assert [fetch("/take", b"") for _ in range(2)] == ["hello", "deleted"]
        finally:
            server.kill()


@pytest.mark.needs("tsc")
def test_types_have_exactly_the_names_of_the_code_and_of_the_api(project, url):
    def fields(struct):
        return {*struct.__struct_encode_fields__}

    accessors, only_on_request = {"data", "mediaType"}, {"content", "encoding", "attributes"}
    names = output_of(project, ACCEPTED_NAMES, url) | {
        "keyof S.Attributes": fields(Attributes),
        "keyof S.SteleDocument": fields(bodies.Document) | accessors,
        "keyof S.CreatedDocument": fields(bodies.CreatedDocument) - only_on_request | {"replayed"},
        "keyof S.SubjectDocument": fields(subject_bodies.SubjectDocument) | accessors,
        "keyof S.SubjectDocuments": fields(subject_bodies.SubjectDocuments),
        "keyof S.RecoverableDocument": fields(subject_bodies.RecoverableDocument),
        "keyof S.SubjectSecret": fields(secret_bodies.SubjectSecret),
        "keyof S.CreatedSecret": fields(secret_bodies.CreatedSecretResponse),
        "keyof S.TakenSecret": fields(secret_bodies.TakenSecretResponse) | {"data"},
        "S.SecretStatus": {*SecretStatus},
        "keyof S.Erasure": fields(bodies.Erasure),
        # Only the operations of combined calls have their own sessions.
        "keyof S.BulkResult": fields(bodies.BulkResult) - {"session"},
        "keyof S.Problem": fields(Problem),
        "S.ErrorCode": {
            *CATALOGUE,
            "no-response",
            "untrusted",
            "not-stele",
            "take-outcome-unknown",
        },
    }
    # The compiler reports both a missing and a surplus name in such an object.
    lines = [
        f"{json.dumps(dict.fromkeys(sorted(keys), 0))} satisfies Record<{type_}, 0>"
        for type_, keys in names.items()
    ]
    assert errors_in(project, [f"({line});" for line in lines]) == ""


@pytest.mark.needs("tsc")
def test_real_results_have_their_declared_types(project, url):
    lines = [
        f"({json.dumps(value)} satisfies {type_});".replace('"BYTES"', "new Uint8Array()")
        for type_, value in output_of(project, RESULTS, url)
    ]
    assert len(lines) > 20
    assert errors_in(project, lines) == ""


@pytest.mark.needs("tsc")
def test_types_reject_mistakes(project):
    lines = [f"// @ts-expect-error\n{mistake};" for mistake in MISTAKES]
    assert errors_in(project, ['const client = new S.Stele("");', *lines]) == ""


@pytest.mark.needs("tsc")
def test_examples_of_the_manual_compile_and_print_what_it_shows(project, url):
    page = section("docs/clients.md#javascript") + section(
        "docs/reference/clients.md#the-test-server"
    )
    examples = examples_of(page.replace("http://127.0.0.1:8080", url))
    assert [example.language for example in examples] == ["ts", "ts", "ts"]
    link_types_of_node(project)
    for example in examples:
        (project / "example.mts").write_text(example.code)
        options = ("--module", "nodenext", "--lib", "es2022", "--types", "node")
        assert compile_errors(project, *options, "example.mts") == ""
        printed = run(["node", "example.mjs"], project)
        assert matches_output(example.output, printed), printed
