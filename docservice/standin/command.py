"""``python -m stele.testing``, which runs the in-memory server for tests in other languages.

It is not a subcommand of ``stele``, because that command needs Linux.
"""

import json
import signal
import time
from argparse import ArgumentParser
from contextlib import ExitStack, suppress
from typing import get_args

from docservice.standin.control import CONTROL_PATH, Fault
from docservice.standin.server import server
from kvnode.model.record import DEFAULT_CONTENT_BYTES_MAX


def _build_parser() -> ArgumentParser:
    parser = ArgumentParser(
        prog="python -m stele.testing",
        description="Serve Stele's API from memory on 127.0.0.1, until Ctrl-C or SIGTERM. Once the "
        "server listens, it prints one line of JSON with its url and a token.",
        epilog='To control the server, POST {"advance_seconds": 60}, {"lose_home": true} or '
        f'{{"fault": FAULT}} to {CONTROL_PATH}. FAULT is '
        f"{', '.join(map(json.dumps, get_args(Fault)))} or null.",
        allow_abbrev=False,
    )
    parser.add_argument(
        "--port", type=int, default=0, help="Port to listen on (default: a free one)."
    )
    parser.add_argument("--secure", action="store_true", help="Reject requests without the token.")
    parser.add_argument(
        "--content-bytes-max",
        type=int,
        default=DEFAULT_CONTENT_BYTES_MAX,
        metavar="N",
        help="Size limit of a document (default: %(default)s).",
    )
    parser.add_argument(
        "--reuse-deleted-keys", action="store_true", help="Let a put set a deleted key again."
    )
    parser.add_argument(
        "--regions",
        type=lambda names: names.split(","),
        action="extend",
        metavar="NAMES",
        help="The cluster's regions, such as a,b. Other homes are rejected (default: any home).",
    )
    return parser


def main() -> None:
    """Run a test server until the process is interrupted or terminated."""
    parser = _build_parser()
    options = parser.parse_args()
    if not 0 <= options.port <= 65535:
        parser.error(f"--port is {options.port}; it must be from 0 to 65535")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt), ExitStack() as running:
        try:
            url = running.enter_context(server(**vars(options)))
        except ValueError as error:
            parser.error(str(error))
        except OSError as error:
            parser.exit(1, f"{parser.prog}: {error.strerror}; choose another --port, or omit it\n")
        print(json.dumps({"url": url, "token": url.token}), flush=True)
        while True:
            # Unlike a wait for a lock, a sleep is interrupted by Ctrl-C on every system. It is
            # short, because a signal that the server's thread receives is handled only after it.
            time.sleep(0.1)
