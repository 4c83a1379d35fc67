"""Makes calls on a fixed schedule with the Python client (``scripts.logins.plans``)."""

import asyncio
import logging
import time
from typing import Final

from docservice.client import AsyncClient, Client, SteleError
from scripts.logins import plans
from scripts.logins.plans import Call, Plan

PURPOSE: Final = "login"
CONTENT: Final = "code"


def _make(store: Client, call: Call) -> None:
    match call.operation:
        case "login" | "subject":
            subjects = [call.argument] if call.operation == "subject" else None
            made = store.secrets.create(
                CONTENT, purpose=PURPOSE, ttl_seconds=900, subjects=subjects
            )
            call.handle = made.handle
            _check(call, store.secrets.take(made.ticket, purpose=PURPOSE).content)
        case "create":
            store.create(CONTENT)
        case "read":
            _check(call, store.get(call.argument).content)
        case "delete":
            store.delete(call.argument)
        case "put":
            store.put(CONTENT, key=call.argument)
        case "erase":
            store.erase_subject(call.argument)
        case unknown:
            raise ValueError(f"there is no operation {unknown!r}")


def _check(call: Call, content: object) -> None:
    if content != CONTENT:
        call.error = "wrong content"


def _run_in_threads(plan: Plan) -> None:
    stores = [Client(urls) for urls in plan.clients]
    for store in stores * plans.WARM_UP_LOGINS:
        _make(store, Call("login", 0.0, 0))
    plans.run_in_threads(plan, lambda call: _make(stores[call.client], call), SteleError)


async def _run_takes(plan: Plan) -> None:
    """Run a burst of takes on asyncio, because threads could not keep its rate."""
    (urls,) = plan.clients
    async with AsyncClient(urls) as store:
        for _ in range(plans.WARM_UP_LOGINS):
            made = await store.secrets.create(CONTENT, purpose=PURPOSE, ttl_seconds=900)
            await store.secrets.take(made.ticket, purpose=PURPOSE)
        started_s = await asyncio.to_thread(plans.wait_for_start)

        async def take(call: Call) -> None:
            await asyncio.sleep(started_s + call.at_s - time.monotonic())
            with plans.timed(call, started_s, SteleError):
                _check(call, (await store.secrets.take(call.argument, purpose=PURPOSE)).content)

        await asyncio.gather(*map(take, plan.calls))


if __name__ == "__main__":
    # The client's warnings about the sick node would clutter the report.
    logging.disable()
    given = plans.read_plan()
    if given.calls[0].operation == "take":
        asyncio.run(_run_takes(given))
    else:
        _run_in_threads(given)
    plans.print_results(given)
