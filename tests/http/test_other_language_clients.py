"""Tests of the JavaScript client in a browser, and of generated clients.

Each program in ``generated/`` uses one of these. Generators and compilers are taken from the path:

    pip install openapi-generator-cli openapi-python-client    (the first one needs Java)
    npm install --global typescript
    micromamba create -p DIR -c conda-forge go
"""

import asyncio
import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from kvnode.state.registry import ClusterRegistry
from kvnode.topology.settings import HttpSettings
from scripts.browser import chromium, open_page
from tests.support.http import bearer, one_loop, serving
from tests.support.project import ROOT

pytestmark = one_loop

MODULE = ROOT / "deploy/javascript/stele.mjs"
#: Calls each method, and returns the results.
USE = r"""
import { Stele } from "./stele.mjs";
export async function use(url, token, deadlineMs) {
  const stele = new Stele(url, { token, deadlineMs });
  const key = 'corp/ann#2 "a+b" %41\\';
  const { id } = await stele.create("é\n", { key, ttlSeconds: 60 });
  const again = await stele.create("é\n", { key, ttlSeconds: 60 });
  const read = await stele.get({ key });
  const [made, got] = await stele.bulk([{ op: "create", content: "b" }, { op: "get", id }]);
  await stele.delete({ id });
  const failed = await stele.get({ key }).catch((error) => error.code);
  const wrong = await stele.get(id).catch((error) => error.message);
  // A browser hides why the handshake with the first server fails, so a take must probe it.
  await new Stele([url.replace("http", "https"), url], { token }).take({ id: made.id });
  return [again.id === id, read.id === id, read.content, made.status, got.status, failed, wrong];
}
"""
USED = [True, True, "é\n", 201, 200, "deleted", "give { id } or { key }"]


@pytest.mark.needs("chromium")
async def test_browser_client_works_cross_origin_with_a_token():
    """The browser sends a preflight, and exposes responses only to the configured origins."""
    files = {"/": "<!doctype html><title>App</title>", "/use.mjs": USE}
    files["/stele.mjs"] = MODULE.read_text()
    token = bearer()["Authorization"].removeprefix("Bearer ")

    async def show(reader, writer):
        with closing(writer):
            path = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode()
            kind = "javascript" if path.endswith(".mjs") else "html"
            head = f"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: text/{kind}\r\n\r\n"
            writer.write((head + files.get(path, "")).encode())

    def look(origin, *urls):
        with chromium() as browser, browser.new_context() as context:
            page = open_page(context, origin, [])
            return page.evaluate(
                """async ([token, allowed, refused]) => {
                  const { use } = await import("/use.mjs");
                  const failed = await use(refused, token, 200).catch((error) => error.code);
                  return [failed, await use(allowed, token)];
                }""",
                [token, *urls],
            )

    async with await asyncio.start_server(show, "127.0.0.1", 0) as pages:
        origin = f"http://127.0.0.1:{pages.sockets[0].getsockname()[1]}"
        mine = HttpSettings(cors_origins=(origin,))
        other = HttpSettings(cors_origins=("https://app.example.com",))
        async with (
            serving(http=mine, book=ClusterRegistry()) as allowed,
            serving(http=other, book=ClusterRegistry()) as refused,
        ):
            urls = [f"http://127.0.0.1:{served.port}" for served in (allowed, refused)]
            assert await asyncio.to_thread(look, origin, *urls) == ["no-response", USED]


PROGRAMS = Path(__file__).parent / "generated"
#: The generated Go client imports this module. Debian's copy spares the test a download.
VALIDATOR = "gopkg.in/validator.v2"
VALIDATOR_SOURCE = Path("/usr/share/gocode/src", VALIDATOR)
#: What a client needs, the program that uses it, and how both are made and run.
CLIENTS = {
    "typescript": (
        ("java", "openapi-generator-cli", "tsc", "node"),
        "use.ts",
        "openapi-generator-cli generate -i openapi.json -o client -g typescript-fetch",
        "tsc --strict --target es2022 --lib es2022,dom --module commonjs use.ts",
        "node use.js URL",
    ),
    "python": (
        ("openapi-python-client",),
        "use.py",
        "openapi-python-client generate --path openapi.json --output-path client --meta none",
        "python use.py URL",
    ),
    "go": (
        ("java", "openapi-generator-cli", "go"),
        "use.go",
        # The generator calls its own variables r.
        "openapi-generator-cli generate -i openapi.json -o client -g go "
        "--parameter-name-mappings r=reads --additional-properties "
        "packageName=stele,withGoMod=false,useOneOfDiscriminatorLookup=true",
        "go mod init stele.test",
        f"go mod edit -require={VALIDATOR}@v2.0.1 -replace={VALIDATOR}=./validator",
        "go run use.go URL",
    ),
}


def copy_validator(directory):
    if not VALIDATOR_SOURCE.is_dir():
        pytest.skip("not installed: golang-gopkg-validator.v2-dev")
    shutil.copytree(VALIDATOR_SOURCE, directory / "validator")
    (directory / "validator" / "go.mod").write_text(f"module {VALIDATOR}\n")


def python_of(generator):
    """The interpreter of a generator's own environment, which has what its clients import."""
    return str(Path(generator).resolve().with_name("python"))


@pytest.mark.long
@pytest.mark.usefixtures("system_certificates")
@pytest.mark.parametrize("language", CLIENTS)
async def test_client_generated_from_the_openapi_document_works(served, tmp_path, language):
    tools, program, *commands = CLIENTS[language]
    found = {tool: shutil.which(tool) for tool in tools}
    if None in found.values():
        pytest.skip(f"not installed: {[tool for tool, path in found.items() if path is None]}")
    if language == "go":
        copy_validator(tmp_path)
    spec = await served.call("GET", "/openapi.json")
    (tmp_path / "openapi.json").write_bytes(spec.body)
    shutil.copy(PROGRAMS / program, tmp_path)
    output = b""
    for command in commands:
        words = command.replace("URL", f"http://127.0.0.1:{served.port}").split()
        if words[0] == "python":
            words[0] = python_of(found[tools[0]])
        process = await asyncio.create_subprocess_exec(
            *words,
            cwd=tmp_path,
            env=os.environ | {"CGO_ENABLED": "0", "GOPROXY": "off"},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        async with asyncio.timeout(300):
            output, _ = await process.communicate()
        assert process.returncode == 0, output.decode()
    assert output.decode().strip().endswith("done")
