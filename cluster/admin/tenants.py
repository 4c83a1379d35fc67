"""Finds the tenant that an operator may have meant, when a selection has matched nothing.

A cluster keeps no list of tenants, so only those with a current token or a quota are known.
"""

import getpass
import time
from collections.abc import Iterable, Sequence
from difflib import SequenceMatcher
from typing import Final

from cluster.admin.cluster import Cluster
from cluster.errors import CommandError
from kvnode.security.identity import is_valid_name
from kvnode.views import routes
from kvnode.views.erasure import EraseSubjectRequest
from kvnode.views.formatting import LISTED_NAMES_MAX, format_count, format_list, format_tenant

#: The search of other tenants sends no further request after this time.
_SEARCH_S: Final = 5.0


def _fetch_known_tenants(cluster: Cluster) -> list[str]:
    """Return the known tenants of a secure cluster, starting with the default one."""
    access = cluster.send_to_any(routes.TOKENS())
    named = {*access.quotas, *(token.tenant for token in access.issued)}
    # The quota of the default tenant has an alias, which is not a valid name.
    return ["", *sorted(filter(is_valid_name, named))]


def check_tenant_names(cluster: Cluster, tenants: Iterable[str | None]) -> list[str]:
    """Return warnings for the first few of some tenants' names that may be misspelt."""
    if not (named := [*dict.fromkeys(filter(None, tenants))]):
        return []
    try:
        known = _fetch_known_tenants(cluster)
    except CommandError as error:
        return [f"the tenant's name could not be checked: {error}"]
    unknown = [tenant for tenant in named if tenant not in known]
    return [_describe_unknown(tenant, known) for tenant in unknown[:LISTED_NAMES_MAX]]


def _describe_unknown(tenant: str, known: Iterable[str]) -> str:
    # The likeliest correction comes first, because a long list is shortened.
    names = sorted(
        filter(None, known), key=lambda name: -SequenceMatcher(None, tenant, name).ratio()
    )
    others = f"; the known tenants are {format_list(names)}" if names else ""
    return f"no token or quota names the tenant {tenant}{others}. Check --tenant."


def describe_matches_in(tenants: Iterable[str], matches: str) -> str:
    """Return a warning that other tenants have ``matches``, such as "the subject's documents"."""
    names = sorted(tenants)
    choice = "NAME" if len(names) > 1 else names[0] or "''"
    return (
        f"there are {matches} in {format_list([*map(format_tenant, names)])}. If you meant "
        f"those, pass --tenant {choice}."
    )


def find_tenants_of_subjects(
    cluster: Cluster, subjects: Sequence[tuple[str, str]]
) -> tuple[list[str], list[str]]:
    """Search the other tenants for subjects, which are pairs of a name and a searched tenant.

    Returns the tenants with a live or deleted document, and warnings if the search is incomplete.
    It uses the dry run of an erasure, which reads an index and returns no content.
    """
    found: dict[str, None] = {}
    deadline_s, unsearched_count = time.monotonic() + _SEARCH_S, 0
    try:
        known = _fetch_known_tenants(cluster)
        for subject, searched in subjects:
            for tenant in (name for name in known if name != searched and name not in found):
                if time.monotonic() > deadline_s:
                    unsearched_count += 1
                    break
                request = EraseSubjectRequest(
                    subject, tenant, requested_by=getpass.getuser(), dry_run=True
                )
                status = cluster.send_to_any(routes.ERASE_SUBJECT(body=request))
                if status.document_count:
                    found[tenant] = None
    except CommandError as error:
        return [*found], [f"the other tenants could not be searched: {error}"]
    missed = format_count(unsearched_count, "subject")
    warning = f"the search of the other tenants has run out of time for {missed}."
    return [*found], [warning] if unsearched_count else []
