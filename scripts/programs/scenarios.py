"""The checks for each third-party program, before and after its node is killed.

A scenario is a generator. It yields the program's name and version when it is ready for the kill,
and then a summary of its checks. It raises ClusterError if the program misbehaves.
"""

import json
import re
import secrets
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

from scripts.programs.setting import NODE_MODULES, PYTHON, Setting, environment, responds, run
from scripts.stage.cluster import ClusterError, call, wait_until
from scripts.stage.ports import free_ports

_CLIENTS: Final = Path(__file__).parent / "clients"
_SCCACHE_TTL_S: Final = 4
_SCCACHE_EXPIRIES: Final = 3


def _expect(found: object, wanted: object, what: str) -> None:
    if found != wanted:
        raise ClusterError(f"{what}: expected {wanted!r}, got {found!r}")


def _spawn(setting: Setting, *command: str | Path, **variables: str) -> subprocess.Popen[str]:
    pipe = subprocess.PIPE
    process = subprocess.Popen(
        command, env=environment(variables), stdin=pipe, stdout=pipe, stderr=pipe, text=True
    )
    setting.cleanup.enter_context(process)
    setting.cleanup.callback(process.kill)
    return process


def _client(setting: Setting, *command: str | Path, **variables: str) -> Iterator[str]:
    """Run a script that prints a line, waits for a line of input, and prints another."""
    lossy_url = f"redis://127.0.0.1:{setting.lossy_port}"
    process = _spawn(setting, *command, setting.redis_url, LOSSY_URL=lossy_url, **variables)
    assert process.stdout is not None
    if name := process.stdout.readline().strip():
        yield name
    output, errors = process.communicate("killed\n", timeout=120)
    if process.returncode or not name:
        raise ClusterError(f"{command[-1]} exited with code {process.returncode}:\n{errors}")
    yield output.strip()


def redis_py(setting: Setting) -> Iterator[str]:
    return _client(setting, PYTHON, _CLIENTS / "redis_py.py")


def node_redis(setting: Setting) -> Iterator[str]:
    return _client(setting, "node", _CLIENTS / "node_redis.cjs", NODE_PATH=str(NODE_MODULES))


def ioredis(setting: Setting) -> Iterator[str]:
    return _client(setting, "node", _CLIENTS / "ioredis.cjs", NODE_PATH=str(NODE_MODULES))


def django(setting: Setting) -> Iterator[str]:
    return _client(setting, PYTHON, _CLIENTS / "django_login.py")


def django_cache_page(setting: Setting) -> Iterator[str]:
    return _client(setting, PYTHON, _CLIENTS / "django_cache_page.py")


def redis_cli(setting: Setting) -> Iterator[str]:
    def cli(*words: str) -> str:
        return run("redis-cli", "-u", setting.redis_url, *words).strip()

    _expect(cli("SET", "cli:before", "one", "EX", "600"), "OK", "SET")
    yield cli("--version")
    _expect(cli("-3", "SET", "cli:after", "two"), "OK", "SET with RESP3")
    _expect(cli("MGET", "cli:before", "cli:after"), "one\ntwo", "MGET")
    _expect("write-once" in cli("SET", "cli:before", "other"), True, "an overwrite is explained")
    _expect([cli("GETDEL", "cli:before") for _ in range(2)], ["one", ""], "GETDEL twice")
    yield "SET, MGET and GETDEL work; an overwrite is an error"


def snappass(setting: Setting) -> Iterator[str]:
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}/"
    serve = "-m", "flask", "--app", "snappass.main", "run", "--port", str(port)
    _spawn(setting, PYTHON, *serve, REDIS_URL=setting.redis_url, NO_SSL="True")
    wait_until(lambda: responds(url))

    def share() -> tuple[str, str]:
        secret = secrets.token_hex(2000)
        form = urlencode({"password": secret, "ttl": "hour"}).encode()
        request = urllib.request.Request(url, form, {"Accept": "application/json"})
        with urllib.request.urlopen(request, timeout=30) as response:  # noqa: S310 (on loopback)
            return secret, json.load(response)["link"]

    before = share()
    version = run(PYTHON, "-c", "from importlib.metadata import *; print(version('snappass'))")
    yield f"SnapPass {version.strip()}"
    for secret, link in (before, share()):
        _expect(call("GET", link).status, 200, "the preview")
        _expect(secret.encode() in call("POST", link).body, True, "the secret is revealed")
        _expect(call("POST", link).status, 404, "a second reveal")
    yield "secrets from before and after the kill are revealed once"


