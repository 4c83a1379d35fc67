"""Starts and stops the node of ``stele serve`` for other commands, without ending its backup.

Only ``stele serve`` runs the follower, and checks a directory against its backup. So:

1. If a service runs that command, the node is started and stopped through the service.
2. Otherwise ``stele up`` and ``stele start`` run it in the background, unless it has a backup.
   Commands that repair the node leave its start to the operator.
"""

import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from rich.console import Console

from cluster.directory import FIRST_NODE, ClusterDirectory
from cluster.errors import CommandError, translate_keyboard_interrupt
from cluster.local import processes
from cluster.runner import Service, remove_serve_options
from cluster.terminal import print_text
from kvnode.runtime.paths import exists

_START_TIMEOUT_S: Final = 300.0
_POLL_INTERVAL_S: Final = 0.05


def start_service(var: ClusterDirectory, service: Service, console: Console) -> processes.Process:
    """Start the service, and wait until it has become the node, which may follow a restore.

    The caller must not hold the directory's lock, because the service takes it.
    """
    progress = "`journalctl -u stele` shows the progress"
    with (
        translate_keyboard_interrupt(f"the service keeps starting; {progress}"),
        console.status("starting the service stele"),
    ):
        pid, deadline_s = service.start(), time.monotonic() + _START_TIMEOUT_S
        while not ((process := processes.find(var, FIRST_NODE)) and process.pid == pid):
            if not exists(Path(f"/proc/{pid}")):
                raise CommandError(
                    f"the service has exited, and systemd keeps trying. {service.describe_log()}"
                )
            if time.monotonic() > deadline_s:
                raise CommandError(f"the service is still starting or restoring; {progress}.")
            time.sleep(_POLL_INTERVAL_S)
    print_text(console, "started the service stele")
    return process


def stop_service(var: ClusterDirectory, console: Console, *, kill: bool = False) -> bool:
    """Stop the directory's service, and return whether it had been started."""
    if var.service is None or not var.service.is_started():
        return False
    with console.status("stopping the service stele"):
        var.service.stop(kill=kill)
    print_text(console, "stopped the service stele; if it is enabled, the next boot starts it")
    return True


@contextmanager
def starting_in_background(var: ClusterDirectory) -> Iterator[None]:
    """Apply the module's rules to a block that starts the node without ``stele serve``."""
    if var.service:
        raise CommandError(f"the service stele runs {FIRST_NODE}. Start it with `stele up`.")
    if var.served_backup is not None:
        raise CommandError(
            f"{FIRST_NODE} was not started, because it serves no client without its backup's "
            f"follower. Start both with {var.rewrite_command('stele up')}."
        )
    yield
    remove_serve_options(var.root)


@contextmanager
def explaining_options_of_service(var: ClusterDirectory) -> Iterator[None]:
    """If a refused start advises options, add how to pass them to the directory's service."""
    try:
        yield
    except CommandError as error:
        # systemd sets this variable for the processes of a service.
        if var.service and "INVOCATION_ID" in os.environ and re.search(r"(?<!\S)--\w", str(error)):
            error.args = (
                f"{error}\nThe service keeps trying with the options in its unit. To add an option "
                f"once, run `stele down`, then `{var.serve_command()} --prepare-only` with that "
                "option, and then `stele up`. To change the backup, run `stele install --backup "
                "TARGET --take-over`.",
            )
        raise
