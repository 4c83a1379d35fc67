"""The outputs of the core's build, and how Stele uses them. The test sources are tiny."""

import ctypes
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from zipfile import ZipFile

import pytest

from scripts import package
from scripts.corebuild import build as building
from scripts.corebuild.build import FAILURE, MODULE, NATIVE, NOTICES, build
from scripts.corebuild.commands import BuildError
from scripts.corebuild.compiler import Compiler
from scripts.corebuild.notices import MISSING, notices
from scripts.corebuild.options import Options
from tests.native.building import needs_core, toolchain

EXPORTED = 'extern "C" __attribute__((visibility("default")))'


@pytest.fixture
def source(tmp_path):
    files = {
        "a.cc": f'#include "outer.h"\n{EXPORTED} int a() {{ return kValue; }}\n',
        "b.cc": f"{EXPORTED} int b() {{ return 2; }}\n",
        "outer.h": '#include "inner.h"\n',
        "inner.h": "constexpr int kValue = 1;\n",
    }
    (tmp_path / "source").mkdir()
    for name, text in files.items():
        (tmp_path / "source" / name).write_text(text)
    return tmp_path / "source"


@pytest.fixture
def options(tmp_path):
    return replace(Options.read(), cache=tmp_path / "cache")


@pytest.fixture
def compiler(options, monkeypatch):
    """The real toolchain, with an empty object cache."""
    compiler = Compiler(toolchain(), options)
    monkeypatch.setattr(building, "find_compiler", lambda *_: compiler)
    return compiler


@needs_core
def test_only_changed_files_are_compiled_again(compiler, options, source, tmp_path):
    """A change counts through nested headers and through flags, but not through the path."""

    def objects(directory=source, compiler=compiler):
        files = compiler.compile(sorted(directory.glob("*.cc")))
        return {(file.name[0], file.stat().st_ino) for file in files}

    first = objects()
    assert objects(shutil.copytree(source, tmp_path / "elsewhere")) == first
    (source / "inner.h").write_text("constexpr int kValue = 7;\n")
    assert [name for name, _ in objects() - first] == ["a"]
    other_flags = Compiler(toolchain(), replace(options, compile_flags=("-O1",)))
    assert not objects(compiler=other_flags) & objects()


@needs_core
def test_object_files_unused_for_a_month_are_deleted(compiler, source):
    files = compiler.compile([source / "a.cc", source / "b.cc"])
    for file in files:
        os.utime(file, (0, 0))
    used = compiler.compile([source / "a.cc"])
    compiler.prune()
    assert [file for file in files if file.exists()] == used


@needs_core
def test_a_build_replaces_the_outputs_of_the_previous_one(compiler, options, source, tmp_path):
    """A failed build leaves its cause and no outdated core; a successful one, no old cause."""
    target, lines = tmp_path / "target", []
    target.mkdir()
    (target / FAILURE).touch()
    build(target, options, lines.append, source)
    library = ctypes.CDLL(str(target / MODULE))
    assert (library.a(), library.b()) == (1, 2)
    assert {file.name for file in target.iterdir() if file.is_file()} == {MODULE, NOTICES}
    for name in ("LevelDB", "Snappy", "OpenSSL", "libstdc++", "libgcc"):
        assert f"===== {name} =====" in (target / NOTICES).read_text()

    (source / "c.cc").write_text("int c() { return typo; }\n")
    build(target, options, lines.append, source)
    assert [file.name for file in target.iterdir()] == [FAILURE]
    assert "typo" in (target / FAILURE).read_text()
    assert "plain Python" in lines[-1]


@needs_core
def test_build_fails_if_the_library_cannot_be_loaded(compiler, source, tmp_path):
    (source / "c.cc").write_text(f"int absent();\n{EXPORTED} int c() {{ return absent(); }}\n")
    with pytest.raises(BuildError, match="undefined symbol"):
        compiler.link(compiler.compile([source / "c.cc"]), tmp_path / MODULE)


def test_licence_notices_list_each_licence_once_and_flag_missing_texts(tmp_path):
    (tmp_path / "gcc").write_text("GCC's terms")
    text = notices({"libstdc++": [tmp_path / "gcc"], "libgcc": [tmp_path / "gcc"], "Snappy": []})
    assert text.count("GCC's terms") == 1
    assert "===== libgcc =====\n\nSee libstdc++." in text
    assert f"===== Snappy =====\n\n{MISSING}" in text


@pytest.mark.skipif(not Path("/usr/share/common-licenses").exists(), reason="not Debian")
def test_licence_notices_include_texts_from_debian_common_licenses(tmp_path):
    (tmp_path / "copyright").write_text("See /usr/share/common-licenses/Apache-2.0.")
    assert "TERMS AND CONDITIONS" in notices({"OpenSSL": [tmp_path / "copyright"]})


@pytest.mark.parametrize(
    ("file", "content", "reason"),
    [
        ("unrelated", "", "was not built. To build it"),
        (FAILURE, "apt: no network\n", "was not built (apt: no network)."),
        (MODULE, "no library", "core.abi3.so: file too short"),
        ("core.py", "INTERFACE = -1", "was built from other source code"),
    ],
)
def test_missing_native_core_is_reported_with_its_reason(file, content, reason, tmp_path):
    native = tmp_path / "kvnode" / "native"
    native.mkdir(parents=True)
    (native.parent / "__init__.py").touch()
    shutil.copy(NATIVE / "__init__.py", native)
    (native / file).write_text(content)
    # An editable installation would find the checkout's core.
    program = (
        "import sys; sys.meta_path[:] = [f for f in sys.meta_path if 'edit' not in str(f)]\n"
        "import kvnode.native as native; assert native.core is None; print(native.NO_CORE_WARNING)"
    )
    assert reason in subprocess.check_output(
        [sys.executable, "-c", program], cwd=tmp_path, text=True
    )


def test_make_package_fails_without_the_core(tmp_path, monkeypatch):
    monkeypatch.setenv("CXX", "false")
    monkeypatch.setenv("STELE_OFFLINE", "1")
    monkeypatch.delenv("STELE_CORE_SOURCES", raising=False)
    with pytest.raises(SystemExit, match=r"No package was made.*system: ") as failure:
        package.build(tmp_path, "1")
    assert "conda:" not in str(failure.value), "its libraries are not static"
    assert list(tmp_path.iterdir()) == []


def test_make_package_fails_without_a_licence_notice(tmp_path):
    with ZipFile(tmp_path / "stele.whl", "w") as wheel:
        wheel.writestr(f"kvnode/native/{MODULE}", "")
        wheel.writestr(f"kvnode/native/{NOTICES}", notices({"LevelDB": []}))
    with pytest.raises(SystemExit, match="licence file"):
        package.require_core(tmp_path / "stele.whl")
