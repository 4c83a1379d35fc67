"""The examples of the last release's manual work with this tree.

Messages may be reworded and responses may gain fields. So of the output that a page shows for a
command, only the statuses, exit codes and JSON fields must appear.
"""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from urllib.request import urlopen

import pytest
import stele.testing

from scripts.stage.cluster import LocalCluster
from scripts.stage.releases import LAST_RELEASE
from tests.compatibility.accepted import EDITS
from tests.support.clusters import QUICK, Cluster
from tests.support.npm import compile_errors, install_packed_client, link_types_of_node
from tests.support.pages import Example, examples_of, matches_output
from tests.support.project import ROOT
from tests.support.released_tree import released_tree

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("released manual")]
needs_node = [pytest.mark.needs(program) for program in ("node", "npm", "tsc")]

#: The examples of each group form one program. The tutorial is last, as it stops the cluster.
WORKED_PAGES = (
    ("README.md",),
    ("docs/secrets.md", "docs/personal-data.md", "docs/reference/recipes.md"),
    ("docs/documents.md",),
    ("docs/start.md",),
)
#: The release's own tests of docs/examples, of the recipes and of docs/frameworks.md.
SUITES = {
    "examples": ("tests/examples", "--ignore=tests/examples/test_secret_site.py"),
    "frameworks": ("tests/frameworks/test_authlib.py", "tests/frameworks/test_failures.py"),
}
#: The examples do not retry, so a busy machine must not make a request time out.
PATIENT = "[http]\nrequest_timeout_ms = 30000\n"
SEPARATOR = "-- end of example --"
#: A JSON field with any value that is spelled out, a status, or an exit code.
PROMISED = re.compile(r'"\w+":(?:"[^".]*"|\w+)?|^\d{3}$|^exit code \d+$', re.MULTILINE)


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The released manual and its tests, after the upgrade steps, beside this tree's clients."""
    paths = "README.md", "docs", "tests/examples", "tests/frameworks", "tests/support"
    tree: Path = released_tree(
        LAST_RELEASE.commit, tmp_path_factory.mktemp("manual"), *paths, "tests/__init__.py"
    )
    for edit in EDITS:
        text = (tree / edit.file).read_text()
        assert edit.old in text, f"remove {edit} from accepted.py"
        (tree / edit.file).write_text(text.replace(edit.old, edit.new))
    (tree / "deploy").symlink_to(ROOT / "deploy")
    (tree / "scripts").symlink_to(ROOT / "scripts")
    (tree / "pyproject.toml").symlink_to(ROOT / "pyproject.toml")
    return tree


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Three nodes, whose directory looks like a checkout after ``make up``."""
    with closing(Cluster(tmp_path_factory.mktemp("cluster"), config=QUICK + PATIENT)) as cluster:
        (cluster.directory / ".venv").symlink_to(sys.prefix)
        yield cluster


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    project = tmp_path_factory.mktemp("project")
    install_packed_client(project)
    link_types_of_node(project)
    return project


def run(command: list[str], directory: Path) -> str:
    done = subprocess.run(
        command,
        cwd=directory,
        env=os.environ | {"no_proxy": "127.0.0.1"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        timeout=600,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def check_output(example: Example, printed: str) -> None:
    if example.language == "sh":
        missing = [each for each in PROMISED.findall(example.output or "") if each not in printed]
        assert not missing, f"{example.code}\n{printed}"
    elif example.output is not None:
        assert matches_output(example.output, printed), f"{example.code}\n{printed}"


@pytest.mark.parametrize("pages", WORKED_PAGES, ids=lambda pages: pages[0])
def test_shell_and_python_examples(
    tree: Path, cluster: LocalCluster, pages: tuple[str, ...]
) -> None:
    def address(found: re.Match[str]) -> str:
        # The examples kill only a1, so a2 can stand in for the load balancer.
        port = 8102 if found[1] == "8080" else int(found[1])
        return f"127.0.0.1:{cluster.port_base + port - 8000}"

    cluster.restore_all_nodes()
    text = "\n".join((tree / page).read_text() for page in pages)
    examples = examples_of(re.sub(r"(?:localhost|127\.0\.0\.1):(8\d\d\d)", address, text))
    shell, python = ([e for e in examples if e.language == name] for name in ("sh", "python"))
    assert shell or python
    program = "".join(f"{example.code}print('{SEPARATOR}')\n" for example in python)
    script = "".join(f"{example.code}echo '{SEPARATOR}'\n" for example in shell)
    script += f"python -c {shlex.quote(program)}"
    printed = run(["bash", "-e", "-o", "pipefail", "-c", script], cluster.directory)
    for example, output in zip(shell + python, printed.split(SEPARATOR)[:-1], strict=True):
        check_output(example, output)


@pytest.mark.parametrize("suite", ["examples", pytest.param("frameworks", marks=needs_node)])
def test_example_programs(tree: Path, tmp_path: Path, suite: str) -> None:
    options = "-p", "no:cacheprovider", "--tb=short", f"--basetemp={tmp_path / 'tests'}"
    run([sys.executable, "-m", "pytest", *options, *SUITES[suite]], tree)


@pytest.mark.needs("node")
@pytest.mark.needs("npm")
@pytest.mark.needs("tsc")
class TestTypeScript:
    @staticmethod
    def compile(project: Path, code: str) -> list[str]:
        """Return the command that runs a program, which must match this tree's types."""
        (project / "example.mts").write_text(code)
        options = "--module", "nodenext", "--types", "node"
        assert compile_errors(project, *options, "example.mts") == ""
        return ["node", "example.mjs"]

    @pytest.mark.parametrize("page", ["docs/clients.md", "docs/reference/clients.md"])
    def test_examples(self, tree: Path, project: Path, page: str) -> None:
        with stele.testing.server(reuse_deleted_keys=True) as url:
            examples = examples_of((tree / page).read_text().replace("http://127.0.0.1:8080", url))
            assert {example.language for example in examples} == {"ts"}
            for example in examples:
                check_output(example, run(self.compile(project, example.code), project))

    def test_site_reveals_a_secret(self, tree: Path, project: Path) -> None:
        def post(url: str, form: bytes) -> str:
            with urlopen(url, form, timeout=60) as response:
                return str(response.read().decode())

        command = self.compile(project, (tree / "docs/examples/secret_site.mts").read_text())
        with stele.testing.server() as url:
            variables = os.environ | {"PORT": "0", "STELE_URL": url}
            with subprocess.Popen(
                command, cwd=project, env=variables, stdout=subprocess.PIPE, text=True
            ) as server:
                try:
                    assert server.stdout is not None
                    site = server.stdout.readline().strip()
                    links = post(site, b"secret=hunter2&ttl=60")
                    reader, sender = re.findall(r'href="(/\w+/\w+)"', links)
                    assert "hunter2" in post(site + reader, b"")
                    assert ">taken<" in post(site + sender, b"")
                finally:
                    server.kill()
