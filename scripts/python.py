"""Downloads Python 3.14 into ``.python`` in the checkout: ``make python``.

This module and those that it imports run on the machine's older Python.
"""

import shutil
import ssl
import sys
from typing import Final

from scripts.corebuild import conda
from scripts.corebuild.cache import Cache
from scripts.corebuild.commands import BuildError
from scripts.corebuild.options import ROOT, Options

_TARGET: Final = ROOT / ".python"
_OTHER_WAY: Final = "Or install Python 3.14 in another way, such as `uv python install 3.14`."


def main() -> None:
    """Install the Python that stele.pyz has, complete and with the checkout's path."""
    options = Options.read()
    try:
        root = conda.runtime(Cache(options.cache, not options.offline, print), _TARGET)
    except BuildError as error:
        sys.exit(f"make python: {error}. Fix that, and repeat the command. {_OTHER_WAY}")
    if root is None:
        sys.exit(f"make python: no Python is pinned for this processor. Use x86-64. {_OTHER_WAY}")
    # The copy lets the user delete the cache at any time.
    if _TARGET.exists():
        shutil.rmtree(_TARGET)
    shutil.copytree(root / "prefix", _TARGET, symlinks=True)
    # Its OpenSSL has no CA certificates, so it gets those that this Python trusts.
    shutil.rmtree(_TARGET / "ssl" / "certs")
    trusted = ssl.get_default_verify_paths()
    for name, path in (("cert.pem", trusted.cafile), ("certs", trusted.capath)):
        if path:
            (_TARGET / "ssl" / name).symlink_to(path)
    print("installed Python 3.14 into .python; repeat your make command")


if __name__ == "__main__":
    main()
