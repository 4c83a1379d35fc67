"""Draws which clients, faults and settings a random history has (swarm testing).

A history with every feature spreads its few hundred requests thin, and one fault often undoes what
another needs. So each seed switches most features off, and gives the rest their own weights.

Rules
-----
1. Each feature has its own random stream, so a new feature leaves the others of a seed as they are.
2. A kind is a preset: it only changes how likely some features are.
3. Any features may meet, unless ``_EXCLUDED`` gives a reason.
"""

from random import Random

from msgspec.structs import replace

from kvnode.topology.settings import (
    AntiEntropySettings,
    GossipSettings,
    HintSettings,
    HttpSettings,
    LifecycleSettings,
    RegionSettings,
)
from tests.simulation.clocks import RETENTION_S
from tests.simulation.cluster import settings_of

#: The share of the seeds that draw each feature. Only some presets have a feature with a share of
#: 0, so that the seeds in the corpus keep their histories.
SHARES = {
    # Clients. They create, read, delete and take documents by id, or use keys.
    "documents": 0.25,
    "keys": 0.45,
    "redis": 0.4,
    "sessions": 0.15,
    "each_quorum": 0.25,
    # Most new documents name a home, and one more client takes them, at once and much later.
    "homes": 0.7,
    # A client creates a document with a key, and at once reads it by id in another region.
    "lookups": 0,
    # These use the Python client over HTTP.
    "programs": 0.12,
    # Applications fetch a subject's documents.
    "subject_reads": 0.4,
    # Clients create, take, query and withdraw secrets: in races, forged, and around the expiry.
    "secrets": 0.25,
    # The clients name no level, and others read through every machine around each delete.
    "safe": 0,
    # Operators. They and applications erase sets, subjects and tenants (``erasers``).
    "erasures": 0.22,
    # The code of ``stele backup`` and ``stele restore`` runs against the live cluster.
    "backups": 0.2,
    # A follower keeps a backup current under its own faults, and a new cluster restores it.
    "following": 0,
    # That backup is compacted, outlives its tombstones, and is restored onto old disks.
    "aging": 0,
    # Live settings are set and unset, including ``reuse_deleted_keys``.
    "settings": 0.2,
    # Nodes join and leave.
    "layouts": 0.1,
    # The replication factor rises from 1 or 2 to 3 or 4.
    "copies": 0.03,
    # The cluster has format 7 until an operator upgrades one node.
    "finalizing": 0.1,
    # Node keys are rotated, with mistakes (``key_operators``).
    "own_keys": 0.06,
    # The cluster. With "purges", retention times are seconds. With "drain", the history lasts until
    # every deleted document has left every disk.
    "regions": 0.22,
    "three_regions": 0.05,
    "more_nodes": 0.2,
    "one_node": 0,
    "purges": 0.6,
    "drain": 0.15,
    "hints_alone": 0.05,
    "no_hints": 0.25,
    # Faults. Processes, links, disks and clocks fail and recover.
    "transient": 0.75,
    # Each fault lasts 8 to 16 s.
    "long_outages": 0.12,
    # Two nodes cannot reach each other for 8 to 16 s.
    "broken_link": 0.15,
    # Replicas are destroyed, one machine at a time.
    "disks": 0.25,
    # Replicas stay away beyond the retention.
    "absences": 0.15,
    # Pages or whole key files are corrupted, lost or rolled back, or cannot grow.
    "key_files": 0.7,
    # Reads of key files or tables fail for up to 7 s, on one node or all. That excuses no loss.
    "read_errors": 0.2,
    # Key files cannot grow while power cuts use up their free slots, in the end on all nodes.
    "full_disks": 0.08,
    # One, most or all clocks are wrong by 40 s, 5 h or a year, for up to 30 s.
    "clocks": 0.2,
    # Replaced hosts come back with an old disk.
    "returns": 0.05,
    # Regions are cut off, slow or without power.
    "region_faults": 0.5,
    # A region serves all clients and fails. They move to another region, and back.
    "failover": 0.5,
    # A region is cut off between the votes for its reuse of a key and the commit.
    "interruptions": 0.3,
    # Regions are declared gone, and readmitted.
    "gone": 0.2,
    # A region is added, and a region retires. Nodes and the command are killed at each stage.
    "adding": 0,
    "retiring": 0,
    # A node is paused during the take or the withdrawal of a secret.
    "stalled_takes": 0.4,
    # At the end, all disks are lost and a backup is restored.
    "total_loss": 0.15,
    # The cluster has to converge between two rounds of faults.
    "twice": 0.05,
    # Faults go on for several retention times.
    "long": 0.1,
    # One node at a time has a slow, hung or full disk, loses packets, or stalls.
    "sickness": 0,
    # Cuts, resets and pauses of 0.1 to 1.5 s, which end before any node has noticed them.
    "flicker": 0,
}
#: The features that bring faults other than sickness, or that move or remove records.
OTHER_FAULTS = frozenset(
    {
        *("transient", "broken_link", "disks", "read_errors", "full_disks", "clocks", "returns"),
        *("region_faults", "failover", "interruptions", "gone", "stalled_takes", "following"),
        *("layouts", "copies", "own_keys", "erasures", "backups", "flicker", "adding", "retiring"),
    }
)
_CLIENTS = {"documents", "keys", "sessions"}
_NEEDS = dict.fromkeys(("each_quorum", "region_faults", "failover", "gone"), "regions")
_NEEDS |= dict.fromkeys(("three_regions", "interruptions", "homes", "lookups"), "regions")
_NEEDS |= {
    "adding": "regions",
    "retiring": "regions",
    "aging": "following",
    "drain": "purges",
    "long": "purges",
    "redis": "keys",
    "absences": "disks",
}
_NEEDS |= {"subject_reads": "erasures", "stalled_takes": "secrets", "total_loss": "secrets"}
_LASTING = {"disks", "gone", "clocks", "returns", "layouts", "copies", "purges", "regions"}
#: The features that each feature switches off.
_EXCLUDED = {
    # These need a second node.
    "one_node": {*_LASTING - {"clocks", "purges"}, "more_nodes", "broken_link", "hints_alone"},
    # Hints repair everything only if no process dies, and every write comes from a client.
    "hints_alone": {*_LASTING, "erasures", "backups", "settings", "read_errors", "secrets"},
    # The check of a former host's writes needs every present disk, and fixed owners.
    "returns": _LASTING - {"returns"} | {"settings"},
    # Only one layout change runs at a time, and it needs every region.
    "copies": {"layouts", "gone", "programs", "twice"},
    # Programs have no tokens, and their own checks assume that documents stay as they are.
    **{name: {"programs"} for name in ("erasures", "disks", "clocks", "purges", "regions")},
    "layouts": {"programs"},
}
_EXCLUDED["returns"] |= {"programs"}
# A wrong clock may date a purge a year ahead.
_EXCLUDED["clocks"] |= {"drain"}
# The checks of disks assume that layouts, region states and erasures are never forgotten.
for _name in ("layouts", "copies", "erasures", "returns", "gone"):
    _EXCLUDED[_name] = {*_EXCLUDED.get(_name, ()), "total_loss"}
