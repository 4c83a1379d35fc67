"""Runs code in a simulated node's process, and inspects the node's state."""


async def on(cluster, name, call):
    """Run ``call(node)`` in a node's process."""
    machine = cluster.nodes[name]
    return await cluster.loop.spawn(machine.process, call(machine.serving))


def guard_of(cluster, name):
    return cluster.nodes[name].serving.state.clock_guard


def is_on_probation(cluster, name):
    return bool(cluster.nodes[name].serving.replica.states.probation.started_at_s)
