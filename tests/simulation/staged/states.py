"""Names the states that a history has reached, so that the search can tell new ones from old.

A name leaves out everything that differs between equivalent histories, such as times, contents and
the names of machines.
"""

from kvnode.model.record import Status
from kvnode.storage.keys import record_key
from tests.simulation.atlas import readable
from tests.simulation.ports import START_MS


def state_of_document(cluster, document_id, via):
    """Name what a document's replicas store, and what the node of a request stores itself."""
    now_ms = START_MS + 1000 * cluster.now_s()
    records = {
        owner: readable(document_id, cluster.nodes[owner].disk.values.get(record_key(document_id)))
        for owner in cluster.owners(document_id)
    }
    generations = sorted({record.generation for record in records.values() if record})

    def name(record):
        if record is None:
            return "absent"
        what = "live" if record.status(now_ms) is Status.ACTIVE else "expired"
        if record.tombstone is not None:
            is_due = record.tombstone.purge_at_ms < now_ms
            what = "purgeable" if is_due else "deleted"
            what += "+expired" * (0 < record.tombstone.expires_at_ms < now_ms)
        return f"{what}@{generations.index(record.generation) + (generations[0] > 0)}"

    names = {owner: name(record) for owner, record in records.items()}
    return f"{names.get(via, 'no replica')} of {'/'.join(sorted(set(names.values())))}"


def state_of_node(cluster, name):
    """Name what a machine knows about its own disk and clock."""
    machine = cluster.nodes.get(name)
    if machine is None or machine.node is None or machine.process.dead:
        return "no node"
    guard, states = machine.node.state.clock_guard, machine.node.replica.states
    flags = {
        "fenced": states.fenced[0],
        "untrusted": not states.is_trusted(0),
        "returning": states.is_returning,
        "wrong clock": guard.is_wrong,
        "jumped ahead": guard.jump_ms > 0,
        "jumped back": guard.jump_ms < 0,
        "ahead": machine.clock.ahead_s > cluster.settings.lifecycle.clock_skew_max_s,
        "behind": -machine.clock.ahead_s > cluster.settings.lifecycle.clock_skew_max_s,
        "new disk": not guard.is_proven,
    }
    return "/".join(flag for flag, is_set in flags.items() if is_set)


def logged_events(cluster):
    return {line.event for machine in cluster.machines.values() for line in machine.log}
