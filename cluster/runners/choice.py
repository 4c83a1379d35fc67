"""``runner_of`` is the only place that chooses a runner."""

from collections.abc import Sequence

from cluster.deployment.host_file import FIRST_NODE
from cluster.directory import nodes_by_name
from cluster.runners.background import Background
from cluster.runners.remote import Grown, Remote
from cluster.runners.runner import Call, Runner
from cluster.runners.served import Systemd, Terminal
from kvnode.topology.settings import LOAD_BALANCER_NAME


def runner_of(call: Call, names: Sequence[str] = ()) -> Runner:
    """Return the runner of the named processes, or of the whole cluster if there are no names."""
    var = call.var
    if var.site.has_grown and [*names] != [FIRST_NODE]:
        return Grown(call)
    if var.site.is_remote and not var.site.has_grown:
        return Remote(call)
    if names and FIRST_NODE not in names:
        return Background(call)
    if var.host.is_service:
        return Systemd(call)
    return Terminal(call) if var.host.backup or var.site.has_grown else Background(call)


def process_names(call: Call, names: Sequence[str]) -> list[str]:
    """Return the ids of the named nodes, and ``edge`` if the load balancer is named.

    Raises UsageError for an unknown name. Only a local cluster runs its own load balancer.
    """
    if call.var.site.is_remote:
        return [node.id for node in call.cluster.nodes_named(names)]
    resolved: list[str] = []
    for name in names:
        if name == LOAD_BALANCER_NAME:
            resolved.append(name)
        else:
            resolved += [node.id for node in nodes_by_name(call.var, [name])]
    return list(dict.fromkeys(resolved))