_NODE_KEYS = {"finalizing", "own_keys", "full_disks"}
_EXCLUDED["hints_alone"] |= _NODE_KEYS
# A former host runs under its successor's name, and has neither its list nor its faults.
_EXCLUDED["returns"] |= _NODE_KEYS
# Secrets need the newest format from the start.
_EXCLUDED["secrets"] = {"finalizing"}
# The checks of programs expect no 507.
_EXCLUDED["full_disks"] = {"programs"}
# The follower has its own loss of all disks.
_EXCLUDED["following"] = {"total_loss"}
_EXCLUDED["hints_alone"] |= {"following", "sickness"}
_EXCLUDED["returns"] |= {"sickness", "flicker"}
_EXCLUDED["hints_alone"] |= {"flicker"}
_EXCLUDED["one_node"] |= {"flicker"}
# A sick node has a full disk at times, and its witnesses use secrets.
_EXCLUDED["sickness"] = {"programs", "finalizing"}
for _name in ("adding", "retiring"):
    _EXCLUDED[_name] = {"total_loss", "finalizing"}
# The operator of ``Words`` insists on a declaration that a retirement forbids.
_EXCLUDED["retiring"] |= {"gone"}

_ONLY_TRANSIENT = dict.fromkeys((*_LASTING, "erasures"), 0) | {"transient": 1}
_NO_SPECIAL = {"hints_alone": 0, "returns": 0, "copies": 0}
PRESETS = {
    "all": {"lookups": 0.12, "following": 0.12, "aging": 0.3, "sickness": 0.3, "one_node": 0.35}
    | {"safe": 0.3, "flicker": 0.1},
    "histories": _ONLY_TRANSIENT | {"documents": 1, "programs": 0.25, "hints_alone": 0.2},
    "lifetimes": _ONLY_TRANSIENT
    | _NO_SPECIAL
    | {"documents": 1, "purges": 1, "disks": 1, "drain": 1, "long": 1, "transient": 0.7},
    "keys": _NO_SPECIAL | {"keys": 1, "documents": 0, "sessions": 0, "purges": 0.8, "erasures": 0},
    "sessions": {"sessions": 1, "transient": 1, "keys": 0.1},
    "regions": _NO_SPECIAL | {"regions": 1, "lookups": 0.6},
    "homes": _NO_SPECIAL
    | {"regions": 1, "homes": 1, "gone": 0.6, "layouts": 0.3, "three_regions": 0.2, "keys": 0.6},
    "returns": _NO_SPECIAL | {"returns": 1},
    "layouts": _NO_SPECIAL | {"layouts": 1},
    "copies": _NO_SPECIAL | {"copies": 1},
    "clocks": _NO_SPECIAL | {"clocks": 1, "documents": 1, "purges": 0.8},
    "erasures": {"erasures": 1, "hints_alone": 0},
    "reuse": _NO_SPECIAL
    | {"keys": 1, "regions": 1, "documents": 0, "sessions": 0, "each_quorum": 0, "redis": 0.2}
    | {"three_regions": 0.25, "interruptions": 0.6, "purges": 0.8, "long": 0.2, "transient": 0.4},
    "secrets": {"secrets": 1, "hints_alone": 0, "returns": 0, "programs": 0}
    | {"keys": 0.05, "documents": 0.15, "sessions": 0, "each_quorum": 0, "homes": 0}
    | {"regions": 0.5, "gone": 0.4, "clocks": 0.3, "disks": 0.35, "layouts": 0.15, "purges": 0.4}
    | {"erasures": 0.3, "backups": 0.35, "interruptions": 0, "total_loss": 0.4},
    "wrapping": _NO_SPECIAL
    | {"own_keys": 0.8, "finalizing": 0.6, "full_disks": 0.35, "secrets": 0.1, "programs": 0}
    | {"read_errors": 0.35, "disks": 0.3, "erasures": 0.35, "transient": 0.5, "regions": 0.1}
    | {"layouts": 0.04, "clocks": 0.05, "backups": 0.05, "drain": 0.05, "long": 0.05},
    "following": _NO_SPECIAL
    | dict.fromkeys(("following", "documents", "keys", "erasures", "secrets"), 1)
    | {"one_node": 0.5, "regions": 0.25, "clocks": 0.35, "purges": 0.4, "lookups": 0.3}
    | {"sessions": 0, "subject_reads": 0, "three_regions": 0, "drain": 0, "homes": 0.2}
    | {"backups": 0.05, "layouts": 0.05, "long": 0.05, "more_nodes": 0.15, "each_quorum": 0.1},
    "sickness": _NO_SPECIAL
    | dict.fromkeys(OTHER_FAULTS, 0.02)
    | {"sickness": 1, "transient": 0.2, "returns": 0, "following": 0, "total_loss": 0}
    | {"purges": 0.1, "more_nodes": 0.3, "regions": 0.3, "keys": 0.25, "sessions": 0.05},
}
PRESETS["aging"] = PRESETS["following"] | {"aging": 1, "purges": 1, "long": 0.3, "regions": 0.1}
PRESETS["safe"] = {"safe": 1, "flicker": 0.7, "sickness": 0.2, "more_nodes": 0.35, "keys": 0.6}
PRESETS["safe"] |= {"hints_alone": 0, "returns": 0, "programs": 0, "secrets": 0.05}
PRESETS["moving"] = _NO_SPECIAL | {
    "regions": 1,
    "adding": 0.7,
    "retiring": 0.7,
    "three_regions": 0.1,
}
PRESETS["moving"] |= {"secrets": 0.5, "homes": 0.6, "safe": 0.3, "lookups": 0.2, "erasures": 0.3}
PRESETS["moving"] |= {"following": 0.08, "flicker": 0.1, "long": 0, "twice": 0, "more_nodes": 0.1}