def ccache(setting: Setting) -> Iterator[str]:
    directory = setting.directory("ccache")

    def build(name: str) -> tuple[dict[str, int], bytes]:
        """Compile with an empty local cache. Returns the remote statistics and the object file."""
        local, source = directory / secrets.token_hex(4), directory / f"{name}.c"
        source.write_text(f"char {name}[50000] = {{1}};\n")
        variables = {"CCACHE_DIR": str(local), "CCACHE_REMOTE_STORAGE": setting.redis_url}
        run("ccache", "cc", "-c", source.name, "-o", "out.o", cwd=directory, **variables)
        statistics = run("ccache", "--print-stats", cwd=directory, **variables)
        pattern = r"^remote_storage_(hit|error|timeout)\t([1-9]\d*)"
        counts = {kind: int(n) for kind, n in re.findall(pattern, statistics, re.MULTILINE)}
        return counts, (directory / "out.o").read_bytes()

    def miss(name: str) -> bytes:
        counts, compiled = build(name)
        _expect(counts, {}, f"the first build of {name}.c")
        return compiled

    before = miss("before")
    yield run("ccache", "--version").splitlines()[0].replace(" version", "")
    for name, compiled in (("before", before), ("after", miss("after"))):
        counts, cached = build(name)
        _expect((list(counts), cached == compiled), (["hit"], True), f"the rebuild of {name}.c")
    yield "objects from before and after the kill are remote cache hits"


def sccache(setting: Setting) -> Iterator[str]:
    if not shutil.which("sccache") or not re.search(r"Redis: +true", run("sccache", "--help")):
        yield "sccache"
        yield "NOT RUN; install a build with Redis support, such as conda-forge's (not Debian 12's)"
        return
    directory, (port,) = setting.directory("sccache"), free_ports(1)
    (directory / "a.c").write_text("char a[50000] = {1};\n")

    def command(*words: str) -> str:
        return run(
            *("sccache", *words),
            cwd=directory,
            SCCACHE_SERVER_PORT=str(port),
            SCCACHE_REDIS_ENDPOINT=setting.redis_url,
            SCCACHE_REDIS_EXPIRATION=str(_SCCACHE_TTL_S),
        )

    def statistics() -> dict[str, Any]:
        found: dict[str, Any] = json.loads(command("--show-stats", "--stats-format=json"))["stats"]
        return found

    def expect_miss_and_hit() -> None:
        # A new server sets a fixed key, and becomes read-only if that fails.
        command("--start-server")
        try:
            command("cc", "-c", "a.c", "-o", "a.o")
            wait_until(lambda: (now := statistics())["cache_writes"] or now["cache_write_errors"])
            command("cc", "-c", "a.c", "-o", "a.o")
            found = statistics()
        finally:
            command("--stop-server")
        counts = [sum(found[name]["counts"].values()) for name in ("cache_misses", "cache_hits")]
        _expect([*counts, found["cache_write_errors"]], [1, 1, 0], "misses, hits and write errors")

    expect_miss_and_hit()
    yield command("--version").strip()
    for _ in range(_SCCACHE_EXPIRIES):
        time.sleep(_SCCACHE_TTL_S)
        expect_miss_and_hit()
    yield f"an object is compiled once and then cached, after each of {_SCCACHE_EXPIRIES} expiries"


def turborepo(setting: Setting) -> Iterator[str]:
    directory, turbo = setting.directory("turbo"), NODE_MODULES / ".bin/turbo"
    files = {
        "package.json": {
            "name": "root",
            "packageManager": f"npm@{run('npm', '--version').strip()}",
            "workspaces": ["app"],
        },
        "package-lock.json": {"name": "root", "lockfileVersion": 3, "packages": {}},
        "turbo.json": {"tasks": {"build": {"inputs": ["source"], "outputs": ["dist/**"]}}},
        "app/package.json": {
            "name": "app",
            "scripts": {"build": "mkdir -p dist && head -c 300000 /dev/urandom > dist/out"},
        },
    }
    (directory / "app").mkdir()
    for name, content in files.items():
        (directory / name).write_text(json.dumps(content))

    def build(source: str, outcome: str) -> bytes:
        (directory / "app/source").write_text(source)
        shutil.rmtree(directory / "app/dist", ignore_errors=True)
        output = run(
            *(turbo, "run", "build", "--cache=remote:rw"),
            cwd=directory,
            TURBO_API=f"http://127.0.0.1:{setting.http_port}/objects",
            TURBO_TEAM="team",
            TURBO_TOKEN="unused",  # noqa: S106 (the cluster needs none, but Turborepo does)
        )
        if outcome not in output:
            raise ClusterError(f"expected a {outcome}, but Turborepo printed:\n{output}")
        return (directory / "app/dist/out").read_bytes()

    before = build("before", "cache miss")
    yield f"Turborepo {run(turbo, '--version').split()[-1]}"
    for source, built in (("before", before), ("after", build("after", "cache miss"))):
        _expect(build(source, "cache hit") == built, True, "the restored output is the same")
    yield "builds from before and after the kill are remote cache hits (/objects)"


#: The clients that keep writing during the kill start last.
SCENARIOS: Final[tuple[Callable[[Setting], Iterator[str]], ...]] = (
    snappass,
    ccache,
    sccache,
    turborepo,
    redis_cli,
    django,
    django_cache_page,
    ioredis,
    node_redis,
    redis_py,
)
