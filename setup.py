"""Has setuptools build the native core with scripts/corebuild. All else is in pyproject.toml."""

import sys
from contextlib import suppress
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

sys.path.insert(0, str(Path(__file__).parent))


def report(line: str) -> None:
    """Print a line, and also write it to the terminal, because pip hides a build's output."""
    print(line, file=sys.stderr, flush=True)
    if not sys.stderr.isatty():
        # Without a terminal, `pip install -v` shows the line.
        with suppress(OSError), Path("/dev/tty").open("w", encoding="utf-8") as terminal:
            # This replaces the line of pip's spinner, which pip then draws again.
            print(f"\r\033[K  {line}", file=terminal)


class BuildCore(build_ext):
    """Builds the core for a wheel, or in the checkout for an editable installation."""

    def run(self) -> None:
        """Without sources, leave a checkout alone: the Makefile builds its core meanwhile."""
        # These modules need Linux.
        from scripts.corebuild.build import NATIVE, build  # noqa: PLC0415
        from scripts.corebuild.options import Options  # noqa: PLC0415

        options = Options.read()
        if not (self.inplace or self.editable_mode):
            build(Path(self.build_lib, "kvnode", "native"), options, report)
        elif options.sources:
            build(NATIVE, options, report)


if sys.platform == "linux":
    setup(
        # This tags the wheel for the platform. BuildCore finds the source files itself.
        ext_modules=[Extension("kvnode.native.core", [], py_limited_api=True, optional=True)],
        cmdclass={"build_ext": BuildCore},
    )
else:
    # Only the client and stele.testing run here, and they need no native core.
    setup()
