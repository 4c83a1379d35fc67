"""``stele add``: adds hosts to a secure cluster, or to the node of ``stele serve``."""

from typing import Annotated

import typer

from cluster.commands.hosts import NodesPerHostOption
from cluster.commands.options import Invocation, WaitOption
from cluster.errors import UsageError
from cluster.runners.choice import runner_of
from cluster.secure.plan import parse_host_spec


def add(
    call: Invocation,
    places: Annotated[
        list[str],
        typer.Argument(
            metavar="NODE=HOST...",
            help="Each new node and its host, such as a4=10.0.0.4,region=eu,zone=z1.",
        ),
    ],
    per_host: NodesPerHostOption = 1,
    wait: WaitOption = True,
) -> None:
    """Add hosts to a secure cluster, or add a region.

    You do not need to reconfigure or restart the other hosts.

    Hosts that all name a new region, as in b1=10.0.1.1,region=b, form that region. It serves once
    it has copied everything. In a local cluster, every host is 127.0.0.1.

    The node of `stele serve` grows in place. Once the new hosts respond, it restarts, and each host
    gets a copy of all data, up to three copies. The others reach it at the address of its route to
    them, unless you also pass a1=HOST. If the command is interrupted, repeat it.
    """
    specs = [parse_host_spec(place) for place in places]
    if len({spec.name for spec in specs}) < len(specs):
        raise UsageError("a node name is repeated. Give each host its own, such as a2 and a3.")
    call.print_final_result(runner_of(call).add_hosts(specs, per_host, wait=wait))
