"""Makes time pass for this process and all that it starts (``age.c``)."""

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

DAY_S: Final = 86_400
_VARIABLE: Final = "STELE_AGE_FILE"
_AGE_BYTES: Final = 8


class AgingClock:
    """The clock of a process that ``run_aging`` has started."""

    def __init__(self) -> None:
        self._path, self.age_s = Path(os.environ[_VARIABLE]), 0

    def advance(self, seconds: int) -> None:
        self.age_s += seconds
        # Each process has mapped the file, so it must not be truncated.
        with self._path.open("r+b") as file:
            file.write(self.age_s.to_bytes(_AGE_BYTES, sys.byteorder))


def is_aging() -> bool:
    return _VARIABLE in os.environ


def run_aging(module: str, prefix: Sequence[str] = ()) -> int:
    """Run a script again with this process's arguments, and return its exit code."""
    with tempfile.TemporaryDirectory(prefix="stele-clock-") as name:
        library, age = Path(name, "age.so"), Path(name, "age")
        source = Path(__file__).with_name("age.c")
        subprocess.run(["cc", "-shared", "-fPIC", source, "-o", library, "-ldl"], check=True)
        age.write_bytes(bytes(_AGE_BYTES))
        environment = os.environ | {"LD_PRELOAD": str(library), _VARIABLE: str(age)}
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        with subprocess.Popen(
            [*prefix, sys.executable, "-m", module, *sys.argv[1:]], env=environment
        ) as run:
            try:
                return run.wait()
            except KeyboardInterrupt:
                run.terminate()
                return run.wait()
