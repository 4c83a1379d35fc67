"""Limits the admin API of a node that runs only to be restored, and has no ports for clients."""

from collections.abc import Iterable
from typing import Final, NoReturn

from kvnode.admin.listener import Route
from kvnode.errors import AdminRequestRefused
from kvnode.views import routes

_ROUTES_OF_RESTORE: Final = (
    routes.RESTORE,
    routes.RESTORE_ACCESS,
    routes.FOLLOW,
    routes.TRUST,
    routes.CHANGE_SETTINGS,
    routes.RAISE_FORMAT,
    routes.FINALIZE_UPGRADE,
    routes.CONFIRM_CLOCK,
)


def limit_to_restore(served: Iterable[Route]) -> list[Route]:
    """Return the routes, of which only the restore's and the reports on the node still work."""
    return [route if _is_allowed(route) else route._replace(handler=_reject) for route in served]


def _is_allowed(route: Route) -> bool:
    declared = route.declared
    is_report = declared.method == "GET" and "{document_id}" not in declared.path
    return is_report or declared in _ROUTES_OF_RESTORE


def _reject(*_: object, **__: object) -> NoReturn:
    raise AdminRequestRefused("the node is restoring a backup; try again once it is ready")
