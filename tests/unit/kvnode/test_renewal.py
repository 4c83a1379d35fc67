"""The loop that renews the certificates of a served node."""

import asyncio
from math import inf
from types import SimpleNamespace

from kvnode import renewal

DAY_S = 86_400


async def test_a_certificate_from_a_wrong_clock_is_renewed_once_that_is_corrected(monkeypatch):
    """Regression: the node's own time stayed ahead, and the retry would have waited an hour."""
    wall_s, renewed_on_days = 760 * DAY_S, []
    certificates = SimpleNamespace(reload_if_changed=lambda: None)

    def issue(at_s):
        certificates.own, certificates.issued_at_s = object(), at_s
        certificates.expiry_times_s = {"node": at_s + 820 * DAY_S}

    async def run(_):
        nonlocal wall_s
        issue(wall_s)
        renewed_on_days.append(wall_s // DAY_S)
        wall_s = DAY_S
        return "", ""

    clock = SimpleNamespace(
        now_ms=lambda: 760 * DAY_S * 1000,
        wall_ms=lambda: wall_s * 1000,
        earliest_possible_now_ms=lambda: wall_s * 1000,
        monotonic_s=lambda: 0.0,
        skews={},
    )
    monkeypatch.setattr(renewal, "_run", run)
    monkeypatch.setattr(renewal, "_CHECK_INTERVAL_S", 0)
    issue(0)
    loop = asyncio.create_task(renewal.keep_renewing([], inf, certificates, clock, None))
    for _ in range(10):
        await asyncio.sleep(0)
    assert loop.cancel()
    assert renewed_on_days == [760, 1]
