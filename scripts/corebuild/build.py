"""Builds the core into a directory, or records there why it could not be built."""

import shutil
import sys
import textwrap
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from scripts.corebuild.cache import Report
from scripts.corebuild.commands import BuildError
from scripts.corebuild.notices import notices
from scripts.corebuild.options import ROOT, Options
from scripts.corebuild.sources import find_compiler
from scripts.corebuild.toolchain import BUNDLE

NATIVE: Final = ROOT / "kvnode" / "native"
MODULE: Final = "core.abi3.so"
NOTICES: Final = "core.licenses.txt"
#: The reason for a failed build, which ``kvnode.native`` reports when there is no core.
FAILURE: Final = "core.failure.txt"
OUTPUTS: Final = (MODULE, NOTICES, FAILURE, BUNDLE)


def build(target: Path, options: Options, report: Report, source: Path = NATIVE) -> None:
    """Build the core into ``target``. The previous core is removed even if the build fails.

    Raises:
        SystemExit: The build failed, and the options require the core.
    """
    target.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=target, prefix="core.draft-") as scratch:
        draft = Path(scratch).absolute()
        failure = None
        try:
            _build(source, draft, options, report)
            outputs = {file.name for file in draft.iterdir()}
        except (BuildError, OSError) as error:
            if isinstance(error, BuildError):
                sys.stderr.write(error.output)
            failure = str(error)
            (draft / FAILURE).write_text(f"{error}\n", encoding="utf-8")
            outputs = {FAILURE}
        # Running nodes have the old files mapped, so these are replaced and never overwritten.
        if (target / BUNDLE).exists():
            shutil.rmtree(target / BUNDLE)
        for name in reversed(OUTPUTS):
            if name in outputs:
                (draft / name).replace(target / name)
            else:
                (target / name).unlink(missing_ok=True)
    if failure is None:
        return
    if options.required:
        message = (
            f"The native core was not built ({failure}). Fix that (see docs/reference/build.md), "
            "or unset "
            "STELE_REQUIRE_CORE to run in plain Python."
        )
        raise SystemExit(_wrapped(message))
    report(_wrapped(f"the native core was not built, so Stele runs in plain Python ({failure})"))


def _wrapped(message: str) -> str:
    return textwrap.fill(message, 79, break_long_words=False, break_on_hyphens=False)


def _build(source: Path, draft: Path, options: Options, report: Report) -> None:
    if not options.sources:
        raise BuildError("STELE_CORE_SOURCES is none")
    compiler = find_compiler(options, report)
    toolchain = compiler.toolchain
    compiler.link(compiler.compile(list(source.glob("*.cc"))), draft / MODULE)
    compiler.prune()
    if toolchain.licences:
        (draft / NOTICES).write_text(notices(toolchain.licences), encoding="utf-8")
    report(f"built the native core with {toolchain.description}")
    if missing := [name for name, files in toolchain.licences.items() if not files]:
        report(f"warning: {NOTICES} lacks the licences of {', '.join(missing)}")
