"""Calls the guide's recipes on a schedule (``scripts.logins.plans``).

Usage: python -m scripts.logins.guide blocking|asyncio TREE. It uses the client of that source tree.
A call's operation is the name of a recipe, or ``login`` for a link and its use.
"""

import asyncio
import logging
import sys
import time
from contextlib import AsyncExitStack
from importlib import import_module
from types import ModuleType
from typing import Any

from scripts.logins import plans
from scripts.logins.plans import Call, Plan
from scripts.logins.printed import python_recipes

_WARM_UP = Call("login", 0.0, 0, "warm-up")


def _steps(call: Call) -> list[str]:
    return ["new_link", "log_in"] if call.operation == "login" else [call.operation]


def _check(call: Call, result: object) -> None:
    # The recipes turn some errors into None, such as a take whose outcome is unknown.
    if not result and call.operation != "log_out":
        call.error = "no result"


def _run_blocking(client: ModuleType, plan: Plan) -> None:
    def make(recipes: dict[str, Any], call: Call) -> None:
        value = call.argument
        for step in _steps(call):
            value = recipes[step](value)
        _check(call, value)

    by_client = [python_recipes(client, client.Client(u), is_async=False) for u in plan.clients]
    for recipes in by_client * plans.WARM_UP_LOGINS:
        make(recipes, _WARM_UP)
    plans.run_in_threads(plan, lambda call: make(by_client[call.client], call), client.SteleError)


async def _run_asyncio(client: ModuleType, plan: Plan) -> None:
    async def make(recipes: dict[str, Any], call: Call) -> None:
        value = call.argument
        for step in _steps(call):
            value = await recipes[step](value)
        _check(call, value)

    async def make_timed(call: Call) -> None:
        await asyncio.sleep(started_s + call.at_s - time.monotonic())
        with plans.timed(call, started_s, client.SteleError):
            await make(by_client[call.client], call)

    async with AsyncExitStack() as stack:
        stores = [await stack.enter_async_context(client.AsyncClient(u)) for u in plan.clients]
        by_client = [python_recipes(client, store, is_async=True) for store in stores]
        for recipes in by_client * plans.WARM_UP_LOGINS:
            await make(recipes, _WARM_UP)
        started_s = await asyncio.to_thread(plans.wait_for_start)
        await asyncio.gather(*map(make_timed, plan.calls))


if __name__ == "__main__":
    # The client's warnings about the sick node would clutter the report.
    logging.disable()
    _, kind, tree = sys.argv
    sys.path.insert(0, tree)
    package, given = import_module("docservice.client"), plans.read_plan()
    assert str(package.__file__).startswith(tree)
    if kind == "asyncio":
        asyncio.run(_run_asyncio(package, given))
    else:
        _run_blocking(package, given)
    plans.print_results(given)
