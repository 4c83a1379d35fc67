"""The outputs of the core's build, and how Stele uses them. The test sources are tiny."""

import ctypes
import os
import pickle
import platform
import re
import shutil
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from zipfile import ZipFile

import pytest

from scripts import package
from scripts.corebuild import build as building
from scripts.corebuild import loadcheck
from scripts.corebuild.build import FAILURE, MODULE, NATIVE, NOTICES, build
from scripts.corebuild.commands import BuildError
from scripts.corebuild.compiler import Compiler
from scripts.corebuild.notices import MISSING, notices
from scripts.corebuild.options import ROOT, Options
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
    linked = compiler.toolchain.licences
    assert len(linked) == 0 if "shared" in compiler.toolchain.description else len(linked) >= 5
    outputs = {MODULE, NOTICES} if linked else {MODULE}
    assert {file.name for file in target.iterdir() if file.is_file()} == outputs
    for name in ("LevelDB", "Snappy", "OpenSSL", "libstdc++", "libgcc"):
        assert name not in linked or f"===== {name} =====" in (target / NOTICES).read_text()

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


LINK = """
import pathlib, pickle, sys
compiler, source, target = pickle.load(sys.stdin.buffer)
compiler.link(compiler.compile([source]), target)
"""


@needs_core
@pytest.mark.parametrize("cache", ["cache", "tmp/cache"])
def test_core_is_built_in_a_temporary_directory_that_is_mounted_noexec(cache, source, tmp_path):
    """That is where pip builds. Without a home directory, the cache is there too."""
    noexec = tmp_path / "tmp"
    noexec.mkdir()
    mount = ["sh", "-ec", 'mount -t tmpfs -o noexec tmpfs "$TMPDIR"; "$@"', "-"]
    mounted = ["env", f"TMPDIR={noexec}", "unshare", "--map-root-user", "--mount", *mount]
    if subprocess.run([*mounted, "true"], check=False).returncode:
        pytest.skip("cannot create a mount namespace")
    compiler = Compiler(toolchain(), replace(Options.read(), cache=tmp_path / cache))
    job = pickle.dumps((compiler, source / "b.cc", noexec / MODULE))
    subprocess.run([*mounted, sys.executable, "-c", LINK], input=job, cwd=ROOT, check=True)


def test_build_fails_with_a_remedy_if_every_directory_is_noexec(tmp_path, monkeypatch):
    flags = os.statvfs_result((0,) * 8 + (os.ST_NOEXEC, 0))
    monkeypatch.setattr(os, "statvfs", lambda _: flags)
    with pytest.raises(BuildError, match="mounted noexec; set XDG_CACHE_HOME"):
        loadcheck.check_loads(tmp_path / MODULE, tmp_path)


@needs_core
def test_probe_rejects_a_leveldb_that_is_too_old_for_the_core(options, tmp_path):
    """Otherwise the build would fail later, and would not try the next source."""
    (tmp_path / "leveldb").mkdir()
    (tmp_path / "leveldb" / "db.h").write_text(
        "#define kMinorVersion kActualMinorVersion\n#include_next <leveldb/db.h>\n"
        "#undef kMinorVersion\nnamespace leveldb { constexpr int kMinorVersion = 22; }\n"
    )
    older = replace(options, compile_flags=(f"-I{tmp_path}", *options.compile_flags))
    with pytest.raises(BuildError, match=r"needs LevelDB 1\.23 or later"):
        Compiler(toolchain(), older).check()


#: Each function stays within its buffer for an argument up to 7.
OVERFLOWS = f"""
#include <array>
#include <cstring>
{EXPORTED} char buffer[8];
char buffer[8];
{EXPORTED} int on_stack(int last) {{
  volatile char local[8];
  volatile char* volatile start = local;
  for (int at = 0; at <= last; at++) start[at] = 1;
  return local[0];
}}
{EXPORTED} void in_libc(int last) {{ std::memset(buffer, 0, last + 1); }}
{EXPORTED} int in_container(int last) {{ return std::array<char, 8>{{}}[last]; }}
"""


@needs_core
def test_buffer_overflows_abort_the_process(compiler, source, tmp_path):
    (source / "c.cc").write_text(OVERFLOWS)
    compiler.link(compiler.compile([source / "c.cc"]), tmp_path / MODULE)

    def exit_code(function, last):
        program = f"import ctypes; ctypes.CDLL('./{MODULE}').{function}({last})"
        command = ["sh", "-c", 'ulimit -c 0; exec "$@"', "-", sys.executable, "-Sc", program]
        return subprocess.run(command, cwd=tmp_path, check=False).returncode

    for function in ("on_stack", "in_libc", "in_container"):
        assert (exit_code(function, 7), exit_code(function, 15)) == (0, -signal.SIGABRT), function


@needs_core
@pytest.mark.needs("readelf")
def test_core_has_read_only_relocations_and_no_executable_stack(compiler, source, tmp_path):
    compiler.link(compiler.compile([source / "b.cc"]), tmp_path / MODULE)
    lines = subprocess.check_output(["readelf", "-Wld", tmp_path / MODULE], text=True).splitlines()
    assert [" RW " in line for line in lines if "GNU_STACK" in line] == [True]
    assert all(any(word in line for line in lines) for word in ("GNU_RELRO", "BIND_NOW"))


@needs_core
@pytest.mark.skipif(platform.libc_ver() != ("glibc", "2.36"), reason="releases use glibc 2.36")
def test_core_needs_only_glibc_2_34():
    assert max(map(int, re.findall(rb"GLIBC_2\.(\d+)", (NATIVE / MODULE).read_bytes()))) <= 34


@needs_core
def test_exceptions_unwind_with_the_replacements_for_glibc(compiler, source, tmp_path):
    (source / "c.cc").write_text(
        f"#include <vector>\n{EXPORTED} int c(int at) {{\n"
        "  try { return std::vector<int>(1).at(at); } catch (...) { return 7; }\n}\n"
    )
    compiler.link(compiler.compile([source / "c.cc", NATIVE / "glibc.cc"]), tmp_path / MODULE)
    program = "import ctypes, sys; sys.exit(ctypes.CDLL(sys.argv[1]).c(5))"
    result = subprocess.run([sys.executable, "-c", program, tmp_path / MODULE], check=False)
    assert result.returncode == 7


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
    shutil.copy(NATIVE.parent / "errors.py", native.parent)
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
    monkeypatch.setenv("STELE_REQUIRE_CORE", "1")
    monkeypatch.delenv("STELE_CORE_SOURCES", raising=False)
    with pytest.raises(SystemExit, match=r"No package was made.*system: ") as failure:
        package.build(tmp_path, "1")
    for name in ("shared:", "conda:"):
        assert name not in str(failure.value), "its libraries are not static"
    assert list(tmp_path.iterdir()) == []


def test_make_package_fails_without_a_licence_notice(tmp_path):
    with ZipFile(tmp_path / "stele.whl", "w") as wheel:
        wheel.writestr(f"kvnode/native/{MODULE}", "")
        wheel.writestr(f"kvnode/native/{NOTICES}", notices({"LevelDB": []}))
    with pytest.raises(SystemExit, match="licence file"):
        package.require_core(tmp_path / "stele.whl")
