"""Runs each script at its smallest size, so that a script cannot break unnoticed."""

import json
import os
import shlex
import shutil
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from scripts.corebuild.conda import RATTLER
from scripts.hosts.network import missing
from scripts.memory import __main__ as memory
from scripts.stage.cluster import LocalCluster
from scripts.stage.releases import LAST_RELEASE
from tests.support.project import ROOT
from tests.support.tools import require

# These tests take longest and mostly wait, so they must not queue behind those of other files.
pytestmark = pytest.mark.xdist_group("scripts")

TIMEOUT_S = 1800
#: Each script's arguments, a text in its output, and the programs that it needs.
SMALLEST_RUNS = {
    "bench": ("--only default --rounds 2 --requests 50 --documents 100", "|", ""),
    "bench.clients": ("--documents 20 --rounds 2", "`stele get`", ""),
    "chaos": ("--duration 5 --seed 0 --faults kill", "PASSED", ""),
    "chaos.keys": ("--keys 2 --rounds 4", "PASSED", "envoy"),
    "chaos.takes": ("--documents 20", "No document had two winners.", ""),
    "demo": ("", "a > b", "envoy"),
    "disaster": ("--documents 1000", " 0 violations", ""),
    "erasure": ("--deadline-s 20", "With a deadline of 20 s", ""),
    "erasure.scale": ("--documents 20000", "PASSED", ""),
    "failover": ("--only failback --backlog 100", "a region returns", "envoy"),
    "hosts.story": ("", "the stolen file's access", ""),
    "large": ("--documents 4", "export and load: ok", ""),
    "logins.against": ("HEAD --rounds 1 --rate 10", "CPU µs", "node"),
    "mutants": ("--at kvnode/coordinator/quorum.py --count 1 --minutes 0.2", "mutant", ""),
    "package": ("", "dist/stele.pyz", ""),
    "programs": ("", "killed a1", "ccache haproxy npm"),
    "recovery.disasters": ("--count 1 --kills 1 --only directory --seed 0", "PASSED", ""),
    "recovery.losses": ("--count 4 --seed 0", "PASSED", "minio"),
    "recovery.rollbacks": ("--count 1 --faults 1 --seed 0", "PASSED", ""),
    "scenarios": ("hints-delivered", "1 of 1 passed", ""),
    "upgrade": (f"{LAST_RELEASE.commit} sealing --regions 1 --documents 1000", ": passed", "node"),
    "years.aging": ("--days 10 --logins 2 --users 5", "Last day to first", "cc"),
    "years.bill": ("--only clean-up --documents 100", "The ratio is", "minio"),
}
#: The scripts that have a test of their own in this file.
SEPARATE_RUNS = {
    *("bench.erasure.exposure", "bench.erasure.isolation"),
    *("corebuild.conda_pin", "drill", "kubernetes", "memory", "reference"),
    "screenshot",
}
#: The remaining scripts, each with the file that runs it.
RUN_BY = {
    "bench.bare": "scripts/bench/servers.py",
    "bench.verbs.worker": "scripts/bench/verbs/workers.py",
    "corebuild": "Makefile",
    "corebuild.conda_install": "scripts/corebuild/conda.py",
    "faults": "tests/scripts/test_faults.py",
    # It boots several hosts, and downloads Debian for them.
    "guide": "scripts/faults.py",
    "guide.application": "tests/packaging/test_guide.py",
    "hosts": "tests/cluster/test_chaos.py",
    "hosts.stolen": "scripts/hosts/story.py",
    "install": "tests/packaging/test_package.py",
    "logins.application": "scripts/logins/events.py",
    "logins.guide": "scripts/logins/recipes.py",
    "logins.mixed": "scripts/logins/sick.py",
    "python": "Makefile",
    "programs.clients.django_cache_page": "scripts/programs/scenarios.py",
    "programs.clients.django_login": "scripts/programs/scenarios.py",
    "programs.clients.redis_py": "scripts/programs/scenarios.py",
    "recheck": "tests/scripts/test_recheck.py",
}


