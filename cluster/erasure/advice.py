"""Describes what remains to be done after an erasure, and why a result may be doubtful."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from kvnode.views.erasure import NodeErasureReceipt
from kvnode.views.formatting import format_count, format_list, format_tenant

# `stele rm` imports this module, and must start quickly.
if TYPE_CHECKING:
    from cluster.erasure.receipt import Receipt

_SHOWN_ERRORS_MAX: Final = 5
#: The states of a node that can confirm an erasure if the erasure is repeated.
_UNFINISHED_STATES: Final = ("unreachable", "failed", "running", "interrupted")


def describe_unchecked_nodes(reasons: Mapping[str, str]) -> list[str]:
    """Return a sentence for each reason why a search could not check some nodes."""
    return [
        f"{format_list(nodes)} could not be checked ({reason})."
        for reason, nodes in _group(reasons.items()).items()
    ]


def describe_other_tenants(tenants: Sequence[str]) -> Iterator[str]:
    """Yield sentences that name the tenants that have a missing document's id or key."""
    if named := [tenant for tenant in tenants if tenant]:
        choice = named[0] if len(named) == 1 else "NAME"
        yield (
            f"Such a document exists in {format_list(list(map(format_tenant, named)))}. "
            f"If you meant that one, pass --tenant {choice}."
        )
    if "" in tenants:
        yield "Such a document exists in the default tenant. If you meant that one, omit --tenant."


def advice_if_not_found(has_tenants: bool) -> str:
    """Return the sentences that tell an operator what to do about a missing document."""
    names = "the id or key, and --tenant" if has_tenants else "the id or key"
    return (
        f"Check {names}. To accept a missing document, such as one that has expired, repeat with "
        "--missing-ok."
    )


def list_pending_steps(
    receipt: Receipt, has_tenants: bool, how_to_repeat: str, backup_reminder: str = ""
) -> list[str]:
    """Return the problems of an erasure with their remedies, and a reminder of backups."""
    steps = [f"Stopped early: {receipt.error}."] if receipt.error else []
    steps += _describe_targets(receipt, has_tenants)
    steps += _describe_remaining(receipt)
    steps += _describe_nodes(receipt.nodes, receipt.dry_run)
    steps += [
        f"A former disk of {node.node} may still have the content ({node.reason}). Wipe that "
        f"disk, and then run `stele wiped {node.node}`."
        for node in receipt.unwiped_nodes
    ]
    if "unsaved" in receipt.obstacles:
        steps.append(
            "A restore of the followed backup may still bring the documents back. Check its lag "
            "with `stele doctor`, or allow more time with --timeout-s."
        )
    steps += [sentence for backup in receipt.backups for sentence in backup.pending]
    if how_to_repeat:
        steps.append(how_to_repeat)
    if backup_reminder:
        steps.append(backup_reminder)
    elif receipt.nodes and not (receipt.dry_run or receipt.backups):
        steps.append(_remind_of_backups(receipt))
    return steps


def is_worth_repeating(receipt: Receipt) -> bool:
    """Return whether an erasure is incomplete because of the state of the nodes or the follower."""
    obstacles = receipt.obstacles & {"stopped", "failed", "unconfirmed", "unwiped", "unsaved"}
    return bool(obstacles) and not receipt.dry_run


