"""``stele clocks``: shows the nodes' clocks, and lets the operator confirm a clock jump.

``kvnode.clocks`` explains why a jump needs confirmation.
"""

from typing import Annotated

import typer

from cluster.commands.options import Invocation
from kvnode.views import routes
from kvnode.views.formatting import format_duration, format_time
from kvnode.views.nodes import DOWNTIME_REPORT_THRESHOLD_S, ClockView


def clocks(
    call: Invocation,
    confirm: Annotated[
        bool, typer.Option("--confirm", help="Confirm that the time shown is correct.")
    ] = False,
) -> None:
    """Show each node's clock, or confirm that a clock jump is correct.

    If the clocks of all nodes jump ahead, documents could expire too early. The nodes therefore
    wait for up to a day before they remove documents based on the new time.

    --confirm ends that wait. Check the date first, because documents that have expired according to
    the new time are removed permanently.
    """
    nodes = call.cluster.nodes
    responses = call.cluster.send_to_all(routes.CLOCK())
    views = responses.received
    # A node whose clock is wrong would reject the confirmation.
    healthy = [node for node in nodes if node.id in views and not views[node.id].problem]
    confirmed: dict[str, ClockView] = {}
    if confirm and healthy:
        confirmed = call.cluster.send_to_all(routes.CONFIRM_CLOCK(), healthy).received
    for name, view in views.items():
        state = _describe_clock_state(view, name in confirmed)
        call.report(f"{name}  {format_time(view.now_ms)} UTC  {state}")
    for name, error in responses.errors.items():
        call.report(f"{name}  unknown: {error}")
    is_pending = any(_is_unconfirmed(views[name]) for name in views if name not in confirmed)
    is_wrong = len(healthy) < len(views)
    result = {"nodes": views, "confirmed": list(confirmed), "silent": list(responses.errors)}
    call.print_final_result(result, exit_code=is_pending or is_wrong or bool(responses.errors))


def _is_unconfirmed(view: ClockView) -> bool:
    if view.is_downtime:
        return view.jump_s > DOWNTIME_REPORT_THRESHOLD_S
    return bool(view.jump_s or view.seconds_until_jump_accepted)


def _describe_clock_state(view: ClockView, is_confirmed: bool) -> str:
    if view.problem:
        return view.problem
    if not _is_unconfirmed(view):
        return "ok"
    size = format_duration(abs(view.jump_s))
    jump = f"jumped {'ahead' if view.jump_s > 0 else 'back'} by {size}"
    if view.is_downtime:
        jump = f"was down for {size} according to its clock"
    when = "now" if is_confirmed else f"in {format_duration(view.seconds_until_jump_accepted)}"
    return f"{jump if view.jump_s else 'new disk'}; confirmed {when}"
