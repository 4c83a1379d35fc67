"""The steps of ``cold_reads``, each of which runs in a new process.

This file is run with the ``kvnode`` of the version that is measured, so it imports nothing else.
"""

import json
import sys
import time
from pathlib import Path
from random import Random
from typing import Any, Final

from kvnode.storage import database

#: The sizes of the rows of a cold document, of a login's code, and of its tombstone.
_DOCUMENT, _CODE, _TOMBSTONE = bytes(1150), bytes(900), bytes(450)
_BATCH: Final = 100
_POLL_S: Final = 0.5


def _cold_key(number: int) -> bytes:
    return b"r" + (number * 0x9E3779B97F4A7C15F39CC0605CEDC835 % (1 << 128)).to_bytes(16)


def _open(directory: Path) -> Any:  # noqa: ANN401 (the core or plyvel)
    # With a random size of the write buffer, the number of flushes would differ between runs.
    vars(database)["_WRITE_BUFFER_JITTER"] = 0.0
    opened = database.open_database(directory)
    if hasattr(opened, "unthrottle"):
        opened.unthrottle()
    return opened


def _cpu_s_when_quiet() -> float:
    used_s = -1.0
    while time.process_time() - used_s > _POLL_S / 500:
        used_s = time.process_time()
        time.sleep(_POLL_S)
    return used_s


def fill(directory: Path, documents: int) -> dict[str, float]:
    """Create a database of cold documents whose levels are merged."""
    database.create_database(directory, {})
    opened, keys = _open(directory), sorted(map(_cold_key, range(documents)))
    for at in range(0, documents, _BATCH):
        rows = dict.fromkeys(keys[at : at + _BATCH], _DOCUMENT)
        database.build_write_batch(opened, {**rows}, sync=False).write()
    opened.compact_range(start=b"", stop=b"\xff")
    _cpu_s_when_quiet()
    opened.close()
    return {}


def log_in(directory: Path, documents: int, logins: int, reads_per_login: int) -> dict[str, float]:
    """Write the rows of logins, read cold documents between them, and return the costs."""
    opened, ids, choices = _open(directory), Random(1), Random(2)
    started_s, read_s = time.process_time(), 0.0
    for _ in range(0, logins, _BATCH):
        keys = [b"r" + ids.randbytes(16) for _ in range(_BATCH)]
        for value in (_CODE, _TOMBSTONE):
            database.build_write_batch(opened, dict.fromkeys(keys, value), sync=False).write()
        keys = [_cold_key(choices.randrange(documents)) for _ in range(_BATCH * reads_per_login)]
        read_s -= time.thread_time()
        for key in keys:
            assert opened.get(key, verify_checksums=True) is not None
        read_s += time.thread_time()
    cpu_s = _cpu_s_when_quiet() - started_s
    levels = opened.get_property(b"leveldb.stats").decode().rpartition("-\n")[2]
    opened.close()
    table_mb = sum(int(level.split()[-1]) for level in levels.splitlines())
    return {"table_mb": table_mb, "cpu_s": cpu_s, "read_s": read_s}


if __name__ == "__main__":
    step, place, *numbers = sys.argv[1:]
    sys.stdout.write(json.dumps(globals()[step](Path(place), *map(int, numbers))))