def _describe_targets(receipt: Receipt, has_tenants: bool) -> Iterator[str]:
    failed = _group((item.id, item.error) for item in receipt.documents if item.error)
    for error, ids in list(failed.items())[:_SHOWN_ERRORS_MAX]:
        more = f" and {format_count(len(ids) - 1, 'other document')}" * (len(ids) > 1)
        yield f"{ids[0]}{more} could not be erased: {error.rstrip('.')}."
    missing = [item for item in receipt.documents if item.result == "not_found"]
    yield from describe_unchecked_nodes(
        {node: reason for item in missing for node, reason in item.unchecked_nodes.items()}
    )
    yield from describe_other_tenants(
        sorted({name for item in missing for name in item.other_tenants})
    )
    if any(item.is_missing for item in missing):
        yield advice_if_not_found(has_tenants)
    if any(subject.is_missing for subject in receipt.subjects):
        yield (
            f"Check the subject's exact spelling{', and --tenant' * has_tenants}. To accept a "
            "subject without documents, repeat with --missing-ok."
        )
    if any(tenant.is_missing for tenant in receipt.tenants):
        yield (
            "Check the tenant's exact spelling. To accept a tenant without documents, repeat with "
            "--missing-ok."
        )
    if "unattributed" in receipt.obstacles:
        count = receipt.unattributed_count
        yield (
            f"{format_count(count, 'document names', 'documents name')} no tenant, as all "
            "documents did before cluster format 6. Erase the tenant's older documents by id or "
            "key, and then repeat with --unattributed-ok."
        )


def _describe_remaining(receipt: Receipt) -> Iterator[str]:
    if count := sum(target.remaining or 0 for target in receipt.targets):
        yield (
            f"{format_count(count, 'document remains', 'documents remain')} with a later date than "
            "the erasure. A load or a wrong clock can give an earlier document such a date. To "
            "erase documents of any age, repeat the original command, without --receipt or "
            "--generation."
        )
    elif receipt.is_complete and receipt.remaining is None:
        yield (
            "The final search did not finish on every node, or found a quarantined copy, so "
            "documents with a later date may remain. Repeat the erasure when all nodes are up."
        )


def _describe_nodes(nodes: Sequence[NodeErasureReceipt], dry_run: bool) -> Iterator[str]:
    from kvnode.storage.places import is_old_database  # noqa: PLC0415 (slow to import)

    for state in _UNFINISHED_STATES:
        reasons = ((node.node, node.reason) for node in nodes if node.state == state)
        for reason, names in _group(reasons).items():
            yield _describe_unfinished(state, names, reason, dry_run)
    if not dry_run:
        for caveat, names in _group((n.node, text) for n in nodes for text in n.caveats).items():
            yield f"The device of {format_list(names)} may still have the content: {caveat}."
        for node in nodes:
            for path in node.old_database_directories:
                kind = "an old database" if is_old_database(path) else "an unknown entry"
                yield (
                    f"{node.node} has {kind}, {path}, that may contain the content. "
                    "Remove it when you no longer need it."
                )


def _describe_unfinished(state: str, names: Sequence[str], reason: str, dry_run: bool) -> str:
    nodes = format_list(names)
    if state == "running":
        work = "searching" if dry_run else "erasing"
        work += f" ({reason})" * bool(reason)
        return f"{nodes} had not finished {work}. Allow more time with --timeout-s."
    if state == "unreachable":
        return f"{nodes} could not be reached ({reason}). See `stele status`."
    return f"{nodes} could not finish ({reason}). See `stele doctor`."


def _remind_of_backups(receipt: Receipt) -> str:
    if receipt.backed_up:
        return (
            "No restore of the followed backup brings the documents back, and its next hourly "
            "clean-up removes their content. Update any other backup with `stele backup TARGET`."
        )
    if "unsaved" in receipt.obstacles:
        return "Update any other backup with `stele backup TARGET`."
    if receipt.backed_up is False and "missing" not in receipt.obstacles:
        return (
            "A restore of the followed backup may still bring the documents back. Check its lag "
            "with `stele doctor`, and repeat this erasure. Update any other backup with "
            "`stele backup TARGET`."
        )
    known = (
        f"The latest backup is from {receipt.last_backup_at}."
        if receipt.last_backup_at
        else "The cluster has no record of any backup."
    )
    return f"Backups keep the content until you update each with `stele backup TARGET`. {known}"


def _group(pairs: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    """Return the names that have each reason, given pairs of a name and a reason."""
    names_by_reason: dict[str, list[str]] = {}
    for name, reason in pairs:
        names_by_reason.setdefault(reason, []).append(name)
    return names_by_reason
