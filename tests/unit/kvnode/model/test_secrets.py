"""The status of a secret, for every combination of three replicas' reports."""

from itertools import combinations, product

from kvnode.model.endings import Cause, Ending
from kvnode.model.record import Record, Tombstone, merge
from kvnode.model.secrets import (
    SecretReport,
    SecretStatus,
    decide_status,
    tombstone_of_expired_secret,
)

EXPIRES_MS, RETENTION_MS = 1000, 5000
_TOMBSTONES = {cause: Tombstone(500, 5500, True, ending=Ending(cause, 500)) for cause in Cause}
BLIND = _TOMBSTONES[Cause.ERASED].as_blind()
LIVE, ABSENT = SecretReport(None, EXPIRES_MS), SecretReport()
_REPORTS = [
    SecretReport(tombstone, expires_at_ms, is_reserved)
    for tombstone, expires_at_ms in [
        *((tombstone, 0) for tombstone in (*_TOMBSTONES.values(), BLIND, None)),
        (None, EXPIRES_MS),
    ]
    for is_reserved in (False, True)
]


def decide(*reports, now_ms=900):
    return decide_status(
        dict(enumerate(reports)),
        lambda replicas: len(replicas) >= 2,
        now_ms=now_ms,
        passed_ms=now_ms - 100,
        retention_ms=RETENTION_MS,
    )


def _is_taken(report):
    return report.tombstone is not None and report.tombstone.ending.cause is Cause.TAKEN


def test_withdrawn_or_expired_is_reported_only_if_no_take_has_won_or_can_win():
    seen = set()
    for replicas, now_ms in product(product(_REPORTS, repeat=3), (900, 2000)):
        # A replica may have voted if it has a take's tombstone, and may still vote if it is
        # reserved or has no tombstone.
        voters = sum(_is_taken(r) or r.is_reserved or r.tombstone is None for r in replicas)
        for responses in (replicas, *combinations(replicas, 2)):
            status = decide(*responses, now_ms=now_ms)
            seen.add(type(status) if isinstance(status, Record) else status)
            if status in (SecretStatus.WITHDRAWN, SecretStatus.EXPIRED):
                assert voters < 2, responses
            elif status is SecretStatus.TAKEN:
                assert sum(map(_is_taken, replicas)) >= 2
            elif status is SecretStatus.WAITING:
                assert now_ms < EXPIRES_MS
                assert sum(r.tombstone is not None for r in replicas) < 2
    assert seen == {*SecretStatus, Record}


def test_storing_the_returned_tombstone_settles_the_status_once_the_reservations_have_ended():
    for responses in product(_REPORTS, repeat=2):
        wanted = decide(*responses, now_ms=2000)
        if isinstance(wanted, Record):
            stored = [merge(wanted, Record(None, r.tombstone)).tombstone for r in responses]
            assert isinstance(decide(*map(SecretReport, stored), now_ms=2000), SecretStatus)


def test_expiry_is_reported_only_after_it_has_passed_on_every_clock():
    assert decide(LIVE, ABSENT, now_ms=EXPIRES_MS - 1) is SecretStatus.WAITING
    assert decide(LIVE, ABSENT, now_ms=EXPIRES_MS) is SecretStatus.UNKNOWN
    assert decide(LIVE, ABSENT, now_ms=EXPIRES_MS + 99) is SecretStatus.UNKNOWN
    expired = decide(LIVE, ABSENT, now_ms=EXPIRES_MS + 100)
    assert expired == tombstone_of_expired_secret(EXPIRES_MS, RETENTION_MS)
    assert decide(*[SecretReport(expired.tombstone)] * 2) is SecretStatus.EXPIRED


def test_absence_and_a_blind_erasure_prove_nothing():
    assert decide(ABSENT, ABSENT, ABSENT, now_ms=2000) is SecretStatus.UNKNOWN
    assert decide(*[SecretReport(BLIND)] * 3) is SecretStatus.UNKNOWN


def test_after_a_purge_only_taken_is_reported():
    for cause, tombstone in _TOMBSTONES.items():
        status = decide(SecretReport(tombstone), SecretReport(tombstone, may_be_purged=True))
        assert status is (SecretStatus.TAKEN if cause is Cause.TAKEN else SecretStatus.UNKNOWN)
