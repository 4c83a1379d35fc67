"""Both distributions work in fresh environments, away from any checkout."""

import sys
from pathlib import Path

import pytest

from scripts.corebuild.build import NOTICES
from scripts.package import build_wheels, copy_tree, run
from tests.native.building import needs_core, toolchain
from tests.packaging.environments import PROGRAM, Environment, started
from tests.support.clusters import routing

#: Fresh environments take most of a minute.
pytestmark = [pytest.mark.cluster, pytest.mark.long]

#: Imports every module but the entry points, which would run.
IMPORT_ALL = """
import importlib, pkgutil, sys
import cluster, docservice, kvnode, stele

for package in (cluster, docservice, kvnode, stele):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        if not module.name.endswith("__main__") and module.name not in sys.argv:
            importlib.import_module(module.name)
print(sorted({"scripts", "tests"} & sys.modules.keys()))
"""


@pytest.fixture(scope="module")
def tree(tmp_path_factory):
    """A repository, to install from."""
    return copy_tree(tmp_path_factory.mktemp("tree"))


@pytest.fixture(scope="module")
def server(tree, tmp_path_factory):
    """An environment with ``stele``, installed from a source distribution."""
    made = Environment(tmp_path_factory.mktemp("server"))
    build = "from setuptools.build_meta import build_sdist; build_sdist('dist')"
    run([sys.executable, "-c", build], tree)
    made.pip("install", "--no-compile", next((tree / "dist").glob("*.tar.gz")))
    return made


@pytest.fixture(scope="module")
def client(tree, tmp_path_factory):
    """An environment with ``stele-client``, installed from the repository."""
    made = Environment(tmp_path_factory.mktemp("client"))
    made.pip("install", "--no-compile", f"git+file://{tree}#subdirectory=docservice")
    return made


@pytest.fixture
def cluster(server, tmp_path):
    with started(server, tmp_path) as made:
        yield made


def test_installed_packages_serve_documents(server, client, cluster):
    """This covers the commands, the document service, and both installations of the client."""
    texts = cluster.directory / "texts.jsonl"
    texts.write_text('{"content": "from a file"}\n')
    cluster.stele("load", str(texts))
    with routing(cluster, server.bin / "python") as router:
        for environment in (server, client):
            for url in (cluster.http_url("a1"), router):
                assert environment.python("-c", PROGRAM, url).endswith(" not-found")


@needs_core
def test_installing_from_source_includes_the_native_core_and_its_licence_notices(server):
    program = "from kvnode.native import core; print(core.__file__)"
    notices = Path(server.python("-c", program)).with_name(NOTICES)
    assert notices.is_relative_to(server.bin.parent)
    if toolchain().licences:  # The system's shared libraries have their own notices.
        assert "The LevelDB Authors" in notices.read_text()


def test_every_installed_module_can_be_imported(server):
    """No module may need a checkout's ``scripts`` or ``tests``."""
    # Only these modules need an extra.
    names = ("s3", "s3_advice", "s3_conditions", "s3_leftovers")
    s3_modules = [f"cluster.backup.storage.{name}" for name in names]
    assert server.python("-c", IMPORT_ALL, *s3_modules) == "[]"
    server.pip("install", "--no-compile", "boto3")
    assert server.python("-c", IMPORT_ALL) == "[]"


def test_server_and_client_install_and_uninstall_independently(tree, client, tmp_path):
    """Both are installed in one environment, in either order."""
    wheels = build_wheels(tree, tmp_path)
    where = "import stele, docservice.client as c; print(stele.__file__, c.__file__, sep='\\n')"

    def whose():
        files = client.python("-c", where).splitlines()
        owners = {"stele-client" if "/stele-client/" in file else "stele" for file in files}
        assert len(owners) == 1, "never a mixture"
        return owners.pop()

    def change(*arguments):
        client.pip(*arguments)
        return whose()

    add = ("install", "--no-deps", "--no-index", "--no-compile")
    remove = ("uninstall", "--yes")
    assert whose() == "stele-client"
    assert change(*add, wheels["stele"]) == "stele"
    assert change(*remove, "stele-client") == "stele"
    assert change(*add, wheels["stele-client"]) == "stele"
    assert change(*remove, "stele") == "stele-client"
