"""The core builds from each real source, starting with an empty cache."""

import json
import platform
import shutil
import sys
from pathlib import Path

import pytest

from scripts.corebuild import apt, conda
from scripts.corebuild.build import MODULE, NATIVE, build
from scripts.corebuild.cache import Cache
from scripts.corebuild.commands import BuildError, run
from scripts.corebuild.compiler import Compiler
from scripts.corebuild.options import Options

# They download.
pytestmark = [pytest.mark.long, pytest.mark.usefixtures("system_certificates")]

needs_apt = pytest.mark.needs("apt-get")
needs_gxx = pytest.mark.needs("g++")
needs_pins = pytest.mark.skipif(
    conda.SUBDIRS.get(platform.machine()) not in json.loads(conda.PINS.read_text()),
    reason="no conda packages are pinned for this machine",
)


@pytest.mark.parametrize(
    ("source", "choice"),
    [
        pytest.param(apt, {}, id="apt", marks=[needs_apt, needs_gxx]),
        pytest.param(conda, {"with_compiler": False}, id="conda", marks=[needs_pins, needs_gxx]),
        pytest.param(conda, {"with_compiler": True}, id="conda-compiler", marks=needs_pins),
    ],
)
def test_core_built_with_a_downloaded_toolchain_runs_after_the_cache_is_deleted(
    source, choice, tmp_path
):
    options = Options(tmp_path / "cache")
    toolchain = source.toolchain(options, Cache(options.cache, True, print), **choice)
    assert [name for name, files in toolchain.licences.items() if not files] == []
    compiler = Compiler(toolchain, options)
    compiler.link(compiler.compile(list(NATIVE.glob("*.cc"))), tmp_path / MODULE)
    shutil.rmtree(options.cache)
    assert bytes(options.cache) + b"/conda" not in (tmp_path / MODULE).read_bytes()
    program = (
        "import core; d = core.DB('db', create_if_missing=True); print(d.get(b'k')); d.close()"
    )
    assert run(sys.executable, "-c", program, cwd=tmp_path) == "None\n"


#: Both bindings have the same database open in turn, in one process, whichever is loaded first.
WITH_PLYVEL = """
import importlib, importlib.util, sys
plyvel = "plyvel_next" if importlib.util.find_spec("plyvel_next") else "plyvel"
for number, name in enumerate(["core", plyvel, "core", plyvel][int(sys.argv[1]) :]):
    binding = importlib.import_module(name)
    database = binding.DB(f"db{sys.argv[1]}", create_if_missing=True, compression=None)
    assert database.get(b"key") == (b"%d" % number * 100 if number else None)
    batch = database.write_batch()
    batch.put(b"key", b"%d" % (number + 1) * 100)
    batch.write()
    database.compact_range(start=b"a", stop=b"z")
    database.close()
print(open("/proc/self/maps").read())
"""


@needs_apt
@needs_gxx
def test_core_links_shared_system_libraries_and_works_beside_plyvel(tmp_path):
    """Debian's packages without their archives stand in for a system with only shared libraries."""
    packages = ("libleveldb-dev", "libleveldb1d", "libsnappy1v5", "libssl-dev")
    run("apt-get", "download", *packages, cwd=tmp_path)
    for package in tmp_path.glob("*.deb"):
        run("dpkg-deb", "--extract", package, tmp_path)
    (libraries,) = {file.parent for file in tmp_path.glob("usr/lib/*/libleveldb.so")}
    for archive in libraries.glob("*.a"):
        archive.unlink()
    crypto = libraries / "libcrypto.so"
    installed = Path("/", libraries.relative_to(tmp_path), crypto.readlink().name)
    crypto.unlink()
    crypto.symlink_to(installed)
    include = tmp_path / "usr" / "include"
    options = Options(
        tmp_path / "cache",
        sources=("shared",),
        required=True,
        compile_flags=(f"-I{include}", f"-I{include / libraries.name}"),
        link_flags=(f"-L{libraries}", f"-Wl,--disable-new-dtags,-rpath,{libraries}"),
    )
    build(tmp_path / "native", options, print)
    assert [file.name for file in (tmp_path / "native").iterdir()] == [MODULE]
    for first in "01":
        mapped = run(sys.executable, "-c", WITH_PLYVEL, first, cwd=tmp_path / "native")
        assert f"{libraries}/libleveldb.so" in mapped


@needs_pins
def test_a_conda_package_with_another_hash_is_rejected(tmp_path, monkeypatch):
    (snappy,) = (pin for pin in conda._pins() if "/snappy-" in pin["path"])
    monkeypatch.setattr(conda, "_pins", lambda: [snappy | {"sha256": "0" * 64}])
    with pytest.raises(BuildError) as failure:
        conda.toolchain(Options(tmp_path), Cache(tmp_path, True, print), with_compiler=True)
    assert "mismatch" in str(failure.value)
