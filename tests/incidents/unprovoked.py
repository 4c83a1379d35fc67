"""The critical findings that no incident provokes in some way of running, and why.

Each entry has the codes, the ways and the reason. The chart's are in ``scripts.kubernetes``.
"""

_OF_REMOTE_NODES = "swallowed broken-off unreachable no-route unknown-host moved heard"

CANNOT_OCCUR = (
    ("clock links links-of hellos copies-silent", "serve", "the node has no peers"),
    ("region-silent region-lost regions-gone", "serve", "it has one region"),
    ("no-database", "serve", "the loss of the only database is `no-databases`"),
    ("no-databases", "hosts", "the doctor sees the files of one host at most"),
    ("taken", "hosts", "another cluster's node fails the TLS handshake first"),
    ("edge-idle edge-skips", "serve hosts", "only `stele up` runs a load balancer"),
    (_OF_REMOTE_NODES, "up", "beside a node's process, the doctor reports `hangs` or `down`"),
)

NOT_PROVOKED = (
    ("removals", "up serve hosts", "only a bug in Stele causes it"),
    ("edge-skips", "up", "it needs a firewall that blocks Envoy, but not the doctor beside it"),
    ("links links-of", "up", "it needs a firewall on the loopback interface"),
    ("silent", "up serve", "it needs a node that the doctor can neither reach nor inspect"),
    (_OF_REMOTE_NODES, "serve", "only a doctor on another machine reports it, as for hosts"),
    ("not-ready", "serve", "without peers, it needs a restore that lasts until the doctor asks"),
    ("hellos", "up", "the nodes share their files, and one with another secret does not start"),
    ("rotation-missed rotation-lagging", "up serve", "a node starts with the rotated files"),
    ("backup-closed", "serve", "the start catches up; with --as-is it is `backup-ahead`"),
)
