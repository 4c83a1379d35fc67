"""Every kind of document goes through every path that copies documents, and clients see no change.

Each path runs once, with all kinds. Each kind on each path is then a test of its own. ``INTENDED``
lists the documented differences, and ``DEFECTS`` the differences that are bugs. To add a kind, add
a row to ``KINDS`` in ``copying/kinds.py``.
"""

import hashlib
from base64 import b64decode
from collections.abc import Callable
from typing import NamedTuple
from unittest.mock import ANY

import pytest

from tests.simulation.copying import paths
from tests.simulation.copying.kinds import KINDS

_NOT_FOUND = {"http status": 404, "code": "not-found", "visible to other tenants": False}
_FIELDS_OF_IDENTITY = ("id", "location", "content-location", "created_at")
_REQUESTS_BY_KEY = ("by key", "object", "repeated create")


# Each of these functions returns what clients should see after the copy.


def unchanged(copies, kind):
    return copies.before[kind.name]


def not_copied(copies, kind):
    """The document is unknown, so its key is free."""
    expected = dict.fromkeys(copies.before[kind.name], _NOT_FOUND)
    if kind.key:
        created = dict.fromkeys(copies.after[kind.name]["repeated create"], ANY)
        expected["repeated create"] = created | {"http status": 201, "idempotency-replayed": None}
    return expected


def moved_to_new_id(copies, kind):
    """Only the id and the creation time change, and a key starts again at generation 0."""
    before = copies.before[kind.name]
    expected = {request: _with_new_identity(response) for request, response in before.items()}
    return expected | {"by id": _NOT_FOUND, "by new id": expected["by id"]}


def recovered_under_new_id(copies, kind):
    """The old id and the key stay deleted."""
    original = copies.when_created[kind.name] | {"visible to other tenants": False}
    return copies.before[kind.name] | {"by new id": _with_new_identity(original)}


def _with_new_identity(response):
    changed = {name: ANY for name in _FIELDS_OF_IDENTITY if name in response}
    if "etag" in response:
        changed["etag"] = response["etag"].replace('-1"', '"')
    if "generation" in response:
        changed |= {"generation": None, "content-length": ANY}
    return response | changed


_RESTORES = paths.restore_like, paths.restore_fresh
#: The paths, the kinds, and what clients see. The first matching row applies, or else
#: ``unchanged``. The differences are documented in docs/backup.md and docs/import-export.md.
INTENDED = [
    (_RESTORES, lambda kind: kind.end == "expired" and not kind.is_reused, not_copied),
    ((paths.restore_fresh,), lambda kind: kind.tenant, not_copied),
    ((paths.export_and_load, paths.export_and_load_with_ids), lambda kind: kind.end, not_copied),
    ((paths.export_and_load,), lambda _: True, moved_to_new_id),
    ((paths.recover,), lambda kind: kind.end in ("", "deleted"), recovered_under_new_id),
]


class Defect(NamedTuple):
    """A known bug. It excuses only the differences that it explains."""

    path: Callable
    affects: Callable
    #: Whether the defect explains a difference, given the name of the request and of the field.
    explains: Callable
    reason: str


DEFECTS = []


class KnownDefectError(AssertionError):
    """Clients see a difference, and a row of ``DEFECTS`` explains it."""


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(path, id=path.__name__, marks=pytest.mark.xdist_group(path.__name__))
        for path in paths.PATHS
    ],
)
def path(request):
    return request.param


@pytest.fixture(scope="module")
def copies(path, tmp_path_factory):
    result = paths.Copies()
    path(result, tmp_path_factory.mktemp(path.__name__))
    return result


def _differences(expected, seen):
    """Return the expected and the seen value of each differing field, by request and field."""
    return {
        (request, field): (repr(wanted)[:100], repr(got)[:100])
        for request in expected | seen
        for field in expected.get(request, {}) | seen.get(request, {})
        if (wanted := expected.get(request, {}).get(field))
        != (got := seen.get(request, {}).get(field))
    }


def _check_original(copies, kind, *, is_live):
    """Check the source, because a faithful copy of a wrong original would prove nothing."""
    original, before = copies.when_created[kind.name], copies.before[kind.name]
    content = original["content"].encode()
    assert (b64decode(content) if "encoding" in original else content) == kind.content
    generation = "-1" if kind.is_reused else ""
    assert original["etag"] == f'"{hashlib.sha256(kind.content).hexdigest()}{generation}"'
    assert original.get("attributes", {}) == kind.attributes
    assert (original["delete_at"] is None) == (kind.ttl_s is None)
    for request in ("by id", "by key") if kind.key else ("by id",):
        assert before[request]["http status"] == (200 if is_live else 410)
    assert not any(response.get("visible to other tenants") for response in before.values())


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_copy_looks_like_the_original(request, path, copies, kind):
    _check_original(copies, kind, is_live=not kind.end and path is not paths.recover)
    rules = (rule for some, applies, rule in INTENDED if path in some and applies(kind))
    rule = next(rules, unchanged)
    expected = rule(copies, kind) | {"disk": {"has a record": rule is not not_copied}}
    seen = copies.after[kind.name] | {"disk": {"has a record": copies.arrived[kind.name]}}
    # Hashed subjects match only in a cluster with the same id.
    keeps_subjects = rule is not not_copied and path is not paths.export_and_load
    expected["disk"]["found by subject"] = [keeps_subjects] * len(kind.subjects)
    seen["disk"]["found by subject"] = copies.found_by_subject.get(kind.name, [])
    differences = _differences(expected, seen)

    defects = [defect for defect in DEFECTS if defect.path is path and defect.affects(kind)]
    unexplained = {
        place: values
        for place, values in differences.items()
        if not any(defect.explains(*place) for defect in defects)
    }
    assert unexplained == {}
    if defects:
        reason = "; ".join(defect.reason for defect in defects)
        request.applymarker(pytest.mark.xfail(reason=reason, raises=KnownDefectError, strict=True))
    if differences:
        raise KnownDefectError(differences)
