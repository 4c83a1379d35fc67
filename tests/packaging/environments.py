"""Virtual environments with an installed ``stele``, and a cluster that it runs."""

import json
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from scripts.package import PIP, run
from scripts.stage.cluster import LocalCluster
from tests.support.tools import skip_or_fail

QUICK = '[storage]\nballast_bytes = 0\nfsync = "os"\n'
#: Writes and reads a document by each of the client's names.
PROGRAM = """
import sys
import stele
from docservice.client import Client
from docservice.client.errors import NotFound

with stele.Client(sys.argv[1]) as documents:
    created = documents.create("by the short name")
with Client(sys.argv[1]) as documents:
    assert documents.get(created.id).content == "by the short name"
    try:
        documents.get("01890a5d-ac96-774b-bcce-b302099a8057")
    except stele.NotFound as error:
        assert type(error) is NotFound
        print(stele.__version__, error.code)
"""


def find_python(version, to):
    """Find an installed Python, or have micromamba install it into a directory."""
    installed = shutil.which(f"python{version}")
    # The executable may be a shim for a version that is not installed.
    if installed and _succeeds(installed, "-c", ""):
        return Path(installed)
    create = ("create", "--yes", "--quiet", "--prefix", str(to), "--channel", "conda-forge")
    if shutil.which("micromamba") and _succeeds("micromamba", *create, f"python={version}"):
        return to / "bin" / "python"
    return skip_or_fail(f"neither Python {version} nor micromamba is installed")


def _succeeds(*command):
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


class Environment:
    """A separate virtual environment, used from an otherwise empty directory."""

    def __init__(self, directory, python=sys.executable):
        self.directory = directory / "elsewhere"
        self.directory.mkdir()
        self.bin = directory / "venv" / "bin"
        run([python, "-m", "venv", "--without-pip", directory / "venv"], directory)

    def pip(self, *arguments):
        """Install or remove packages, using the test runner's pip."""
        run([sys.executable, *PIP, "--python", self.bin / "python", *arguments], self.directory)

    def python(self, *arguments):
        """Run Python, and return its output."""
        return run([self.bin / "python", *arguments], self.directory).strip()


class InstalledCluster(LocalCluster):
    """A cluster that the installed command runs."""

    def command(self, *arguments):
        """Return the command line for the installed ``stele``."""
        return [str(self.bin / "stele"), *arguments, "--var", "var"]


@contextmanager
def started(environment, directory):
    """One node, ready, and a document that its commands have written and read."""
    cluster = InstalledCluster(directory, nodes=1, config=QUICK)
    cluster.bin = environment.bin
    try:
        cluster.up()
        text = directory / "text"
        text.write_text("hello")
        document = json.loads(cluster.stele("put", str(text), "-o", "json").stdout)["id"]
        assert "hello" in cluster.stele("get", document).stdout
        yield cluster
    finally:
        cluster.close()
