"""Counts the calls and bytecodes of a process's main thread, once it has received START_SIGNAL.

The benchmark copies this file to ``sitecustomize.py`` on the nodes' PYTHONPATH, so it must import
nothing of Stele. The counters are in a memory-mapped file beside that copy, named after the process
id. Reading them therefore runs no code in the node.
"""

import mmap
import os
import signal
import struct
import sys
from pathlib import Path
from types import FrameType
from typing import Any, Final

START_SIGNAL: Final = signal.SIGRTMIN
#: The number of calls, and the number of bytecodes.
COUNTERS: Final = struct.Struct("QQ")


def _start_counting(_signal: int, _frame: FrameType | None) -> None:
    with Path(__file__).with_name(str(os.getpid())).open("w+b") as file:
        file.truncate(COUNTERS.size)
        counters = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")

    def count(frame: FrameType, event: str, _: object) -> Any:  # noqa: ANN401 (returns itself)
        if event == "opcode":
            counters[1] += 1
        elif event == "call":
            counters[0] += 1
            frame.f_trace, frame.f_trace_lines, frame.f_trace_opcodes = count, False, True
        return count

    # Python 3.12 reports bytecodes only if a frame has requested them before tracing starts.
    sys._getframe().f_trace_opcodes = True  # noqa: SLF001
    sys.settrace(count)


if __name__ == "sitecustomize":
    signal.signal(START_SIGNAL, _start_counting)
