"""Makes a simulated node behave as the previous release does."""

from kvnode.rpc import transport
from kvnode.topology.formats import NEWEST_FORMAT


def run_previous_release(monkeypatch, name, supported=NEWEST_FORMAT - 1):
    """Have a node claim no support for later formats on its next connections."""
    later = {f"format{number}" for number in range(supported + 1, NEWEST_FORMAT + 1)}
    advertised_features = transport.advertised_features
    monkeypatch.setattr(
        transport,
        "advertised_features",
        lambda own: [one for one in advertised_features(own) if own != name or one not in later],
    )
