"""Makes a simulated node behave as the previous release does."""

from kvnode.rpc import transport
from kvnode.topology.formats import NEWEST_FORMAT


def run_previous_release(monkeypatch, name):
    """Have a node claim no support for the newest format on its next connections."""
    newest = f"format{NEWEST_FORMAT}"
    advertised_features = transport.advertised_features
    monkeypatch.setattr(
        transport,
        "advertised_features",
        lambda own: [one for one in advertised_features(own) if (own, one) != (name, newest)],
    )