def features_of(kind, seed, **shares):
    """Return the features of a history. ``shares`` overrides the preset."""
    assert shares.keys() <= SHARES.keys(), shares
    shares = SHARES | PRESETS[kind] | shares
    drawn = {name for name, share in shares.items() if Random(f"{seed}/{name}?").random() < share}
    if "following" not in drawn:
        # A single node is of interest only for its starts with a backup.
        drawn.discard("one_node")
    for name, excluded in _EXCLUDED.items():
        if name in drawn:
            drawn -= excluded
    if not drawn & _CLIENTS and kind != "secrets":
        drawn.add("documents")
    drawn = {name for name in drawn if _NEEDS.get(name, name) in drawn}
    if "purges" not in drawn:
        # No history outlasts the default retention.
        drawn.discard("aging")
    return frozenset(drawn if drawn & {"disks", "gone"} else drawn - {"key_files"})


def draw_settings(features, chance):
    """Return the settings of a small cluster that suits the features."""
    regions = chance.choice(["ab"] * 7 + ["abc"]) if "regions" in features else "a"
    regions = "abc" if "three_regions" in features else regions
    more = {"a": [4, 4, 5, 6], "ab": [4], "abc": [3]}[regions]
    nodes = chance.choice(more if "more_nodes" in features else [3])
    spares, copies = chance.choice([1, 1, 2]) * ("layouts" in features), 3
    if "copies" in features:
        copies = chance.randint(1, 2)
        if regions == "a" and chance.random() < 0.4:
            nodes, spares = copies, nodes - copies
    if "one_node" in features:
        nodes = copies = 1
    hints, lifecycle = HintSettings(), LifecycleSettings()
    if not features & {"hints_alone", "returns"}:
        hints = chance.choice([hints, hints, hints, HintSettings(target_bytes_max=600)])
        hints = HintSettings(total_bytes_max=0) if "no_hints" in features else hints
    if "purges" in features:
        hints = replace(hints, window_s=chance.choice([3.0, 12.0, hints.window_s]))
        lifecycle = LifecycleSettings(
            tombstone_retention_s=RETENTION_S
            if "clocks" in features
            else chance.choice([5.0, 8.0]),
            purge_bucket_s=chance.choice([0.5, 1.0, 3.0]),
            sweep_interval_s=chance.choice([0.5, 1.0]),
        )
    frequent = AntiEntropySettings(interval_s=chance.choice([2.0, 5.0, 5.0]))
    settings = settings_of(
        nodes,
        zones=chance.randint(2, 4),
        partitions=chance.choice([2, 4, 4, 16 if regions == "a" else 4]),
        regions=regions,
        spares=spares,
        copies=copies,
        # The document service is in the first region, so that region stays.
        added=regions[0] * ("adding" in features),
        hints=hints,
        lifecycle=lifecycle,
        antientropy=frequent if needs_antientropy(features) else None,
        gossip=GossipSettings(interval_s=chance.choice([1.0, 2.0])),
        between=RegionSettings(
            outbox_bytes_max=chance.choice([1 << 30, 300]),
            ship_interval_s=chance.choice([0.2, 0.4, 1.0]),
            compare_interval_s=5.0,
        ),
    )
    return replace(settings, http=HttpSettings(request_timeout_ms=2000))


def needs_antientropy(features):
    """Whether hints and read repair alone may leave replicas different."""
    # No read repairs a secret, and a full disk accepts no hints.
    return bool(features & (_LASTING - {"returns"} | {"secrets", "full_disks", "sickness"}))
