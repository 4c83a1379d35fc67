"""A transport without peers, for a node that a test builds without a network."""

from types import SimpleNamespace


def _ignore(*_, **__):
    """Do nothing, because no peer is connected."""


TRANSPORT = SimpleNamespace(
    **dict.fromkeys(
        (
            "broadcast",
            "apply_peer_bans",
            "reject_replaced_hosts",
            "connected",
            "probe_suspect_peers",
        ),
        _ignore,
    ),
    require_cluster_format=_ignore,
    is_secure=True,
)
