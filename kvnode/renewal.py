"""Runs ``stele renew`` for the node of ``stele serve``, whose directory has the CA's key.

Rules
-----
1. The renewal starts well before any warning, so a healthy host never reports an expiry.
2. It goes by a time that has certainly passed. Clients would reject a certificate from a clock that
   is ahead. If an operator has confirmed such a clock, its correction causes another renewal.
3. A failure is logged, and retried. The node keeps its certificate meanwhile.
4. A peer may be down during a renewal. So a node with peers also runs the command every hour, and
   the command renews all certificates if any is due.
"""

import asyncio
import subprocess
import threading
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Final

from kvnode.clocks.guard import ClockGuard
from kvnode.follower_process import read_lines
from kvnode.runtime.children import spawn_dependent
from kvnode.runtime.log import Log
from kvnode.security.certificates import Certificates
from kvnode.security.identity import CERTIFICATE_BACKDATING_S

RENEWAL_PERIOD_S: Final = 90 * 86_400
_CHECK_INTERVAL_S: Final = 2.0
_RETRY_INTERVAL_S: Final = 3600.0
_COMMAND_TIMEOUT_S: Final = 120.0


def is_renewal_due(issued_at_s: float, expires_at_s: float, passed_s: float, now_s: float) -> bool:
    """Apply rules 1 and 2. ``passed_s`` is 0 if no time has certainly passed."""
    is_from_future = issued_at_s - CERTIFICATE_BACKDATING_S > now_s
    return bool(passed_s) and (is_from_future or expires_at_s - passed_s < RENEWAL_PERIOD_S)


def is_check_of_peers_due(checked_at_s: float, passed_s: float, now_s: float) -> bool:
    """Apply rules 2 and 4. The command goes by the wall clock, which must therefore be trusted."""
    return now_s - passed_s < _RETRY_INTERVAL_S <= abs(now_s - checked_at_s)


async def keep_renewing(
    command: Sequence[str],
    other_expiry_s: float,
    certificates: Certificates,
    clock: ClockGuard,
    log: Log,
) -> None:
    """Run until cancelled. ``other_expiry_s`` is that of the operator's file, renewed alike."""
    current, retry_at_s, checked_at_s = None, -inf, -inf
    issued_at_s = expires_at_s = 0.0
    while True:
        if certificates.own != current:
            current, issued_at_s = certificates.own, certificates.issued_at_s
            expires_at_s = min(certificates.expiry_times_s["node"], other_expiry_s)
        # ``now_ms`` stays ahead until a correction is confirmed, but TLS goes by the wall clock.
        passed_s, wall_s = clock.earliest_possible_now_ms() / 1000, clock.wall_ms() / 1000
        is_due = is_renewal_due(issued_at_s, expires_at_s, passed_s, wall_s)
        if is_due and clock.monotonic_s() > retry_at_s:
            errors, report = await _run(command)
            certificates.reload_if_changed()
            if certificates.own == current:
                retry_at_s = clock.monotonic_s() + _RETRY_INTERVAL_S
                _log_failure(log, errors or report or "it has timed out")
            else:
                other_expiry_s = inf
        # The clock has a skew for each peer that has responded recently.
        elif clock.skews and is_check_of_peers_due(checked_at_s, passed_s, wall_s):
            checked_at_s = wall_s
            if errors := (await _run(command))[0]:
                _log_failure(log, errors)
        await asyncio.sleep(_CHECK_INTERVAL_S)


def _log_failure(log: Log, cause: str) -> None:
    detail = f"retrying in an hour, or run `stele renew`: {cause}"
    log.warning("certificate.unrenewed", detail=detail)


async def _run(command: Sequence[str]) -> tuple[str, str]:
    """Return a command's errors, or why it cannot start, and the last line of its output."""
    try:
        child = spawn_dependent(command, subprocess.PIPE)
    except OSError as error:
        return str(error), ""
    assert child.stdin is not None
    reports, errors = [""], list[str]()
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(_COMMAND_TIMEOUT_S):
                await asyncio.gather(
                    read_lines(child.stdout, reports.append),
                    read_lines(child.stderr, errors.append),
                )
    finally:
        child.stdin.close()
        threading.Thread(target=child.wait, daemon=True).start()
    return " ".join(errors), reports[-1]
