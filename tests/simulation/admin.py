"""Connects the real ``Cluster`` of the commands to the admin routes of simulated nodes.

Only HTTP and the threads are replaced. Requests and responses are encoded as JSON, and reach the
nodes' own handlers. A command runs in ``run_blocking``, and queries one node at a time.
"""

from contextlib import contextmanager, nullcontext
from inspect import isawaitable
from types import SimpleNamespace

import msgspec
import pytest
from rich.console import Console

from cluster.admin import api, copies, jobs, settings
from cluster.admin import cluster as live_view
from cluster.backup.nodes.client import BackupClient
from cluster.backup.restore import driver
from cluster.local import balancer_settings
from kvnode.admin.actions import admin_routes
from kvnode.errors import AdminRequestRefused, MalformedAdminRequest, StoreError
from kvnode.services.jobs import Job
from tests.simulation.checker.history import NoAnswer
from tests.simulation.commands import run_blocking, run_on, virtual_time, wait_for
from tests.support.admin import cluster_of_file

_NO_OUTPUT = SimpleNamespace(
    console=Console(quiet=True), report=lambda _: None, warn=lambda _: None
)


@contextmanager
def admin_api_of(cluster):
    """Send the commands' requests to a simulated cluster."""

    class Client(BackupClient):
        def refresh(self):
            """A restore does not need the cluster's parameters from here."""

        async def _send(self, name, request):
            return await _send(cluster, name, request)

    def send(node, request, *_):
        return wait_for(_send(cluster, node.id, request))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(api, "send", send)
        patch.setattr(live_view, "map_in_threads", lambda function, items: [*map(function, items)])
        patch.setattr(driver, "BackupClient", Client)
        patch.setattr(driver, "asyncio", SimpleNamespace(run=wait_for))
        # A restore that applies a setting would look for a load balancer in the cluster's files.
        patch.setattr(balancer_settings, "reconfiguring", lambda *_: nullcontext())
        for module in (live_view, copies, jobs, settings):
            patch.setattr(module, "time", virtual_time(cluster.loop))
        yield


async def run_command(cluster, command, *arguments):
    """Call ``command(live view, *arguments, output)`` within ``admin_api_of(cluster)``."""
    nodes = tuple(machine.own for machine in cluster.nodes.values())
    file = msgspec.structs.replace(cluster.settings, node=nodes)
    return await run_blocking(command, cluster_of_file(file), *arguments, _NO_OUTPUT)


async def _send(cluster, name, request):
    if (machine := cluster.nodes.get(name)) is None:
        raise api.NoResponse(f"{name} does not exist")
    try:
        response = await run_on(machine, lambda: _serve(machine.serving, request))
    except NoAnswer as error:
        raise api.NoResponse(str(error)) from error
    if isinstance(response, Exception):
        raise response
    return response


async def _serve(node, request):
    """Return a node's response or error. A cancelled command would not retrieve an exception."""
    route = next(route for route in admin_routes(node) if route.declared is request.route)
    arguments = [_through_json(request.body, route.body_type)] if route.body_type else []
    arguments += [""] * route.needs_operator_name
    options = {"brief": "brief" in request.target} if route.supports_brief_response else {}
    try:
        result = route.handler(*arguments, **options)
        result = await result if isawaitable(result) else result
    except (AdminRequestRefused, MalformedAdminRequest) as error:
        return api.RequestRejected(str(error))
    except StoreError as error:
        return api.RequestFailed(str(error))
    return None if isinstance(result, Job) else _through_json(result, request.route.response_type())


def _through_json(value, kind):
    return msgspec.json.decode(msgspec.json.encode(value), type=kind)
