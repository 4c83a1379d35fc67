"""The native core: optional C++ versions of the steps that cost Python the most.

    core.cc            the module ``kvnode.native.core``, which is built with the installation
    database.cc        Python's classes for databases, as plyvel has them
    writer.cc          the thread that writes batches
    env.cc, pace.h     LevelDB's surroundings, which leave the disk and the processor to requests
    readonly.h         opens a database without writing, for a full disk
    http.cc            parses the head of an HTTP request
    reads.cc           reads a live document from this node's database
    responses.cc       formats the responses to a read and to a create
    documents.cc       the ids and the records of new documents
    records.cc         the plain creates and deletions of a batch, merged with what is stored
    presence.cc        which ids may be stored
    hashtree.cc        the digests of new records in the hash trees
    python.h, bytes.h  what the others need of Python, and how they read bytes
    arguments.h        converts arguments for the functions that run for every request
    codec.h, keys.h, session.cc, representation.cc    bytes that Python describes as well, in the
                       modules of the same names
    blake2b.cc, crc32c.cc, sha256.h    hashes

The rule: each function does one step completely, or declines and changes nothing. Python can do
every step itself, with the same result. The core has no clock and no randomness of its own, and
keeps nothing of a request.
"""

from importlib import import_module
from importlib.resources import files
from importlib.util import find_spec
from typing import Any, Final

#: An older core may be left from before the source was updated.
_INTERFACE: Final = 12


def _load() -> tuple[Any, str]:
    """Return the core, or None and the reason why it is not available."""
    try:
        module = import_module("kvnode.native.core")
    except ModuleNotFoundError:
        failure = files(__name__) / "core.failure.txt"  # written by scripts/corebuild
        cause = f" ({failure.read_text(encoding='utf-8').strip()})" if failure.is_file() else ""
        return None, f"was not built{cause}"
    except ImportError as error:  # For example, it was built for a newer glibc.
        return None, f"cannot be loaded ({error})"
    if getattr(module, "INTERFACE", 0) != _INTERFACE:
        return None, "was built from other source code"
    return module, ""


core, _problem = _load()

#: LevelDB by the classes of plyvel. Where the core wasn't built, plyvel serves, or plyvel-next: the
#: same for releases of Python for which the other has no wheels. All open the same databases.
leveldb: Any = core or import_module("plyvel_next" if find_spec("plyvel_next") else "plyvel")

#: Why the core is not running, and the remedy; empty if it is running.
WITHOUT_CORE: Final = _problem and (
    f"Stele runs in plain Python, which is slower: the native core {_problem}. To build it, run "
    "`make fast` in the checkout or install Stele again; see docs/install.md"
)