def test_every_script_has_a_smoke_test():
    scripts = {
        ".".join(path.relative_to(ROOT / "scripts").with_suffix("").parts).removesuffix(".__main__")
        for path in (ROOT / "scripts").rglob("*.py")
        if path.stem == "__main__" or '\nif __name__ == "__main__":' in path.read_text()
    }
    assert scripts == {*SMALLEST_RUNS, *SEPARATE_RUNS, *RUN_BY}
    for script, runner in RUN_BY.items():
        assert script.rpartition(".")[2] in (ROOT / runner).read_text(), script


@pytest.fixture
def python(tmp_path):
    """Return a function that runs Python, checks its exit code, and returns its output."""

    def run(*arguments, exit_code=0, **variables):
        # At the end of a test run, all processes that use its directory are killed.
        environment = os.environ | {"PYTHONPATH": str(ROOT), "TMPDIR": str(tmp_path)} | variables
        finished = subprocess.run(
            [sys.executable, *arguments],
            cwd=tmp_path,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert finished.returncode == exit_code, finished.stdout
        return finished.stdout

    return run


def with_constants(script, main, **constants):
    """Return Python's arguments for a script whose size or output file has no option."""
    lines = ["from pathlib import PosixPath", f"import scripts.{script} as script"]
    for name, value in constants.items():
        lines += [f"script.{name}  # It must exist.", f"script.{name} = {value!r}"]
    return "-c", "\n".join([*lines, f"raise SystemExit(script.{main}())"])


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.parametrize("script", SMALLEST_RUNS)
def test_script_succeeds_at_its_smallest_size(script, python):
    arguments, expected, programs = SMALLEST_RUNS[script]
    for program in programs.split():
        require(program)
    if script == "hosts.story" and (reason := missing()):
        pytest.skip(f"no test hosts: {reason}")
    assert expected in python("-m", f"scripts.{script}", *shlex.split(arguments))


@pytest.mark.long
@pytest.mark.cluster
def test_logins_outlast_the_loss_of_either_region(python):
    require("envoy")
    assert "Every login succeeded" in python("-m", "scripts.failover", "--only", "logins")


@pytest.mark.long
@pytest.mark.cluster
def test_logins_of_both_clients_outlast_lost_responses(python):
    require("envoy")
    require("node")
    output = python("-m", "scripts.failover", "--only", "clients", "--event", "drop")
    assert "No login failed" in output


@pytest.mark.long
@pytest.mark.cluster
def test_logins_of_both_clients_outlast_a_sick_node(python):
    for program in ("envoy", "node", "ip", "unshare"):
        require(program)
    output = python("-m", "scripts.failover", "--only=sick", "--case=hang8", "--seconds=3")
    assert "No secret was lost" in output


@pytest.mark.long
@pytest.mark.cluster
def test_recipes_of_all_clients_outlast_a_sick_node(python):
    for program in ("envoy", "haproxy", "node", "nft", "ip", "unshare"):
        require(program)
    assert "PASSED" in python("-m", "scripts.failover", "--only=recipes", "--rounds=1")


@pytest.mark.long
@pytest.mark.cluster
def test_drill_restores_a_backup(python, tmp_path):
    with closing(LocalCluster(tmp_path, config="[storage]\nballast_bytes = 0\n")) as cluster:
        cluster.up()
        (tmp_path / "documents.jsonl").write_text('{"content": "a"}\n{"content": "b"}\n')
        cluster.stele("load", str(tmp_path / "documents.jsonl"))
        cluster.stele("backup", str(tmp_path / "backup"))
    assert "2 documents were restored" in python("-m", "scripts.drill", "backup")


@pytest.mark.long
@pytest.mark.cluster
def test_sealing_benchmark_reports_its_table(python):
    sizes = "--rounds", "2", "--requests", "50", "--documents", "200", "--access-log"
    output = python("-m", "scripts.bench", "--only", "sealing", *sizes)
    assert "| create with subject, W=1 " in output
    assert "| start of a node " in output
    assert "| with log x without " in output


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.parametrize(
    ("table", "row"),
    [
        ("history", "sweep per document"),
        ("logins", "deferred work"),
        ("secrets", "killed server: lost codes"),
    ],
)
def test_ageing_benchmark_reports_its_table(table, row, python):
    # PostgreSQL runs as another user, who cannot enter pytest's directories.
    with TemporaryDirectory() as directory:
        Path(directory).chmod(0o711)
        options = "--rounds", "2", "--documents", "200", "--directory", directory
        assert f"| {row}" in python("-m", "scripts.bench", "--only", table, *options)


@pytest.mark.long
@pytest.mark.cluster
def test_exposure_check_reports_its_times(python):
    """Its limit is lifted, because a test must pass on a busy machine."""
    constants = {"_SECRETS": 2, "_EXPOSURE_MAX_S": TIMEOUT_S}
    output = python(*with_constants("bench.erasure.exposure", "main", **constants))
    assert "2 secrets were unreadable" in output


@pytest.mark.long
@pytest.mark.cluster
def test_isolation_benchmark_reports_its_latencies(python):
    """Its limits on latency are lifted, because a test must pass on a busy machine."""
    sizes = {"_HINTS": 400, "_ERASING_S": 12, "_ERASURES_PER_S": 1, "_REQUESTS_PER_S": 20}
    limits = {"_P99_RATIO_MAX": 10**6, "_BASELINE_P99_MAX_S": TIMEOUT_S}
    output = python(*with_constants("bench.erasure.isolation", "main", **sizes, **limits))
    assert "12 subjects erased" in output


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.skipif(not os.access("/sys/fs/cgroup", os.W_OK), reason="cannot create cgroups")
def test_overloaded_nodes_stay_within_their_memory(python):
    """Clients that never read reach the limit at any speed. A busy machine needs long deadlines."""
    config = memory._CONFIG + "[http]\nrequest_timeout_ms = 60000\n"
    deadlines = {"_CONFIG": config, "_RECOVERY_S": 60, "clients._RESPONSE_TIMEOUT_S": 60}
    # Large requests may use 96 MiB, and each client holds at least one response of 1 MB.
    options = "--connections", "120", "--seconds", "5", "--only", "Redis one slow readers"
    output = python(*with_constants("memory.__main__", "main", **deadlines), *options)
    assert "slow readers" in output


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.needs("chromium")
def test_screenshot_is_a_picture(python, tmp_path):
    picture = tmp_path / "console.png"
    python(
        *with_constants("screenshot", "screenshot", _PICTURE=picture, _HEALTHY_S=1, _DEGRADED_S=0)
    )
    assert picture.read_bytes().startswith(b"\x89PNG")


@pytest.mark.long
def test_reference_rewrites_its_pages(python, tmp_path):
    """The pages are in a copy of the scripts and docs, so the test cannot change the source."""
    for folder in ("scripts", "docs", "deploy"):
        shutil.copytree(
            ROOT / folder,
            tmp_path / folder,
            ignore=shutil.ignore_patterns("__pycache__", "node_modules"),
        )
    page = "docs/reference/commands.md"
    (tmp_path / page).write_text((ROOT / page).read_text().replace("| `stele", "| `old"))
    assert (tmp_path / page).read_text() != (ROOT / page).read_text()
    python("-m", "scripts.reference")
    assert (tmp_path / page).read_text() == (ROOT / page).read_text()


@pytest.mark.long
@pytest.mark.usefixtures("system_certificates")
def test_conda_packages_can_be_pinned(python, tmp_path):
    python("-m", "pip", "install", "--target", "rattler-library", "--no-deps", RATTLER)
    pins = tmp_path / "pins.json"
    pins.write_text("{}")
    arguments = with_constants("corebuild.conda_pin", "main", PINS=pins, SUBDIRS={"": "linux-64"})
    python(*arguments, PYTHONPATH=f"{ROOT}:{tmp_path / 'rattler-library'}")
    assert "leveldb" in json.dumps(json.loads(pins.read_text())["linux-64"])


@pytest.mark.long
@pytest.mark.needs("kubectl")
def test_kubernetes_scenarios_start_and_report_an_unreachable_cluster(python, tmp_path):
    """The scenarios themselves need a Kubernetes cluster and an image."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        server = f"http://127.0.0.1:{unused.getsockname()[1]}"
        config = {
            "clusters": [{"name": "test", "cluster": {"server": server}}],
            "contexts": [{"name": "test", "context": {"cluster": "test"}}],
            "current-context": "test",
        }
        (tmp_path / "config").write_text(json.dumps(config))
        output = python(
            "-m", "scripts.kubernetes", exit_code=2, KUBECONFIG=str(tmp_path / "config")
        )
    assert "cannot reach the cluster of KUBECONFIG" in output
