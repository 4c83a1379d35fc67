"""Reads earlier receipts, to finish their erasures or to repeat them after a restore.

Rules
-----
1. A replay spares the documents that were created after the original erasure.
2. A receipt applies only to a cluster with the same id. Tenants' ids and subjects also need the
   same secret. Anywhere else they would match nothing, which would look like success.
3. A target that the original erasure found may be missing now: it may have been purged, or be newer
   than the restored backup. A target that was not found must still be found or accepted.
"""

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from cluster.admin.cluster import Cluster
from cluster.erasure.driver import Erasure
from cluster.erasure.receipt import (
    CLUSTER_ID_DIGITS,
    DocumentTarget,
    Receipt,
    Target,
)
from cluster.errors import UsageError
from cluster.loading import jsonfiles
from cluster.loading.documents import FilePosition, RejectedInput
from cluster.loading.files import InputFile, find_input_files, read_text
from kvnode.config.encodings import UnreadableFileError
from kvnode.topology.ids import parse_document_id

_Target = TypeVar("_Target", bound=Target)
_REPLAYED_FIELDS: Final = (
    *("id", "source", "generation", "subject", "tenant"),
    *("created_until_ms", "unattributed_ok"),
)


class _Release02Receipt(msgspec.Struct):
    """The fields that a replay needs from the JSON that release 0.2 printed."""

    cluster_id: str
    id: str
    tenant: str
    erased_at_ms: int


def read_receipts(cluster: Cluster, paths: Sequence[Path], encoding: str | None = None) -> Erasure:
    """Return an erasure that repeats some receipts, without starting it.

    A path is a file with one or more receipts, a directory of such files, or ``-`` for standard
    input. Raises UsageError if a receipt is invalid or does not apply to this cluster.
    """
    receipts: list[tuple[FilePosition, Receipt]] = []
    for source in find_input_files(paths, sys.stdin.buffer if Path("-") in paths else None):
        try:
            receipts += _read_file(source, encoding)
        except UnreadableFileError as error:
            raise _invalid(FilePosition(source.name, error.line), str(error)) from None
        finally:
            source.close()
    erasure = Erasure(cluster)
    erasure.require_format_6()
    erasure.is_replay, combined = True, erasure.receipt
    for position, receipt in receipts:
        _check_applies(position, receipt, combined)
        combined.documents += _reset(receipt.documents)
        combined.subjects += _reset(receipt.subjects)
        combined.tenants += _reset(receipt.tenants)
    combined.documents = _without_duplicates(combined.documents)
    combined.subjects = _without_duplicates(combined.subjects)
    combined.tenants = _without_duplicates(combined.tenants)
    return erasure


def _read_file(source: InputFile, encoding: str | None) -> Iterator[tuple[FilePosition, Receipt]]:
    """Yield the receipts in a file. Raises UnreadableFileError or UsageError."""
    text = read_text(source, encoding)
    if not text.lstrip("[ \t\r\n").startswith("{"):
        raise UnreadableFileError("this is not JSON; save receipts with `stele erase -o json`")
    for record in jsonfiles.read_objects(source.name, [text.encode()], len(text)):
        if isinstance(record, RejectedInput):
            raise _invalid(record.position, record.reason)
        position = FilePosition(source.name, record.position.line)
        try:
            yield position, _decode(record.fields)
        except msgspec.ValidationError as error:
            raise _invalid(position, f"this is not a receipt of `stele erase` ({error})") from None


def _decode(fields: dict[str, object]) -> Receipt:
    """Return a receipt of this release or of release 0.2. Raises ValidationError."""
    if "cluster_id" not in fields or "documents" in fields:
        return msgspec.convert(fields, Receipt)
    old = msgspec.convert(fields, _Release02Receipt)
    # That release confirmed erasures without looking for the document, so the result is unknown.
    document = DocumentTarget(id=old.id, tenant=old.tenant, created_until_ms=old.erased_at_ms)
    cluster = old.cluster_id[:CLUSTER_ID_DIGITS]
    return Receipt(cluster=cluster, secret_id="", requested_by="", documents=[document])


def _check_applies(position: FilePosition, receipt: Receipt, current: Receipt) -> None:
    uses_secret = any(target.tenant for target in (*receipt.documents, *receipt.subjects))
    remedy = (
        "check --cluster; to replay it after a restore, create the cluster with --like OLD, where "
        "OLD is the old cluster's directory"
    )
    if receipt.dry_run:
        raise _invalid(position, "this is the result of a dry run; repeat that command instead")
    if not receipt.targets or not (
        all(target.created_until_ms for target in receipt.targets)
        and all(parse_document_id(document.id) for document in receipt.documents)
    ):
        raise _invalid(position, "an id or a time is missing or invalid; use an unedited receipt")
    if receipt.cluster != current.cluster:
        problem = f"the receipt is from cluster {receipt.cluster}, but this is {current.cluster}"
        raise _invalid(position, f"{problem}; {remedy}")
    if uses_secret and receipt.secret_id not in ("", current.secret_id):
        problem = "this cluster has another secret, so the receipt's tenants would match nothing"
        raise _invalid(position, f"{problem}; {remedy}")


def _reset(targets: Sequence[_Target]) -> list[_Target]:
    """Return targets without the results of their earlier erasure."""
    return [
        type(target)(
            **{name: getattr(target, name) for name in _REPLAYED_FIELDS if hasattr(target, name)},
            previous_result=target.result,
            missing_ok=target.missing_ok or target.is_found,
        )
        for target in targets
    ]


def _without_duplicates(targets: Sequence[_Target]) -> list[_Target]:
    """Keep only the latest erasure of each target, which covers the earlier erasures."""
    latest: dict[tuple[str, str], _Target] = {}
    for target in targets:
        name = getattr(target, "id", "") or getattr(target, "subject", "")
        other = latest.get((target.tenant, name), target)
        newer = max(other, target, key=lambda item: item.created_until_ms or 0)
        newer.missing_ok = other.missing_ok or target.missing_ok
        latest[target.tenant, name] = newer
    return list(latest.values())


def _invalid(position: FilePosition, reason: str) -> UsageError:
    return UsageError(f"nothing was erased. {position}: {reason}")
